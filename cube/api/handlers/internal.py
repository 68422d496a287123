"""Handlers for /v1/internal, the node-to-node API. User clients never call these routes."""

import re

import msgspec
from aiohttp import web

from cube.api.bodies import read_json
from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.query import flag, integer
from cube.api.security.auth import CallerKind, check_node
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.ports.cluster import JoinRequest, LogRequest
from cube.ports.log import LogPosition, RaftRole
from cube.ports.remote import NodeRemoved, Redirected
from cube.ports.trust import CallBackRequest, EnrolRefusal, EnrolRequest
from cube.statemachine.divergence import Judged, StateDigest

_NONCE = re.compile(r"[0-9a-f]{32}")


class NodeBody(msgspec.Struct, frozen=True):
    node_id: str


class TransferBody(msgspec.Struct, frozen=True):
    node_id: str | None


class KeyBody(msgspec.Struct, frozen=True):
    key: bytes

    def __repr__(self) -> str:
        return "KeyBody()"


class BeatBody(msgspec.Struct, frozen=True):
    """A node's heartbeat.

    Unknown fields from newer releases are ignored, because a node whose heartbeats are rejected is
    marked down.
    """

    node_id: str
    log_index: int | None = None
    wants_lease: bool = False
    clock_ms: int | None = None
    state: StateDigest | None = None


class Noted(msgspec.Struct, frozen=True):
    """The acknowledgement of an internal request.

    `index` lets the sender see how far it lags behind. `lease_index` is the log index that the
    sender must apply before using its lease. `clock_off_ms` is how far the sender's clock is ahead
    of most other nodes' clocks. `state` is the result of checking the sender's state digest.
    """

    noted: bool
    index: int
    lease_index: int | None = None
    clock_off_ms: int | None = None
    state: Judged | None = None


async def join(call: Call) -> web.Response:
    request, _ = await read_json(call, JoinRequest)
    check_own(call, request.node_id)
    try:
        return call.json(await call.api.peers.join(request))
    except Unavailable as error:
        raise _redirect_to_leader(call, str(error)) from None


async def remove_vote(call: Call) -> web.Response:
    body, _ = await read_json(call, NodeBody)
    try:
        await call.api.peers.remove_vote(NodeId(body.node_id))
    except Unavailable as error:
        raise _redirect_to_leader(call, str(error)) from None
    return call.json(Noted(True, call.api.cluster.state().index))


async def transfer(call: Call) -> web.Response:
    body, _ = await read_json(call, TransferBody)
    try:
        await call.api.peers.transfer(None if body.node_id is None else NodeId(body.node_id))
    except Unavailable as error:
        raise _redirect_to_leader(call, str(error)) from None
    return call.json(Noted(True, call.api.cluster.state().index))


async def progress(call: Call) -> web.Response:
    try:
        return call.json(call.api.peers.progress())
    except Unavailable as error:
        raise _redirect_to_leader(call, str(error)) from None


async def cpu_samples(call: Call) -> web.Response:
    return call.json(await call.api.peers.cpu_samples())


async def heartbeat(call: Call) -> web.Response:
    """Record a node's heartbeat on the leader.

    The response holds the node's lease, its clock offset and the result of checking its state.
    """
    body, _ = await read_json(call, BeatBody)
    check_own(call, body.node_id)
    if not call.api.peers.heartbeat(NodeId(body.node_id), body.log_index):
        raise _redirect_to_leader(call, "this node is not the leader")
    off_ms = None
    if body.clock_ms is not None:
        off_ms = call.api.peers.clock_off_ms(NodeId(body.node_id), body.clock_ms)
    finding = call.api.peers.check_state_digest(NodeId(body.node_id), body.state)
    lease_index = await call.api.peers.lease(NodeId(body.node_id)) if body.wants_lease else None
    return call.json(Noted(True, call.api.cluster.state().index, lease_index, off_ms, finding))


async def log(call: Call) -> web.Response:
    """Relay log replication data between two nodes. The API treats the bytes as opaque."""
    query = call.query
    if "node" not in query or "after" not in query or "term" not in query:
        raise Problem("bad_parameter", "node, after and term are required")
    check_own(call, query["node"])
    position = LogPosition(
        integer(query, "after", 0, 0),
        integer(query, "term", 0, 0),
        query.get("office", ""),
        integer(query, "snapshot", 0, 0),
        integer(query, "offset", 0, 0),
    )
    request = LogRequest(
        node_id=NodeId(query["node"]),
        was_member=flag(query, "member"),
        position=position,
        wait_ms=integer(query, "wait_ms", 0, 0),
    )
    try:
        answer = await call.api.peers.log(request)
    except NodeRemoved as removed:
        raise Problem("node_removed", str(removed)) from None
    except Redirected as redirect:
        raise Problem("not_leader", "this node is not a voter", leader=redirect.leader) from None
    return web.Response(body=answer, content_type="application/octet-stream")


async def bootstrap(call: Call) -> web.Response:
    """Return this node's bootstrap status.

    The status is encrypted for hosts that share the secret file. It is sent unencrypted only if the
    caller is one of the cluster's nodes or the cluster does not use tokens.
    """
    nonce = call.query.get("nonce")
    if nonce is not None:
        if not _NONCE.fullmatch(nonce):
            raise Problem("bad_parameter", "nonce must be 32 hex digits")
        sealed = call.api.peers.bootstrap_sealed(nonce)
        return web.Response(body=sealed, content_type="application/octet-stream")
    if call.api.access.tokens and not _is_node(call):
        raise Problem("bad_request", "nonce is required, because the response is encrypted")
    return call.json(call.api.peers.bootstrap())


def _is_node(call: Call) -> bool:
    """Return True if the caller is a node. Public routes do not authenticate the caller in advance."""
    try:
        return check_node(call.api.access, call.request) is not None
    except Problem:
        return False


async def ca(call: Call) -> web.Response:
    return web.Response(text=call.api.peers.ca(), content_type="application/x-pem-file")


async def enrol(call: Call) -> web.Response:
    request, _ = await read_json(call, EnrolRequest)
    answer = await call.api.peers.enrol(call.request.remote or "unknown", request)
    return call.json(answer, 403 if isinstance(answer, EnrolRefusal) else 200)


async def call_back(call: Call) -> web.Response:
    request, _ = await read_json(call, CallBackRequest)
    answer = await call.api.peers.call_back(call.request.remote or "", request)
    return call.json(answer, 403 if isinstance(answer, EnrolRefusal) else 200)


async def cluster_key(call: Call) -> web.Response:
    """Accept the next cluster key from another node. Keys are always pushed and cannot be requested."""
    body, _ = await read_json(call, KeyBody)
    call.api.peers.take_cluster_key(body.key)
    return call.json(Noted(True, call.api.cluster.state().index))


def check_own(call: Call, node_id: str) -> None:
    """Raise Problem if the calling node claims to act for a different node."""
    identity = call.identity
    if identity.kind is CallerKind.NODE and identity.actor != f"node:{node_id}":
        raise Problem("forbidden", f"{identity.actor} cannot act on behalf of node {node_id}")


def _redirect_to_leader(call: Call, why: str) -> Problem:
    """Return a 409 Problem with the leader's address, or a 503 if no other node is the leader."""
    leader = call.api.peers.leader_http()
    if leader is None or call.api.cluster.log_status().role is RaftRole.LEADER:
        return Problem("unavailable", why or "no leader")
    return Problem("not_leader", why or "this node is not the leader", leader=leader)
