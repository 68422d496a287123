"""Classic Raft bugs, planted to check that the simulation finds them.

Each bug changes a few characters of one real method, as a programmer's mistake would. If that code
has changed since, planting the bug fails with a message that names the missing text.
"""

from __future__ import annotations

import inspect
import sys
import textwrap
from collections.abc import Callable
from typing import Any

import pytest
from pysyncobj import SyncObj

from cube.raft.applying import Applier
from cube.raft.election import Election
from cube.raft.membership import Membership
from cube.raft.replication import Replication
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
    _rewrite(patch, Election, "on_vote", " and (term, peer.id) not in self._votes", "")


def vote_ignores_the_log(patch: pytest.MonkeyPatch) -> None:
    """Vote for a candidate whose log has the same last term but is shorter."""
    _rewrite(patch, SyncObj, _ON_MESSAGE, "lastLogIdx < self.__getCurrentLogIndex()", "False")
    _rewrite(patch, Election, "on_pre_vote", 'message["last_log_index"]', "last_index")


def old_leader_is_obeyed(patch: pytest.MonkeyPatch) -> None:
    """Accept entries from the leader of an earlier term."""
    _rewrite(patch, Replication, "on_append_entries", "term < member.term", "False")


def previous_term_is_not_compared(patch: pytest.MonkeyPatch) -> None:
    """Append entries without checking that the entry before them matches the leader's."""
    _rewrite(
        patch, Replication, "_on_entries", "journal.term_at(previous) != previous_term", "False"
    )


def repeated_entries_truncate_the_log(patch: pytest.MonkeyPatch) -> None:
    """Truncate uncommitted entries whenever a message overlaps them, as PySyncObj does."""
    old = "journal.term_at(index + skip) != entries[skip][2]"
    _rewrite(patch, Replication, "store", old, "index + skip > member.commit_index")


def follower_commits_unverified_entries(patch: pytest.MonkeyPatch) -> None:
    """Limit a follower's commit index to the end of its log, not to the entries it has compared."""
    old = 'min(message["commit_index"], verified)'
    new = 'min(message["commit_index"], journal.last_index)'
    _rewrite(patch, Replication, "_on_entries", old, new)


def acknowledges_before_syncing(patch: pytest.MonkeyPatch) -> None:
    """Acknowledge entries that are not yet on disk."""
    _rewrite(patch, Replication, "flush_acks", "self._journal.sync()", "pass")


def half_of_the_voters_commit(patch: pytest.MonkeyPatch) -> None:
    """Round the majority down, so that two of four voters can commit an entry."""
    old = "member.quorum_size - 1"
    _rewrite(patch, Replication, "advance_commit", old, "(len(reached) - 1) // 2")


def commits_entries_of_earlier_terms(patch: pytest.MonkeyPatch) -> None:
    """Commit an entry from an earlier term by counting its copies (figure 8 of the Raft paper)."""
    _rewrite(patch, Replication, "advance_commit", " and journal.term_at(index) == member.term", "")


def two_voters_change_at_once(patch: pytest.MonkeyPatch) -> None:
    """Report a membership change as done when it is appended, and start the next one at once."""
    old = "member.configuration.last_index > member.commit_index"
    _rewrite(patch, Membership, "_step_change", old, "False")
    old = "self._replication.release()"
    _rewrite(patch, Membership, "_append_voters", old, f"{old}; change.settle(None, 0)")


def replaced_entry_is_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """Report success to a client when any entry is applied at its proposal's index."""
    _rewrite(patch, Applier, "apply_committed", "wanted_term == term", "True")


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
        follower_commits_unverified_entries,
        acknowledges_before_syncing,
        half_of_the_voters_commit,
        commits_entries_of_earlier_terms,
        two_voters_change_at_once,
        replaced_entry_is_acknowledged,
        log_is_trimmed_before_the_snapshot_is_durable,
    )
}
