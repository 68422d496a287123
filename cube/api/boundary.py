"""Around every request: an id, a bound, the headers all answers carry, and errors as problem+json.

One of the three places in Cube that catch Exception: what gets here unexpectedly is a bug, which is
logged with its trace and answered without it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator

import msgspec
from aiohttp import web

from cube.api import tracing
from cube.api.call import Api, Call, Kind, Reply, Route
from cube.api.errors import IN_SHORT, Problem, problem_of, short_of
from cube.api.limits.connection_guard import guard_of
from cube.api.limits.shares import Lane
from cube.api.registry_errors import answer_refusal, is_registrys
from cube.api.security import audit
from cube.api.security.auth import FORWARDED, CallerKind, identity_of, share_of
from cube.api.security.browsers import PREFLIGHT, check_browser, cross_origin, token_offered
from cube.model.errors import CubeError, Unavailable
from cube.model.security.rotation import ca_id
from cube.statemachine.handlers.audit import REFUSED

log = logging.getLogger(__name__)

API: web.AppKey[Api] = web.AppKey("api", Api)
REQUEST_ID = web.RequestKey("request_id", str)
KIND = web.RequestKey(
    "kind", str
)  # read or write, where it says something how long the answer takes
INDEX = web.RequestKey("index", int)
PAGE = web.RequestKey("page", str)  # the Origin, where that is another node's
QUORUM = "X-Cube-Quorum"  # `yes` or `no`; absent before the node has a log
PROBLEM_JSON = "application/problem+json"
_PRECONDITIONS = ("If-Match", "If-None-Match")
PACKED_BYTES_MIN = 16 * 1024  # what is shorter is on its way as soon as it is

Answer = Callable[[web.Request], Awaitable[web.StreamResponse]]


@web.middleware
async def boundary(request: web.Request, handler: Answer) -> web.StreamResponse:
    """Whatever a handler raises is a problem in the answer, and each answer is counted."""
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
    began_s = loop.time()
    asked = tracing.context_of(request.headers, api.next_request_id())
    request[REQUEST_ID] = asked.request_id
    before = tracing.REQUEST.set(asked)
    try:
        response, problem = await _answer_or_problem(api, request, handler)
        _tell_of_write(api, request, response, problem)
    finally:
        tracing.REQUEST.reset(before)
    method = request.method if request.method in _METHODS else "other"
    kind = request.get(KIND, "")
    took_s = loop.time() - began_s
    api.measures.answered(method, audit.path_of(request), response.status, kind, took_s)
    return response


async def _answer_or_problem(
    api: Api, request: web.Request, handler: Answer
) -> tuple[web.StreamResponse, Problem | None]:
    try:
        page = check_browser(request.headers, api.access.hosts, api.pages.has)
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
    except ConnectionError:  # the client went while it was answered
        raise
    except Exception:
        log.exception(
            "request_failed method=%s path=%s request_id=%s",
            request.method, request.path[:200], request[REQUEST_ID],
        )  # fmt: skip
        problem = Problem("internal", "this is a bug in Cube; see the agent's log")
    return _answer_problem(request, problem), problem


def _tell_of_write(
    api: Api, request: web.Request, response: web.StreamResponse, problem: Problem | None
) -> None:
    """See audit. Refusals that are only counted are in no log line either."""
    note = audit.concluded(request, response, problem, api.cluster.node_id())
    if note is None:
        return
    is_told = request.get(audit.IN_LOG) or api.note(note)
    if is_told or note.outcome != REFUSED:
        log.info(
            "write action=%r target=%r actor=%s from=%s outcome=%s reason=%r request_id=%s",
            note.action, note.target, note.actor, note.remote, note.outcome, note.reason,
            note.request_id,
        )  # fmt: skip


_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS"})


def _answer_problem(request: web.Request, problem: Problem) -> web.Response:
    if is_registrys(request):
        return answer_refusal(request, problem)
    headers = problem.headers
    if "Upgrade" in request.headers:
        headers = {**headers, IN_SHORT: short_of(problem)}
    return web.Response(
        status=problem.status,
        body=msgspec.json.encode(problem.view(request[REQUEST_ID])),
        content_type=PROBLEM_JSON,
        headers=headers,
    )


async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Signal on_response_prepare: also of streams, and of what aiohttp answers by itself."""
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
        headers["X-Cube-CA"] = ",".join(map(ca_id, api.cluster.state().trust.believed_cas))
    if PAGE in request:
        headers.update(cross_origin(request[PAGE]))
    headers["X-Content-Type-Options"] = "nosniff"
    if REQUEST_ID in request:
        headers["X-Request-Id"] = request[REQUEST_ID]
    if "Cache-Control" not in headers:
        headers["Cache-Control"] = "no-store"


_KINDS = {Kind.READ: "read", Kind.PAGE: "read", Kind.WRITE: "write"}


def answering(route: Route) -> Answer:
    """The aiohttp handler of a route."""

    async def answer(request: web.Request) -> web.StreamResponse:
        api = request.app[API]
        trust = api.cluster.state().trust
        try:
            identity = identity_of(
                api.access,
                route.role,
                request,
                api.cluster.node_id(),
                trust,
                api.now_ms(),
                route.app_role,
            )
        except Problem as problem:
            _check_caught_up(api, request, problem)
            raise
        guard = guard_of(request)
        if guard is not None and identity.kind is not CallerKind.NOBODY:
            guard.on_proved(identity.actor)
        request[audit.ACTOR] = identity.actor
        # A user may send that header as well, and is not to hide by it.
        is_nodes = bool(identity.node_id) or not api.access.tokens
        request[audit.PASSED_ON] = is_nodes and FORWARDED in request.headers
        _check_preconditions(route, request)
        call = Call(api, route, request, identity)
        if route.lane is Lane.REQUESTS and not call.blocks:
            request[KIND] = _KINDS.get(route.kind, "")
        if route.kind is Kind.WRITE:
            _ = call.command_id  # a malformed key is refused also where it makes no difference
        if route.kind in (Kind.PLAIN, Kind.PEER):
            return await route.answer(call)
        sentence = api.cluster.joined()
        if sentence is not None:
            raise Problem("not_joined", sentence, hint=api.cluster.joined_hint())
        with _admitted(call):
            if route.kind is not Kind.WRITE:
                await call.settle()
                if call.blocks:  # long enough for a token to end meanwhile
                    call.check_still_good()
            response = await route.answer(call)
            request[INDEX] = call.state.index
            _pack(request, response)
            return response

    return answer


def _pack(request: web.Request, response: web.StreamResponse) -> None:
    """A tenth of it remains. The dashboard reads all nodes every five seconds, maybe over a phone. Other
    nodes pass answers on as they are."""
    if (
        isinstance(response, Reply)
        and isinstance(response.body, bytes)
        and len(response.body) >= PACKED_BYTES_MIN
        and "gzip" in request.headers.get("Accept-Encoding", "")
        and FORWARDED not in request.headers
    ):
        response.enable_compression(web.ContentCoding.gzip)


def _check_caught_up(api: Api, request: web.Request, problem: Problem) -> None:
    """A token is unknown where it would be known: which there are is in the state, and a node that
    has not caught up must not condemn any. Raises Problem."""
    sentence = api.cluster.joined()
    is_shown = "Authorization" in request.headers or token_offered(request.headers) is not None
    if problem.code == "unauthenticated" and is_shown and sentence:
        raise Problem("not_joined", sentence, hint=api.cluster.joined_hint()) from None


def _check_preconditions(route: Route, request: web.Request) -> None:
    """A guard that a route does not know must not be passed over in silence."""
    if route.kind is Kind.WRITE and not route.versioned:
        for header in _PRECONDITIONS:
            if header in request.headers:
                raise Problem("bad_request", f"this route does not support {header}")


@contextlib.contextmanager
def _admitted(call: Call) -> Iterator[None]:
    """Counted while it is answered. Raises Problem when there are too many."""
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
        api.lasting.add(task)
    try:
        yield
    finally:
        api.lasting.discard(task)
        api.shares.give_back(lane, token)


def has_quorum(api: Api) -> bool | None:
    """None: nobody can say yet."""
    try:
        return api.cluster.log_status().quorum
    except Unavailable:
        return None
