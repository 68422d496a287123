"""Check that a new host and its cluster can reach each other, before the join token is used up.

The host asks a node to connect to its ports. If they are silent, the node also tries the address
that the request came from, which behind NAT is the router's. The host then connects to the address
that the node advertises, which may not be the one in --join.

The tunnel's port is not tested, because a host's firewall opens it only once the network between
tasks is up. See cube.network.path_probes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import msgspec

from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.parsing.addresses import join_address, split_address
from cube.ports.cluster import JoinRequest
from cube.ports.trust import AgentPorts, CallBackReport, CallBackRequest, EnrolRefusal, RefusalCode

ATTEMPTS_MAX = 3  # each takes at most 8 s, so a join that cannot work fails within 30 s
CALLS_MAX = 16  # concurrent call-backs of one node; each needs up to eight sockets
_TOKEN_KEPT = "the join token is still valid"


class AddressLearned(Exception):
    """Raised with the address at which the cluster reaches this host, if it is not the advertised one."""


class Unreachable(Exception):
    """Raised if the host and its cluster cannot reach each other. `hint` has one remedy per line."""

    def __init__(self, what: str, why: str, hint: str) -> None:
        super().__init__(what)
        self.why = why
        self.hint = hint


class CallBackRemote(Protocol):
    """The requests that a call-back needs. See cube.trust.adapters.http_join."""

    async def ca(self, address: str) -> str: ...

    async def call_back(
        self, address: str, ca_pem: str, request: CallBackRequest
    ) -> CallBackReport | EnrolRefusal: ...


class CallBackService:
    """The node's side of a call-back.

    `screen(host, secret, node_id)` checks the join token, and `test(at, nonce)` returns the ports
    that do not answer.
    """

    def __init__(
        self,
        *,
        me: JoinRequest,
        screen: Callable[[str, bytes, NodeId], Awaitable[EnrolRefusal | None]],
        test: Callable[[AgentPorts, bytes], Awaitable[tuple[str, ...]]],
    ) -> None:
        self._me = me
        self._screen = screen
        self._test = test
        self._calls = asyncio.Semaphore(CALLS_MAX)

    async def call_back(self, host: str, request: CallBackRequest) -> CallBackReport | EnrolRefusal:
        """Test the ports of a host with a valid join token. `host` is the request's source."""
        if refusal := await self._screen(host, request.secret, request.node_id):
            return refusal
        if self._calls.locked():
            return EnrolRefusal(RefusalCode.NOT_READY, "too many hosts are joining at the moment")
        source = "" if host == request.at.host else host

        async def test_source() -> tuple[str, ...]:
            at = msgspec.structs.replace(request.at, host=source)
            return await self._test(at, request.nonce) if source else ()

        async with self._calls, asyncio.TaskGroup() as group:
            at_source = group.create_task(test_source())
            silent = await self._test(request.at, request.nonce)
            if not silent:
                at_source.cancel()
        return CallBackReport(
            caller=self._me.name,
            caller_at=_ports_of(self._me),
            silent=silent,
            source=source if silent else "",
            silent_at_source=at_source.result() if silent else (),
        )


class CallBack:
    """The joining host's side of a call-back.

    `may_learn` is False if the user chose the advertised address. `ports` lists the host's ports in
    words. `accepts(host, port)` tries to open a TCP connection.
    """

    def __init__(
        self,
        *,
        me: JoinRequest,
        nonce: bytes,
        may_learn: bool,
        ports: str,
        remote: CallBackRemote,
        accepts: Callable[[str, int], Awaitable[bool]],
    ) -> None:
        self._me = me
        self._nonce = nonce
        self._may_learn = may_learn
        self._ports = ports
        self._remote = remote
        self._accepts = accepts
        self._failures = 0

    async def check(self, address: str, ca_pem: str, secret: bytes) -> EnrolRefusal | None:
        """Return None if this host may join through the node at `address`, or else a rejection.

        Raise AddressLearned, Unreachable after ATTEMPTS_MAX failed tests, or Unavailable if the
        node does not answer.
        """
        at = _ports_of(self._me)
        request = CallBackRequest(node_id=self._me.node_id, secret=secret, at=at, nonce=self._nonce)
        report = await self._remote.call_back(address, ca_pem, request)
        if isinstance(report, EnrolRefusal):
            return report
        if report.silent:
            if self._may_learn and report.source and not report.silent_at_source:
                raise AddressLearned(report.source)
            failure = _host_unreachable(at.host, report, self._ports)
        elif silent := await self._silent_ports(report.caller_at, address, ca_pem):
            failure = _node_unreachable(address, report, silent)
        else:
            return None
        self._failures += 1
        if self._failures >= ATTEMPTS_MAX:
            raise failure
        return EnrolRefusal(RefusalCode.NOT_READY, str(failure))

    async def _silent_ports(self, at: AgentPorts, asked: str, ca_pem: str) -> list[str]:
        """Return the node's TCP ports that this host cannot reach at the node's advertised address."""

        async def is_in_cluster() -> bool:
            # A private address may lead to another host on this one's network, or to this one.
            address = join_address(at.host, at.http)
            try:
                return address == asked or await self._remote.ca(address) == ca_pem
            except Unavailable:
                return False

        results = await asyncio.gather(
            is_in_cluster(), self._accepts(at.host, at.raft), self._accepts(at.host, at.gossip)
        )
        ports = (at.http, at.raft, at.gossip)
        return [f"{port}/tcp" for port, is_ok in zip(ports, results, strict=True) if not is_ok]


def _ports_of(node: JoinRequest) -> AgentPorts:
    host, http = split_address(node.http_address)
    raft, gossip = (split_address(one)[1] for one in (node.raft_address, node.gossip_address))
    return AgentPorts(host, http, raft, gossip)


def _host_unreachable(host: str, report: CallBackReport, ports: str) -> Unreachable:
    why = f"{report.caller} got no response from {host} on {', '.join(report.silent)}"
    if report.source and not report.silent_at_source:
        hint = f"--advertise {report.source}    the cluster can reach this host at that address"
    else:
        if report.source:
            why += f", nor from {report.source} on {', '.join(report.silent_at_source)}"
        hint = (
            f"open {ports} in this host's firewall, and forward them on its router\n"
            "--advertise ADDRESS    if this host has another address, such as a VPN address"
        )
    what = f"the cluster cannot reach this host at {host}"
    return Unreachable(what, f"{why}; {_TOKEN_KEPT}", hint)


def _node_unreachable(asked: str, report: CallBackReport, silent: Sequence[str]) -> Unreachable:
    node = report.caller
    host = report.caller_at.host
    ports = ", ".join(silent)
    hint = f"open {ports} in the firewall of {node}, and forward them on its router"
    if f"{report.caller_at.http}/tcp" in silent:
        outside = split_address(asked)[0]
        hint = f"cube agent install --advertise {outside}    on {node}, if it is behind NAT\n{hint}"
    why = f"{node} advertises {host}, which is not responding on {ports}; {_TOKEN_KEPT}"
    return Unreachable(f"this host cannot reach node {node} at {host}", why, hint)
