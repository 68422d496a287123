"""Classic Raft bugs, planted to check that the simulation finds them.

Each bug changes a few characters of one real method, as a programmer's mistake would, or removes
one of the safeguards around PySyncObj. If that code has changed since, planting the bug fails with a
message that names the missing text.
"""

import inspect
import sys
import textwrap
from collections.abc import Callable
from typing import Any

import pytest
from pysyncobj import SyncObj

from cube.raft.election import Election
from cube.raft.membership import Membership
from cube.raft.replication import Replication
from cube.raft.safeguards import Safeguards
from cube.raft.storage.journal import FileJournal
from cube.raft.storage.snapshots import SnapshotStore


def _rewrite(patch: pytest.MonkeyPatch, owner: type, name: str, old: str, new: str) -> None:
    """Replace the text `old` with `new` in the source of a method."""
    source = inspect.getsource(getattr(owner, name))
    assert source.count(old) == 1, f"{owner.__name__}.{name} no longer contains {old!r} once"
    # Compile the method inside a class of the same name, so that private names are mangled alike.
    body = textwrap.indent(textwrap.dedent(source.replace(old, new)), "    ")
    defined: dict[str, Any] = {}
    exec(f"class {owner.__name__}:\n{body}", vars(sys.modules[owner.__module__]), defined)
    patch.setattr(owner, name, getattr(defined[owner.__name__], name))


_ON_MESSAGE = "_SyncObj__onMessageReceived"


def votes_twice_in_a_term(patch: pytest.MonkeyPatch) -> None:
    """Grant a vote to every candidate that asks."""
    _rewrite(patch, SyncObj, _ON_MESSAGE, "self.__votedForNodeId is not None", "False")


def vote_is_forgotten_on_restart(patch: pytest.MonkeyPatch) -> None:
    """Restore the term from the journal, but not the vote."""
    _rewrite(patch, FileJournal, "_replay_segment", "content.decode() or None", "None")


def duplicate_vote_is_counted(patch: pytest.MonkeyPatch) -> None:
    """Count the votes instead of the voters."""
    _rewrite(patch, Safeguards, "on_vote", " and (term, peer) not in self._votes", "")


def vote_ignores_the_log(patch: pytest.MonkeyPatch) -> None:
    """Vote for a candidate whose log has the same last term but is shorter."""
    _rewrite(patch, SyncObj, _ON_MESSAGE, "lastLogIdx < self.__getCurrentLogIndex()", "False")
    _rewrite(patch, Election, "on_pre_vote", 'message["last_log_index"]', "last_index")


def old_leader_is_obeyed(patch: pytest.MonkeyPatch) -> None:
    """Accept entries from the leader of an earlier term."""
    _rewrite(patch, Replication, "on_append_entries", "term < member.term", "False")
    old = "'append_entries' and message['term'] >= self.__raftCurrentTerm"
    _rewrite(patch, SyncObj, _ON_MESSAGE, old, "'append_entries'")


def previous_term_is_not_compared(patch: pytest.MonkeyPatch) -> None:
    """Append entries without checking that the entry before them matches the leader's."""
    _rewrite(patch, SyncObj, _ON_MESSAGE, "prevEntries[0][2] != prevLogTerm", "False")


def repeated_entries_truncate_the_log(patch: pytest.MonkeyPatch) -> None:
    """Let PySyncObj truncate uncommitted entries whenever a message overlaps them."""
    old = "self._journal.has(*entries[known][1:])"
    new = "entries[known][1] <= self._member.commit_index"
    _rewrite(patch, Safeguards, "_without_known_entries", old, new)


def late_heartbeat_truncates_the_log(patch: pytest.MonkeyPatch) -> None:
    """Let PySyncObj truncate uncommitted entries that an empty message does not cover."""
    old = "previous < self._journal.last_index"
    _rewrite(patch, Safeguards, "on_entries", old, "previous < self._member.commit_index")


def follower_commits_unverified_entries(patch: pytest.MonkeyPatch) -> None:
    """Limit a follower's commit index to the end of its log, not to the entries it has compared."""
    old = 'min(message["commit_index"], matched_index)'
    _rewrite(patch, Safeguards, "on_heartbeat", old, 'message["commit_index"]')


def rejection_goes_back_by_one_entry(patch: pytest.MonkeyPatch) -> None:
    """Send PySyncObj's own rejections."""
    _rewrite(patch, Safeguards, "acknowledge", "if reset and", "if False and")


def acknowledges_before_syncing(patch: pytest.MonkeyPatch) -> None:
    """Acknowledge entries that are not yet on disk."""
    _rewrite(patch, Safeguards, "flush_acks", "self._journal.sync()", "pass")


def old_acknowledgement_is_counted(patch: pytest.MonkeyPatch) -> None:
    """Count an acknowledgement that was meant for this member in an earlier term."""
    _rewrite(patch, Safeguards, "on_ack", 'message["term"] == self._member.term', "True")


def acknowledgement_repeats_entries(patch: pytest.MonkeyPatch) -> None:
    """Let PySyncObj send the entries in flight again after each acknowledgement."""
    _rewrite(patch, Safeguards, "on_ack", 'if message["success"]', "if False")


def leader_commits_before_syncing(patch: pytest.MonkeyPatch) -> None:
    """Count the leader's own copy of an entry before it is on disk."""
    _rewrite(patch, Safeguards, "on_commit", "index > self._journal.synced_index", "False")


def half_of_the_voters_commit(patch: pytest.MonkeyPatch) -> None:
    """Round the majority down, so that two of four voters can commit an entry."""
    old = "count <= (len(self.__otherNodes) + 1) / 2:\n                    break"
    _rewrite(patch, SyncObj, "_onTick", old, old.replace("<=", "<"))


def commits_entries_of_earlier_terms(patch: pytest.MonkeyPatch) -> None:
    """Commit an entry from an earlier term by counting its copies (figure 8 of the Raft paper)."""
    _rewrite(patch, SyncObj, "_onTick", "commitTerm != self.__raftCurrentTerm", "False")


def two_voters_change_at_once(patch: pytest.MonkeyPatch) -> None:
    """Report a membership change as done when it is appended, and start the next one at once."""
    old = "member.configuration.last_index > member.commit_index"
    _rewrite(patch, Membership, "_step_change", old, "False")
    old = "change.is_appended = True"
    _rewrite(patch, Membership, "_append_voters", old, f"{old}; change.settle(None, 0)")


def replaced_entry_is_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """Report success to a client when any entry is applied at its proposal's index."""
    old = "subscribeTermID == currentTermID"
    _rewrite(patch, SyncObj, "_SyncObj__applyLogEntries", old, "True")


def log_is_trimmed_before_the_snapshot_is_durable(patch: pytest.MonkeyPatch) -> None:
    """Rename a new snapshot into place without syncing its directory."""
    _rewrite(patch, SnapshotStore, "_replace_with", "sync_path(self._path.parent)", "pass")


PLANTED: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    bug.__name__: bug
    for bug in (
        votes_twice_in_a_term,
        vote_is_forgotten_on_restart,
        duplicate_vote_is_counted,
        vote_ignores_the_log,
        old_leader_is_obeyed,
        previous_term_is_not_compared,
        repeated_entries_truncate_the_log,
        late_heartbeat_truncates_the_log,
        follower_commits_unverified_entries,
        rejection_goes_back_by_one_entry,
        acknowledges_before_syncing,
        old_acknowledgement_is_counted,
        acknowledgement_repeats_entries,
        leader_commits_before_syncing,
        half_of_the_voters_commit,
        commits_entries_of_earlier_terms,
        two_voters_change_at_once,
        replaced_entry_is_acknowledged,
        log_is_trimmed_before_the_snapshot_is_durable,
    )
}
