"""Derive the events of the `audit` topic from a command's audit notes.

These events are not part of the state.
"""

from collections.abc import Iterator

from cube.model.cluster import ClusterState
from cube.model.commands import Command
from cube.model.events import AuditEvent
from cube.model.ids import NodeId, TaskId
from cube.model.outcome import Outcome, Rejected
from cube.model.security.audit import AuditNote
from cube.model.units import plural
from cube.statemachine.actors import named

DONE = "done"
REFUSED = "refused"
UNKNOWN = "unknown"


def audit_events(state: ClusterState, command: Command, outcome: Outcome) -> Iterator[AuditEvent]:
    """Yield an audit event for each of the command's notes.

    `state` must be the state from before the command, because the command may have removed the
    caller's own token.
    """
    for note in command.notes:
        verdict = note.outcome
        reason = note.reason
        if not verdict:
            verdict = REFUSED if isinstance(outcome, Rejected) else DONE
            reason = outcome.message if isinstance(outcome, Rejected) else ""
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
            message=_format_message(note, reason, named(actor, role, description)),
        )


def _name_of(state: ClusterState, target: str) -> str:
    """Return the name of the node or task whose id is `target`, or else `target` itself."""
    found = state.nodes.get(NodeId(target)) or state.tasks.get(TaskId(target))
    return target if found is None else found.name


def _format_message(note: AuditNote, reason: str, actor: str) -> str:
    more = f"{plural(note.more, 'more write')} not logged individually" if note.more else ""
    if not note.action:
        return f"{more}, by {actor}"
    origin = f" from {note.remote}" if note.remote else ""
    summary = f"{note.action}, by {actor}{origin}"
    return "; ".join(part for part in (summary, reason, more) if part)
