"""Who writes through this API: each write becomes an event of topic `audit`, refused ones too.

A write that is a command carries its note into the log (Call.propose). All others, which are refusals and
what a node does without the log, go to `Api.note`, which bounds them. Told is what was done to what, never
what was sent: a job's text may have passwords in it, and a refusal may quote it.
"""

from __future__ import annotations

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

# By method and path; a test compares them with the routes. Empty: it changes nothing, or is a part of what
# another request completes.
ACTIONS: Mapping[tuple[str, str], str] = {
    ("POST", "/v1/raft/transfer"): "transfer leadership",
    ("POST", "/v1/raft/snapshot"): "save the state",
    ("PUT", "/v1/cluster/settings"): "change cluster settings",
    ("POST", "/v1/rebalance"): "rebalance",
    ("POST", "/v1/jobs"): "run job",
    ("POST", "/v1/jobs/validate"): "",
    ("DELETE", "/v1/jobs/{job}"): "remove job",
    ("POST", "/v1/jobs/{job}/scale"): "scale job",
    ("POST", "/v1/jobs/{job}/restart"): "restart job",
    ("POST", "/v1/jobs/{job}/rollback"): "roll back job",
    ("POST", "/v1/jobs/{job}/stop"): "stop job",
    ("POST", "/v1/jobs/{job}/start"): "start job",
    ("POST", "/v1/jobs/{job}/run"): "run cron job now",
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
    ("POST", "/v1/nodes/{node}/gc"): "clean up node",
    ("POST", "/v1/apps/{name}"): "change application",
    ("POST", "/v1/tokens"): "create token",
    ("DELETE", "/v1/tokens/{name}"): "remove token",
    ("POST", "/v1/sign-in/codes"): "sign in to the dashboard",
    ("POST", "/v1/sign-in"): "",  # by the code above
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

NOTED = web.RequestKey("noted", AuditNote)  # of a command
IN_LOG = web.RequestKey("in_log", bool)  # the command has taken it along
ACTOR = web.RequestKey("actor", str)  # once it is known
PASSED_ON = web.RequestKey("passed_on", bool)  # by a node, which tells of it
NOBODY = "anonymous"
_QUOTING = frozenset({400, 413, 415, 422})  # details of these may say what was sent
# Somebody may send a whole token where its id belongs.
_OF_TOKENS = ("/v1/tokens/", "/v1/cluster/join-tokens/")
ID_CHARS = 8


class _Told(msgspec.Struct):
    """Of a problem that another node has answered."""

    title: str = ""
    detail: str = ""


def path_of(request: web.Request) -> str:
    """The route's, never the user's: labels must not grow with what people ask for."""
    resource = request.match_info.route.resource
    return "none" if resource is None else resource.canonical


def note_of(request: web.Request, here: str) -> AuditNote:
    """Of a write that this node, `here`, was asked for. Without an action: it is none."""
    action = ACTIONS.get((request.method, path_of(request)), "")
    if not action:
        return AuditNote()
    return AuditNote(
        action=action,
        target=_short(_target(request.match_info))[: ID_CHARS if _names_token(request) else None],
        remote=_short(request.remote or ""),
        node_id=here,
        request_id=_request_id(),
    )


def with_command(note: AuditNote, body: c.Body) -> AuditNote:
    """What only the request's body says."""
    match body:
        case c.SubmitJob():
            return replace(note, target=body.spec.name)
        case c.StoreVersion():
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
    """Empty: nothing came of it, and nobody refused it."""
    if status < 400:
        return DONE
    if status < 500:
        return REFUSED
    return UNKNOWN if status == 504 else ""


def concluded(
    request: web.Request, response: web.StreamResponse, problem: Problem | None, here: str
) -> AuditNote | None:
    """The note of a request that has been answered. None: there is nothing to tell, or the node that has
    passed the request on tells it."""
    outcome = outcome_of(response.status)
    if not outcome or request.get(PASSED_ON):
        return None
    note = request.get(NOTED) or note_of(request, here)
    if not note.action:
        return None
    reason = ""
    if response.status >= 400:
        told = _told(response) if problem is None else _Told(problem.title, problem.detail)
        quotes = response.status in _QUOTING or _names_token(request)
        reason = told.title if quotes else told.detail
    actor = request.get(ACTOR) or (problem.actor if problem is not None else "") or NOBODY
    return replace(note, actor=actor, outcome=outcome, reason=_short(reason))


def _names_token(request: web.Request) -> bool:
    return request.path.startswith(_OF_TOKENS)


def _request_id() -> str:
    asked = REQUEST.get()
    return "" if asked is None else asked.request_id


def _told(response: web.StreamResponse) -> _Told:
    body = response.body if isinstance(response, web.Response) else None
    try:
        return msgspec.json.decode(body if isinstance(body, bytes) else b"", type=_Told)
    except (msgspec.MsgspecError, RecursionError):
        return _Told()


def _target(names: Mapping[str, str]) -> str:
    if "reference" in names:
        return f"{names['name']}:{names['reference']}"
    if "name" in names and "node" in names:
        return f"{names['name']} on {names['node']}"
    return next(iter(names.values()), "")


def _short(text: str) -> str:
    return one_line(text, TEXT_CHARS_MAX)
