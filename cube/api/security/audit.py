"""Record every API write, including rejected writes, as an event with the topic `audit`.

If a write becomes a command, its audit note enters the log with that command (see Call.propose).
Notes for rejected requests and for writes that bypass the log go to `Api.note`, which limits how
many are recorded. A note records the action and its target. It never records the body, because a
job may contain passwords and an error message may quote them.
"""

from collections.abc import Mapping

import msgspec
from aiohttp import web
from msgspec.structs import replace

from cube.api.errors import Problem
from cube.api.tracing import REQUEST
from cube.model import commands as c
from cube.model.security.audit import TEXT_CHARS_MAX, AuditNote
from cube.model.sessions import one_line
from cube.statemachine.handlers.audit import DONE, REFUSED, UNKNOWN

# Audit actions by method and path. A test checks this table against the routes. An empty action
# means that the request changes nothing, or that a later request completes the operation.
ACTIONS: Mapping[tuple[str, str], str] = {
    ("POST", "/v1/raft/transfer"): "transfer leadership",
    ("POST", "/v1/raft/snapshot"): "save the state",
    ("PUT", "/v1/cluster/settings"): "change cluster settings",
    ("POST", "/v1/rebalance"): "rebalance",
    ("POST", "/v1/jobs"): "run job",
    ("POST", "/v1/jobs/validate"): "",
    ("DELETE", "/v1/jobs/{job}"): "remove job",
    ("POST", "/v1/jobs/{job}/purge"): "purge job",
    ("POST", "/v1/jobs/{job}/scale"): "scale job",
    ("POST", "/v1/jobs/{job}/restart"): "restart job",
    ("POST", "/v1/jobs/{job}/rollback"): "roll back job",
    ("POST", "/v1/jobs/{job}/stop"): "stop job",
    ("POST", "/v1/jobs/{job}/start"): "start job",
    ("POST", "/v1/jobs/{job}/run"): "run cron job now",
    ("POST", "/v1/jobs/{job}/tasks"): "run one-off command",
    ("POST", "/v1/deployments/{deployment}/promote"): "promote deployment",
    ("POST", "/v1/deployments/{deployment}/pause"): "pause deployment",
    ("POST", "/v1/deployments/{deployment}/resume"): "resume deployment",
    ("POST", "/v1/deployments/{deployment}/fail"): "abandon deployment",
    ("DELETE", "/v1/tasks/{task}"): "stop task",
    ("POST", "/v1/tasks/{task}/restart"): "restart task",
    ("POST", "/v1/tasks/{task}/signal"): "signal task",
    ("DELETE", "/v1/nodes/{node}"): "remove node",
    ("PUT", "/v1/nodes/{node}/drain"): "drain node",
    ("PUT", "/v1/nodes/{node}/eligibility"): "cordon node",
    ("PUT", "/v1/nodes/{node}/labels"): "label node",
    ("DELETE", "/v1/nodes/{node}/volumes/{name}"): "remove volume",
    ("POST", "/v1/volumes/recover"): "recover volume",
    ("POST", "/v1/volumes/{volume}/move"): "move volume",
    ("POST", "/v1/volumes/{volume}/backup"): "back up volume",
    ("POST", "/v1/volumes/{volume}/verify"): "test backup",
    ("POST", "/v1/volumes/{volume}/copies"): "start temporary copy",
    ("DELETE", "/v1/volumes/{volume}/copies/{copy}"): "delete temporary copy",
    ("POST", "/v1/volumes/{volume}/restore"): "restore volume",
    ("POST", "/v1/volumes/{volume}/failover"): "fail over volume",
    ("POST", "/v1/volumes/{volume}/undo"): "undo volume replacement",
    ("POST", "/v1/volumes/{volume}/import"): "import volume",
    ("POST", "/v1/volumes/{volume}/export"): "export volume",
    ("POST", "/v1/volume-operations/{operation}/archive"): "upload volume archive",
    ("POST", "/v1/volumes/{volume}/ack"): "acknowledge failover",
    ("POST", "/v1/volumes/{volume}/salvage"): "salvage files",
    ("POST", "/v1/volume-operations/{operation}/cancel"): "cancel volume operation",
    ("POST", "/v1/nodes/{node}/gc"): "clean up node",
    ("POST", "/v1/apps/{name}"): "change application",
    ("POST", "/v1/dns/take-over"): "take over DNS records",
    ("POST", "/v1/notifications"): "add notification target",
    ("DELETE", "/v1/notifications/{name}"): "remove notification target",
    ("POST", "/v1/notifications/{name}/test"): "test notification target",
    ("POST", "/v1/tokens"): "create token",
    ("DELETE", "/v1/tokens/{name}"): "remove token",
    ("POST", "/v1/sign-in/codes"): "sign in to the dashboard",
    ("POST", "/v1/sign-in"): "",  # a sign-in is audited earlier, when its code is created
    ("POST", "/v1/cluster/join-tokens"): "create join token",
    ("DELETE", "/v1/cluster/join-tokens/{name}"): "remove join token",
    ("POST", "/v1/cluster/rotate-keys"): "rotate gossip keys",
    ("POST", "/v1/cluster/revoke-tokens"): "revoke tokens",
    ("POST", "/v1/cluster/rotate-ca"): "replace the CA",
    ("POST", "/v1/secrets"): "set secret",
    ("PUT", "/v1/secrets/{name}"): "set secret",
    ("DELETE", "/v1/secrets/{name}"): "remove secret",
    ("POST", "/v1/configs"): "set config",
    ("PUT", "/v1/configs/{name}"): "set config",
    ("DELETE", "/v1/configs/{name}"): "remove config",
    ("DELETE", "/v1/images/{image}"): "remove image",
    ("POST", "/tasks"): "run job",
    ("DELETE", "/tasks/{task}"): "stop task",
    ("PUT", "/v2/{name}/manifests/{reference}"): "push image",
    ("DELETE", "/v2/{name}/manifests/{reference}"): "remove image",
    ("DELETE", "/v2/{name}/blobs/{digest}"): "",
    ("POST", "/v2/{name}/blobs/uploads/"): "",
    ("PATCH", "/v2/{name}/blobs/uploads/{upload}"): "",
    ("PUT", "/v2/{name}/blobs/uploads/{upload}"): "",
    ("DELETE", "/v2/{name}/blobs/uploads/{upload}"): "",
}

# the audit note that was attached to the request's command
NOTED = web.RequestKey("noted", AuditNote)
# True if the audit note was written to the log together with its command
IN_LOG = web.RequestKey("in_log", bool)
ACTOR = web.RequestKey("actor", str)  # set once the caller has been identified
# True if the request was forwarded by another node, which is responsible for auditing it
PASSED_ON = web.RequestKey("passed_on", bool)
REMOTE = web.RequestKey("remote", str)  # set if the client may be behind the dashboard's site
ANONYMOUS_ACTOR = "anonymous"
# HTTP statuses whose error details may quote the request body
_QUOTING = frozenset({400, 413, 415, 422})
# On these paths, a user might send a whole token instead of its id.
_TOKEN_PATHS = ("/v1/tokens/", "/v1/cluster/join-tokens/")
ID_CHARS = 8


class _ProblemText(msgspec.Struct):
    """The fields that the audit reads from another node's problem response."""

    title: str = ""
    detail: str = ""


def path_of(request: web.Request) -> str:
    """Return the route's path template instead of the actual path, to keep metric labels bounded."""
    resource = request.match_info.route.resource
    return "none" if resource is None else resource.canonical


def remote_of(request: web.Request) -> str:
    return request.get(REMOTE) or request.remote or ""


def note_of(request: web.Request, here: str) -> AuditNote:
    """Return the audit note for a request to the node `here`.

    The note's action is empty unless the request is a write.
    """
    action = ACTIONS.get((request.method, path_of(request)), "")
    if not action:
        return AuditNote()
    return AuditNote(
        action=action,
        target=_short(_target(request.match_info))[: ID_CHARS if _names_token(request) else None],
        remote=_short(remote_of(request)),
        node_id=here,
        request_id=request_id(),
    )


def with_command(note: AuditNote, body: c.Body) -> AuditNote:
    """Extend the audit note with details that are available only from the request's command."""
    match body:
        case c.SubmitJob():
            return replace(note, target=body.spec.name)
        case c.StoreVersion() | c.AddNotifyTarget():
            return replace(note, target=body.name)
        case c.CreateToken() | c.RemoveToken() | c.RemoveJoinToken():
            return replace(note, target=body.id[:ID_CHARS])
        case c.SetDrain(deadline_ms=None):
            return replace(note, action="undrain node")
        case c.SetEligibility(eligible=True):
            return replace(note, action="uncordon node")
        case _:
            return note


def outcome_of(status: int) -> str:
    """Return the audit outcome for an HTTP status, or "" for a server error that changed nothing."""
    if status < 400:
        return DONE
    if status < 500:
        return REFUSED
    return UNKNOWN if status == 504 else ""


def final_note(
    request: web.Request, response: web.StreamResponse, problem: Problem | None, here: str
) -> AuditNote | None:
    """Return the final audit note for a completed request.

    Return None if there is nothing to record, or if the forwarding node records the request.
    """
    outcome = outcome_of(response.status)
    if not outcome or request.get(PASSED_ON):
        return None
    note = request.get(NOTED) or note_of(request, here)
    if not note.action:
        return None
    reason = ""
    if response.status >= 400:
        text = (
            _problem_text(response)
            if problem is None
            else _ProblemText(problem.title, problem.detail)
        )
        quotes = response.status in _QUOTING or _names_token(request)
        reason = text.title if quotes else text.detail
    actor = request.get(ACTOR) or (problem.actor if problem is not None else "") or ANONYMOUS_ACTOR
    return replace(note, actor=actor, outcome=outcome, reason=_short(reason))


def _names_token(request: web.Request) -> bool:
    return request.path.startswith(_TOKEN_PATHS)


def request_id() -> str:
    context = REQUEST.get()
    return "" if context is None else context.request_id


def _problem_text(response: web.StreamResponse) -> _ProblemText:
    body = response.body if isinstance(response, web.Response) else None
    try:
        return msgspec.json.decode(body if isinstance(body, bytes) else b"", type=_ProblemText)
    except msgspec.MsgspecError, RecursionError:
        return _ProblemText()


def _target(names: Mapping[str, str]) -> str:
    if "reference" in names:
        return f"{names['name']}:{names['reference']}"
    if "name" in names and "node" in names:
        return f"{names['name']} on {names['node']}"
    return next(iter(names.values()), "")


def _short(text: str) -> str:
    return one_line(text, TEXT_CHARS_MAX)
