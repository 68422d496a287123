"""Tests for the checks of reachability that precede the use of a join token."""

import asyncio
from typing import Any

import pytest

from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.ports.cluster import JoinRequest
from cube.ports.trust import AgentPorts, CallBackReport, CallBackRequest, EnrolRefusal, RefusalCode
from cube.trust.joining.call_back import AddressLearned, CallBack, CallBackService, Unreachable
from tests.support.trust.enrolment import NEW_SECRET, NODE, SECRET, EnrolmentRig

PRIVATE, PUBLIC = "192.168.2.2", "203.0.113.2"
PORTS = ("7700/tcp", "7701/tcp", "7702/tcp", "7702/udp")


def node_at(node_id: str, host: str) -> JoinRequest:
    return JoinRequest(
        node_id=NodeId(node_id),
        name="n1",
        http_address=f"{host}:7700",
        raft_address=f"{host}:7701",
        gossip_address=f"{host}:7702",
        version="",
    )


class World:
    """A joining host at PRIVATE, whose requests come from PUBLIC, and a node at `node_host`.

    `open` holds the ports that answer, by address.
    """

    def __init__(self, open_: dict[str, tuple[str, ...]], node_host: str = "203.0.113.1") -> None:
        self.rig = EnrolmentRig()
        self.open = {"203.0.113.1": PORTS} | open_
        self.called: list[str] = []
        self.service = CallBackService(
            me=node_at("id-n1", node_host), screen=self.rig.service.screen, test=self._test
        )

    async def _test(self, at: AgentPorts, nonce: bytes) -> tuple[str, ...]:
        self.called.append(at.host)
        return tuple(port for port in PORTS if port not in self.open.get(at.host, ()))

    async def _accepts(self, host: str, port: int) -> bool:
        return f"{port}/tcp" in self.open.get(host, ())

    async def ca(self, address: str) -> str:
        raise Unavailable(f"cannot reach {address}")

    async def call_back(
        self, address: str, ca_pem: str, request: CallBackRequest
    ) -> CallBackReport | EnrolRefusal:
        return await self.service.call_back(PUBLIC, request)

    def join(self, secret: bytes = SECRET, *, may_learn: bool = True) -> EnrolRefusal | None:
        host = CallBack(
            me=node_at(NODE, PRIVATE),
            nonce=b"nonce",
            may_learn=may_learn,
            ports="the ports",
            remote=self,
            accepts=self._accepts,
        )
        while True:
            refusal = asyncio.run(host.check("203.0.113.1:7700", self.rig.ca, secret))
            if refusal is None or refusal.is_final:
                return refusal


def test_host_keeps_its_own_address_if_both_work() -> None:
    world = World({PRIVATE: PORTS, PUBLIC: PORTS})
    assert world.join() is None
    assert world.rig.cluster.proposed == []


def test_host_learns_the_source_address_if_only_that_works() -> None:
    with pytest.raises(AddressLearned, match=PUBLIC):
        World({PUBLIC: PORTS}).join()


@pytest.mark.parametrize(
    ("world", "may_learn", "why", "hint"),
    [
        ({"open_": {}}, True, f"nor from {PUBLIC} on 7700/tcp, 7701/tcp", "VPN"),
        ({"open_": {PUBLIC: PORTS[:3]}}, True, f"{PUBLIC} on 7702/udp;", "open the ports"),
        ({"open_": {PUBLIC: PORTS}}, False, f"from {PRIVATE} on 7700", f"--advertise {PUBLIC}"),
        (
            {"open_": {PRIVATE: PORTS}, "node_host": "192.168.1.2"},
            True,
            "n1 advertises 192.168.1.2",
            "--advertise 203.0.113.1    on n1",
        ),
        (
            {"open_": {PRIVATE: PORTS, "203.0.113.1": PORTS[:1]}},
            True,
            "on 7701/tcp, 7702/tcp;",
            "firewall of n1",
        ),
    ],
)
def test_join_that_cannot_work_names_the_address_the_ports_and_the_remedy(
    world: dict[str, Any], may_learn: bool, why: str, hint: str
) -> None:
    with pytest.raises(Unreachable) as raised:
        World(**world).join(may_learn=may_learn)
    assert why in raised.value.why
    assert hint in raised.value.hint


@pytest.mark.parametrize("is_used_up", [False, True])
def test_node_connects_nowhere_for_a_host_without_a_valid_token(is_used_up: bool) -> None:
    world = World({PRIVATE: PORTS})
    if is_used_up:
        world.rig.make_token(NEW_SECRET, uses=1)
        world.rig.ask(secret=NEW_SECRET, node_id=NodeId("another"))
    refusal = world.join(NEW_SECRET)
    assert refusal is not None and refusal.code is RefusalCode.WRONG_SECRET
    assert world.called == []
