"""The events of topic `audit`: derived from the notes of a command, in no way part of the state."""

from __future__ import annotations

from collections.abc import Iterator

from cube.model.cluster import ClusterState
from cube.model.commands import Command
from cube.model.diagnostics.wording import reworded
from cube.model.events import AuditEvent
from cube.model.ids import NodeId, TaskId
from cube.model.outcome import Outcome, Rejected
from cube.model.security.audit import AuditNote
from cube.model.units import plural
from cube.statemachine.actors import named

DONE, REFUSED, UNKNOWN = "done", "refused", "unknown"


def audited(state: ClusterState, command: Command, outcome: Outcome) -> Iterator[AuditEvent]:
    """`state`: as it was before the command, which may have removed the very token that asked."""
    for note in command.notes:
        verdict, reason = note.outcome, note.reason
        if not verdict:
            verdict = REFUSED if isinstance(outcome, Rejected) else DONE
            reason = reworded(outcome.message) if isinstance(outcome, Rejected) else ""
        actor = note.actor or command.actor
        token = state.trust.tokens.get(actor.removeprefix("token:"))
        role, description = ("", "") if token is None else (token.role.value, token.description)
        node = state.nodes.get(NodeId(note.node_id))
        yield AuditEvent(
            kind=verdict,
            action=note.action,
            name=_name_of(state, note.target),
            actor=actor,
            role=role,
            token=description,
            remote=note.remote,
            through=note.node_id if node is None else node.name,
            request_id=note.request_id,
            reason=reason,
            more=note.more,
            message=_sentence(note, reason, named(actor, role, description)),
        )


def _name_of(state: ClusterState, target: str) -> str:
    """Clients ask for nodes and tasks by their ids, too."""
    found = state.nodes.get(NodeId(target)) or state.tasks.get(TaskId(target))
    return target if found is None else found.name


def _sentence(note: AuditNote, reason: str, actor: str) -> str:
    more = f"{plural(note.more, 'more write')} only counted" if note.more else ""
    if not note.action:
        return f"{more}, by {actor}"
    where = f" from {note.remote}" if note.remote else ""
    told = f"{note.action}, by {actor}{where}"
    return "; ".join(part for part in (told, reason, more) if part)
