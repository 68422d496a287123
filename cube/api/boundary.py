"""Middleware that assigns request ids, limits load, adds common headers and renders errors.

Errors are sent as problem+json. This is one of the three places in Cube that catch Exception. An
unexpected exception is a bug, so its traceback is logged. The traceback is not sent to the client.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator

import msgspec
from aiohttp import web

from cube.api import local_view, tracing
from cube.api.call import Api, Call, Kind, Reply, Route
from cube.api.errors import PROBLEM_HEADER, Problem, encode_problem_header, problem_of
from cube.api.limits.connection_guard import guard_of
from cube.api.limits.shares import Lane
from cube.api.registry_errors import answer_refusal, is_registrys
from cube.api.security import audit
from cube.api.security.auth import FORWARDED, CallerKind, identity_of, share_of
from cube.api.security.browsers import PREFLIGHT, check_browser, cross_origin, token_offered
from cube.api.security.dashboard_site import check_route, client_address
from cube.model.errors import CubeError, Unavailable
from cube.model.security.rotation import ca_id
from cube.statemachine.handlers.audit import REFUSED

log = logging.getLogger(__name__)

API: web.AppKey[Api] = web.AppKey("api", Api)
# set only on the registry's loopback port
ENGINE_PASSWORD: web.AppKey[str] = web.AppKey("engine_password", str)
REQUEST_ID = web.RequestKey("request_id", str)
# "read" or "write"; set only on requests whose latency is worth measuring
KIND = web.RequestKey("kind", str)
INDEX = web.RequestKey("index", int)
# the request's Origin header, if the request comes from another node's dashboard
PAGE = web.RequestKey("page", str)
# the value is `yes` or `no`; the header is omitted until the node has a Raft log
QUORUM = "X-Cube-Quorum"
PROBLEM_JSON = "application/problem+json"
_PRECONDITIONS = ("If-Match", "If-None-Match")
COMPRESS_BYTES_MIN = 16 * 1024  # compressing a smaller body saves no time

Answer = Callable[[web.Request], Awaitable[web.StreamResponse]]


@web.middleware
async def boundary(request: web.Request, handler: Answer) -> web.StreamResponse:
    """Turn any exception from a handler into a problem response, and count every response."""
    api = request.app[API]
    guard = guard_of(request)
    if guard is not None:
        guard.on_asked()
    try:
        return await _answer(api, request, handler)
    finally:
        if guard is not None:
            guard.on_answered()


async def _answer(api: Api, request: web.Request, handler: Answer) -> web.StreamResponse:
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    context = tracing.context_of(request.headers, next(api.request_ids))
    request[REQUEST_ID] = context.request_id
    before = tracing.REQUEST.set(context)
    try:
        response, problem = await _answer_or_problem(api, request, handler)
        _audit_write(api, request, response, problem)
    finally:
        tracing.REQUEST.reset(before)
    method = request.method if request.method in _METHODS else "other"
    kind = request.get(KIND, "")
    took_s = loop.time() - started_s
    api.measures.answered(method, audit.path_of(request), response.status, kind, took_s)
    return response


async def _answer_or_problem(
    api: Api, request: web.Request, handler: Answer
) -> tuple[web.StreamResponse, Problem | None]:
    try:
        state = api.cluster.state()
        hosts = api.access.hosts
        if site := state.settings.ingress.dashboard_site:
            hosts |= {site}
            request[audit.REMOTE] = client_address(request, state, api.cluster.node_id())
        page = check_browser(request.headers, hosts, api.pages.has)
        if page:
            request[PAGE] = page
        if page and request.method == "OPTIONS":
            return web.Response(status=204, headers=PREFLIGHT), None
        return await handler(request), None
    except Problem as error:
        problem = error
    except CubeError as error:
        problem = problem_of(error)
    except web.HTTPException as error:
        if error.status < 400:
            raise
        problem = problem_of(error)
    except ConnectionError:  # the client disconnected during the response
        raise
    except Exception:
        log.exception(
            "request_failed method=%s path=%s request_id=%s",
            request.method,
            request.path[:200],
            request[REQUEST_ID],
        )
        problem = Problem("internal", "this is a bug in Cube; see the agent's log")
    return _answer_problem(request, problem), problem


def _audit_write(
    api: Api, request: web.Request, response: web.StreamResponse, problem: Problem | None
) -> None:
    """Audit and log a write request.

    The audit may only count a rejected request instead of recording it. In that case the request is
    not logged either.
    """
    note = audit.final_note(request, response, problem, api.cluster.node_id())
    if note is None:
        return
    is_recorded = request.get(audit.IN_LOG) or api.note(note)
    if is_recorded or note.outcome != REFUSED:
        log.info(
            "write action=%r target=%r actor=%s from=%s outcome=%s reason=%r request_id=%s",
            note.action,
            note.target,
            note.actor,
            note.remote,
            note.outcome,
            note.reason,
            note.request_id,
        )


_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS"})


def _answer_problem(request: web.Request, problem: Problem) -> web.Response:
    if is_registrys(request):
        return answer_refusal(request, problem)
    headers = problem.headers
    if "Upgrade" in request.headers:
        headers = {**headers, PROBLEM_HEADER: encode_problem_header(problem)}
    return web.Response(
        status=problem.status,
        body=msgspec.json.encode(problem.view(request[REQUEST_ID])),
        content_type=PROBLEM_JSON,
        headers=headers,
    )


async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Add the common response headers.

    This is an on_response_prepare callback, so it also covers streams and aiohttp's own responses.
    """
    api = request.app[API]
    headers = response.headers
    index = request.get(INDEX)
    headers["X-Cube-Index"] = str(api.cluster.state().index if index is None else index)
    headers["X-Cube-Time"] = str(api.now_ms())
    headers["X-Cube-Node"] = api.cluster.node_id()
    quorum = has_quorum(api)
    if quorum is not None:
        headers[QUORUM] = "yes" if quorum else "no"
    if api.access.tokens:
        headers["X-Cube-CA"] = ",".join(map(ca_id, api.cluster.state().trust.trusted_cas))
    if PAGE in request:
        headers.update(cross_origin(request[PAGE]))
    headers["X-Content-Type-Options"] = "nosniff"
    if REQUEST_ID in request:
        headers["X-Request-Id"] = request[REQUEST_ID]
    if "Cache-Control" not in headers:
        headers["Cache-Control"] = "no-store"


_KINDS = {Kind.READ: "read", Kind.PAGE: "read", Kind.WRITE: "write"}


def make_handler(route: Route) -> Answer:
    """Return the aiohttp handler for a route."""

    async def answer(request: web.Request) -> web.StreamResponse:
        api = request.app[API]
        trust = api.cluster.state().trust
        check_route(request, route.path)
        try:
            identity = identity_of(
                api.access,
                route.role_for(request),
                request,
                api.cluster.node_id(),
                trust,
                api.now_ms(),
                route.app_role,
                request.app.get(ENGINE_PASSWORD, ""),
                allows_own_node=route.allows_own_node,
                replaces_token=route.replaces_token,
            )
        except Problem as problem:
            _check_caught_up(api, request, problem)
            raise
        guard = guard_of(request)
        if guard is not None and identity.kind is not CallerKind.ANONYMOUS:
            guard.on_authenticated(identity.actor)
        request[audit.ACTOR] = identity.actor
        api.record_use(identity.token_id)
        # Trust the forwarding header only if a node sent it. Otherwise a user could set it to evade
        # the audit.
        is_from_node = bool(identity.node_id) or not api.access.tokens
        request[audit.PASSED_ON] = is_from_node and FORWARDED in request.headers
        _check_preconditions(route, request)
        call = Call(api, route, request, identity)
        if route.lane is Lane.REQUESTS and not call.blocks:
            request[KIND] = _KINDS.get(route.kind, "")
        if route.kind is Kind.WRITE:
            # reject a malformed Idempotency-Key even if the route would not use it
            _ = call.command_id
        if route.kind in (Kind.PLAIN, Kind.PEER):
            return await route.answer(call)
        not_ready_reason = api.cluster.joined()
        if not_ready_reason is not None:
            raise Problem("not_joined", not_ready_reason, hint=api.cluster.joined_hint())
        with _admitted(call):
            if route.kind is not Kind.WRITE:
                await call.settle()
                if call.blocks:  # the token may have expired while the query was blocked
                    call.recheck_access()
                if route.path in local_view.PATHS:
                    call.correct_state()
            await call.prepare_state()
            response = await route.answer(call)
            request[INDEX] = call.state.index
            _compress_if_large(request, response)
            return response

    return answer


def _compress_if_large(request: web.Request, response: web.StreamResponse) -> None:
    """Enable gzip for a large response, reducing it to about a tenth of its size.

    This matters because the dashboard fetches all nodes every five seconds, possibly over a mobile
    connection. Forwarded requests are exempt, because the forwarding node relays the response
    unchanged.
    """
    if (
        isinstance(response, Reply)
        and isinstance(response.body, bytes)
        and len(response.body) >= COMPRESS_BYTES_MIN
        and "gzip" in request.headers.get("Accept-Encoding", "")
        and FORWARDED not in request.headers
    ):
        response.enable_compression(web.ContentCoding.gzip)


def _check_caught_up(api: Api, request: web.Request, problem: Problem) -> None:
    """Raise `not_joined` instead of rejecting a token while this node is still catching up.

    Tokens are stored in the cluster state, so a node that is behind may not yet know about a valid
    token.
    """
    not_ready_reason = api.cluster.joined()
    has_token = "Authorization" in request.headers or token_offered(request.headers) is not None
    if problem.code == "unauthenticated" and has_token and not_ready_reason:
        raise Problem("not_joined", not_ready_reason, hint=api.cluster.joined_hint()) from None


def _check_preconditions(route: Route, request: web.Request) -> None:
    """Reject a precondition header that the route does not support, instead of ignoring it."""
    if route.kind is Kind.WRITE and not route.versioned:
        for header in _PRECONDITIONS:
            if header in request.headers:
                raise Problem("bad_request", f"this route does not support {header}")


@contextlib.contextmanager
def _admitted(call: Call) -> Iterator[None]:
    """Count a running request against its concurrency limit. Raise Problem if the limit is reached."""
    api = call.api
    lane = Lane.WAITS if call.blocks and call.route.lane is Lane.REQUESTS else call.route.lane
    token, is_operator = share_of(call.identity, call.request.headers, api.cluster.state().trust)
    full = api.shares.take(lane, token, is_operator=is_operator)
    if full is not None:
        if lane is Lane.REQUESTS:
            raise Problem("overloaded", full)
        raise Problem("too_many_streams", full, headers={"Retry-After": "5"})
    task = asyncio.current_task()
    assert task is not None
    if lane is not Lane.REQUESTS:
        api.long_requests.add(task)
    try:
        yield
    finally:
        api.long_requests.discard(task)
        api.shares.release(lane, token)


def has_quorum(api: Api) -> bool | None:
    """Return whether the cluster has a quorum, or None if this node does not know yet."""
    try:
        return api.cluster.log_status().quorum
    except Unavailable:
        return None
