"""Handlers for /v1/attention and /v1/notifications."""

from urllib.parse import urlsplit

import msgspec

from cube.api import attention, query
from cube.api.bodies import read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem, did_you_mean, invalid
from cube.api.explanations import with_hidden_obstacles
from cube.api.lookup import find_job
from cube.api.render import rfc3339
from cube.api.slots import SlotsOfJobs
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.explain import Explanation
from cube.model.errors import Unavailable
from cube.model.findings import Finding, NodeDown, Shortfall, describe
from cube.model.incidents import Incident, grouped
from cube.model.notifications import (
    TARGET_NAME,
    TARGET_NAME_ACCEPTED,
    URL_CHARS_MAX,
    NotifyTarget,
    SendError,
    secret_name,
)
from cube.model.views.answers import Page
from cube.model.views.notifications import (
    AttentionView,
    FindingView,
    IncidentView,
    NotifyTargetChanged,
    NotifyTargetView,
    NotifyTestView,
)
from cube.notify.core.quorum import lost_quorum
from cube.ports.notify import Message, Sender

FINDINGS_SHOWN_MAX = 100
SCHEME_CHARS_MAX = 32
_EXAMPLES = (
    "examples: ntfys://ntfy.sh/TOPIC, mailtos://USER:PASSWORD@HOST?to=ADDRESS, and jsons://HOST/PATH "
    "for a plain webhook; https://appriseit.com/services/ lists all services"
)


class TargetBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A new notification target.

    `url` is an Apprise URL. With `heartbeat`, it is an HTTP URL that is requested every minute.
    """

    name: str
    url: str
    heartbeat: bool = False

    def __repr__(self) -> str:
        return "TargetBody()"


async def show_attention(call: Call) -> Reply[AttentionView]:
    """List the problems that need attention, most urgent first."""
    found = await problems(call)
    if "job" in call.query:
        job = find_job(call.state, call.query["job"])
        found = [one for one in found if attention.concerns(call.state, one, job)]
    views = tuple(finding_view(one) for one in found[:FINDINGS_SHOWN_MAX])
    by_cause = tuple(map(_incident_view, grouped(found)[:FINDINGS_SHOWN_MAX]))
    return call.json(AttentionView(views, len(found) - len(views), by_cause))


def _incident_view(incident: Incident) -> IncidentView:
    head = incident.head
    return IncidentView(
        cause=msgspec.structs.replace(finding_view(head), expected=incident.is_note),
        since=rfc3339(head.since_ms) if isinstance(head, NodeDown) else None,
        consequences=incident.lines(),
        advice=head.advice(),
        commands=tuple(command for command in incident.commands() if command != "cube status"),
    )


async def problems(call: Call) -> list[Finding]:
    """Return the problems that the caller may see."""
    cluster = call.api.cluster
    state = call.state
    now_ms = call.api.now_ms()
    # Warnings could reveal other applications' jobs and sites.
    warnings = {} if call.identity.app else cluster.warnings_by_topic()
    lost = lost_quorum(state, cluster.node_id(), cluster.log_status(), cluster.members(), now_ms)

    def explain(seen: ClusterState, job: str) -> list[Explanation]:
        if lost is not None:  # the scheduler's explanations say what a leader is about to do
            return []
        return with_hidden_obstacles(call, job, cluster.explain(seen, job))

    whole = call.whole_state
    # The shared cache of slots belongs to the event loop.
    found = await call.in_thread(
        lambda: attention.findings(state, now_ms, warnings, SlotsOfJobs(), explain, whole)
    )
    return attention.shown(found, lost)


def finding_view(finding: Finding) -> FindingView:
    return FindingView(
        key=finding.problem,
        code=finding.code.value,
        subject=finding.subject,
        expected=finding.is_expected,
        groups=finding.groups if isinstance(finding, Shortfall) else (),
        **msgspec.structs.asdict(describe(finding)),
    )


async def list_targets(call: Call) -> Reply[Page[NotifyTargetView]]:
    """List notification targets, without their URLs."""
    known = call.state.notifications
    views = [
        NotifyTargetView(
            name=name,
            service=target.service,
            heartbeat=target.is_heartbeat,
            failing=target.is_failing,
            waiting=len(known.waiting_for(target)),
            dropped=target.dropped,
            sent_at=rfc3339(target.sent_at_ms),
            failed_at=rfc3339(target.failed_at_ms),
            failure=None if target.failure is None else str(target.failure),
        )
        for name, target in known.targets.items()
    ]
    page, following = query.sorted_page(views, lambda view: view.name, call.query)
    return call.json(Page(tuple(page), following, call.state.index))


async def add_target(call: Call) -> Reply[NotifyTargetChanged]:
    """Add a notification target. Its URL is stored as a secret, and is never shown again."""
    body, _ = await read_json(call, TargetBody)
    if not TARGET_NAME.fullmatch(body.name):
        raise invalid("name", f"invalid target name; use {TARGET_NAME_ACCEPTED}")
    service = _scheme(body)
    if not body.heartbeat and (failure := await _sender(call).check(body.url)):
        if failure.error in (SendError.INVALID, SendError.LOCAL):
            raise Problem("invalid", f"url: {failure}", hint=_EXAMPLES)
        raise Unavailable(f"the URL cannot be checked: {failure}")
    secret = secret_name(body.name)
    value = body.url.encode()
    data, fingerprint = call.api.seal(secret, value)
    url = c.OwnSecret(secret, data, len(value), fingerprint)
    # A plain digest of the body would let an attacker guess the URL.
    sent = fingerprint + bytes([body.heartbeat])
    proposed = await call.propose(c.AddNotifyTarget(body.name, url, service, body.heartbeat), sent)
    return call.json(NotifyTargetChanged(body.name, proposed.index), status=201)


def _scheme(body: TargetBody) -> str:
    """Return the scheme of a well-formed URL. The Problem for any other URL never quotes it."""
    url = body.url
    if len(url) > URL_CHARS_MAX:
        raise invalid("url", f"must be at most {URL_CHARS_MAX} characters")
    if not url.isprintable() or " " in url:
        raise invalid("url", "must be one URL without spaces; write a space as %20")
    scheme, separator, _ = url.lower().partition("://")
    if body.heartbeat:
        try:
            parts = urlsplit(url)
            is_usable = scheme in ("http", "https") and parts.hostname and parts.port != 0
        except ValueError:
            is_usable = False
        if not is_usable:
            raise invalid("url", "a heartbeat needs a URL such as https://HOST/PATH")
    if not separator or not scheme.isalnum() or len(scheme) > SCHEME_CHARS_MAX:
        raise Problem("invalid", "url: must begin with SERVICE://", hint=_EXAMPLES)
    return scheme


async def remove_target(call: Call) -> Reply[NotifyTargetChanged]:
    """Remove a notification target and its URL."""
    sent = await read_empty_body(call)
    name = call.path("name")
    if not call.is_repeatable or not TARGET_NAME.fullmatch(name):
        await call.find(_find, name)
    proposed = await call.propose(c.RemoveNotifyTarget(name), sent)
    return call.json(NotifyTargetChanged(name, proposed.index))


async def test_target(call: Call) -> Reply[NotifyTestView]:
    """Send a test message from this node, or request a heartbeat's URL once."""
    await read_empty_body(call)
    name = call.path("name")
    target = await call.find(_find, name)
    cluster = call.api.cluster
    node = call.state.name_of_node(cluster.node_id())
    if target.is_heartbeat:
        failure = await _sender(call).ping(name)
    else:
        title = f"[{call.state.cluster_name}] test message"
        message = Message(title, f"{node} can send notifications to {name}")
        failure = await _sender(call).send(name, message)
    return call.json(NotifyTestView(name, node, None if failure is None else str(failure)))


def _find(state: ClusterState, name: str) -> NotifyTarget:
    target = state.notifications.targets.get(name)
    if target is None:
        hint = "cube notify ls"
        if not TARGET_NAME.fullmatch(name):  # It may be a URL, which is a secret.
            raise Problem("not_found", "there is no such notification target", hint=hint)
        hint = did_you_mean(name, state.notifications.targets) or hint
        raise Problem("not_found", f"there is no notification target {name}", hint=hint)
    return target


def _sender(call: Call) -> Sender:
    if call.api.sender is None:
        raise Unavailable("this node cannot send notifications")
    return call.api.sender
