"""Tests that run the real loop and state machine of the floating address in virtual time."""

import asyncio
import functools
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import OutcomeUnknown
from cube.model.findings import describe
from cube.model.ids import NodeId
from cube.model.lifecycle import Health, NodeStatus
from cube.model.network.addressing import Mesh
from cube.model.network.floating import AddressReport, Hindrance, LeaseAddress
from cube.model.network.ingress import IngressSettings
from cube.model.outcome import Rejected
from cube.model.restarts import AnnounceRestart
from cube.network.core.plan import agent_ports
from cube.ports.cluster import Proposed
from cube.sites.core import floating
from cube.sites.core.floating_status import address_findings, holder_of
from cube.sites.floating_loop import FloatingLoop
from cube.statemachine import snapshot
from tests.fakes.lan import STRANGER, FakeLan, FakeLanHost
from tests.fakes.mesh_cluster import mesh_facts
from tests.fakes.site_cluster import SiteCluster
from tests.support.builders import Machine, facts
from tests.support.virtual_time import VirtualClock, run_virtual

ADDRESS, OTHER = "192.168.1.50", "192.168.1.51"
NAMES = ("n1", "n2", "n3")
SEEDS = range(30)
TICK_S = 0.05


def now_s() -> float:
    return asyncio.get_running_loop().time()


def worst_late_ms(lifetime_s: int) -> int:
    """Return the sum of the rounding in the kernel's check_lifetime and of its timer wheel's."""
    return 1000 + lifetime_s * 1000 // 8


class Agent(FakeLanHost):
    """A node with its own, delayed copy of the state.

    While it is frozen, it stops before and after each proposal and each call of its kernel. While it
    is cut off, its commands are held up and its state grows old.
    """

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster.lan, name)
        self.cluster, self.id = cluster, NodeId(f"id-{name}")
        self.frozen_until_s = self.cut_until_s = 0.0
        self.replica = Machine(state=cluster.log.state)
        self.following = asyncio.create_task(self._follow())
        self.start()

    def start(self) -> None:
        self.loop = FloatingLoop(
            node_id=self.id,
            states=self.replica,
            lan=self,
            propose=self._propose,
            clock=VirtualClock(),
            on_report=self._register,
        )
        self.task = asyncio.create_task(self.loop.run())
        self._register()

    async def stop(self, *, restarts: bool) -> None:
        if restarts:
            self.cluster.log.do(AnnounceRestart(self.id, 60_000))
            await asyncio.sleep(2 * TICK_S)
        await self.loop.leave()
        self.task.cancel()

    def _register(self) -> None:
        self.cluster.log.do(c.RegisterNode(facts(self.name, floating=self.loop.report)))
        self.cluster.set_status(self.name, NodeStatus.READY)

    async def _follow(self) -> None:
        while True:
            state: ClusterState = await self.cluster.log.changed(self.replica.state.index)
            await self._travel()
            await self._thaw()
            self._learn(state)

    def _learn(self, state: ClusterState) -> None:
        if state.index > self.replica.state.index:
            self.replica.state = state
            self.replica.wake()

    async def _thaw(self) -> None:
        await asyncio.sleep(self.frozen_until_s - now_s())

    async def _travel(self) -> None:
        until_s = max(self.cut_until_s, self.cluster.leaderless_until_s, now_s())
        await asyncio.sleep(until_s - now_s() + self.cluster.delay_s())

    async def _propose(self, body: c.Body, *, actor: str = "") -> Proposed:
        async def commit() -> Proposed:
            await self._travel()
            return Proposed(self.cluster.log.do(body), 0)

        await self._thaw()
        proposed = await asyncio.shield(commit())  # it arrives even if the sender has given up
        state = self.cluster.log.state
        await self._travel()
        if self.cluster.is_lost():
            raise OutcomeUnknown("the leader has changed")
        self._learn(state)
        return proposed

    async def add(self, address: str, until_ms: int, *, announces: bool) -> None:
        await self._thaw()
        await super().add(address, until_ms, announces=announces)

    async def remove(self, address: str) -> bool:
        await self._thaw()
        return await super().remove(address)


class Cluster:
    def __init__(self, lan: FakeLan | None = None) -> None:
        self.lan = lan or FakeLan(worst_late_ms)
        self.log = Machine(*NAMES)
        self.leaderless_until_s = 0.0
        self.delay_s: Callable[[], float] = lambda: 0.01
        self.is_lost: Callable[[], bool] = bool
        self.agents = {name: Agent(self, name) for name in NAMES}

    def set_address(self, address: str) -> None:
        self.log.do(c.ChangeSettings(ingress=IngressSettings(address=address)))

    def set_status(self, name: str, status: NodeStatus) -> None:
        self.log.do(c.SetNodeStatus(self.log.term, NodeId(f"id-{name}"), status))

    async def settle(self, address: str = ADDRESS) -> Agent:
        """Set the address, and return the node that holds it a while later."""
        self.set_address(address)
        await asyncio.sleep(15)
        [holder] = self.lan.holders(address)
        assert self.lan.announced[address] == holder
        return self.agents[holder]

    async def watch(self, seconds: float) -> list[tuple[str, float]]:
        """Return each holder during that time, or "" for a gap, and when it began."""
        seen: list[tuple[str, float]] = []
        began_s = now_s()
        while now_s() - began_s < seconds:
            holder = " ".join(self.lan.holders(ADDRESS))
            if not seen or seen[-1][0] != holder:
                seen.append((holder, now_s() - began_s))
            await asyncio.sleep(TICK_S)
        return seen

    def problems(self) -> list[str]:
        found = map(describe, address_findings(self.log.state))
        return [f"{one.summary}: {one.detail}" for one in found]


def virtual(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    return functools.wraps(test)(lambda **arguments: run_virtual(test(**arguments)))


async def disturb(cluster: Cluster, agent: Agent, rng: random.Random) -> None:
    """Cause a random fault, and end it."""
    length_s = rng.choice([0.5, 3, 5, 7, 12, 70]) * rng.uniform(0.8, 1.2)
    match rng.choice(["kill", "stop", "restart", "restart", "freeze", "cut", "drain", "other"]):
        case "kill" | "stop" | "restart" as how:
            if how != "kill":
                await agent.stop(restarts=how == "restart")
            agent.task.cancel()
            await asyncio.sleep(length_s)
            agent.start()
            if rng.random() < 0.5:  # stop it while it takes over from its predecessor
                await asyncio.sleep(rng.uniform(0.3, 0.5))
                agent.frozen_until_s = now_s() + length_s
        case "freeze":
            agent.frozen_until_s = now_s() + length_s
        case "cut":
            agent.cut_until_s = now_s() + length_s
        case "drain":
            cluster.log.do(c.SetDrain(agent.id, 300_000))
            await asyncio.sleep(length_s)
            cluster.log.do(c.SetDrain(agent.id, None))
        case _ if rng.random() < 0.5:
            cluster.leaderless_until_s = now_s() + length_s
        case _:
            cluster.set_address(rng.choice(["", OTHER]))
            await asyncio.sleep(length_s / 10)
            cluster.set_address(ADDRESS)


async def overlaps_under_faults(seed: int) -> list[str]:
    """Break a cluster at random. Probes go unanswered, so only the lease keeps the hosts apart."""
    rng = random.Random(seed)
    cluster = Cluster(FakeLan(lambda s: rng.choice([0, worst_late_ms(s)]), is_deaf=True))
    await cluster.settle()
    cluster.delay_s = lambda: rng.choice([0.001, 0.01, 0.01, 0.02, 0.1, rng.uniform(0, 1.5)])
    cluster.is_lost = lambda: rng.random() < 0.05
    faults: dict[str, asyncio.Task[None]] = {}
    for _ in range(25):
        name = rng.choice([*NAMES, *cluster.lan.holders(ADDRESS) * 6])
        if name not in faults or faults[name].done():
            faults[name] = asyncio.create_task(disturb(cluster, cluster.agents[name], rng))
        await asyncio.sleep(rng.uniform(0, 10))
    await asyncio.gather(*faults.values())
    cluster.delay_s, cluster.is_lost = lambda: 0.01, bool
    await asyncio.sleep(80)
    holder = await cluster.settle()
    assert await cluster.watch(10) == [(holder.name, 0)]
    assert not any(agent.task.done() for agent in cluster.agents.values())
    return cluster.lan.overlaps


@pytest.mark.parametrize("seed", SEEDS)
def test_address_is_never_on_two_hosts_and_returns_after_random_faults(seed: int) -> None:
    assert run_virtual(overlaps_under_faults(seed)) == []


@pytest.mark.parametrize(
    ("owner", "name", "planted"),
    [
        (floating, "KERNEL_LATE_MS", 0),
        (floating, "wait_ms", lambda term_ms: term_ms and 7_000),
        (floating.Claimant, "_is_short", property(lambda _: True, lambda *_: None)),
        (FakeLanHost, "remove", lambda *_: asyncio.sleep(0, False)),
    ],
    ids=["punctual kernel", "restart ignored", "term shortened early", "released unremoved"],
)
def test_random_faults_find_a_planted_bug(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, planted: object
) -> None:
    monkeypatch.setattr(owner, name, planted, raising=False)
    assert any(run_virtual(overlaps_under_faults(seed)) for seed in SEEDS)


@pytest.mark.parametrize("election_s", [0, 1.2, 4])
@virtual
async def test_address_moves_within_seven_seconds_however_long_the_election_takes(
    election_s: float,
) -> None:
    cluster = Cluster()
    holder = await cluster.settle()
    holder.task.cancel()
    cluster.leaderless_until_s = now_s() + election_s
    _, (gap, _), (successor, at_s) = await cluster.watch(30)
    assert (gap, cluster.lan.announced[ADDRESS]) == ("", successor)
    assert at_s < 7


@virtual
async def test_holder_keeps_the_address_during_an_election() -> None:
    cluster = Cluster(FakeLan())
    holder = await cluster.settle()
    cluster.leaderless_until_s = now_s() + 2.4  # with one split vote
    assert await cluster.watch(20) == [(holder.name, 0)]


@virtual
async def test_address_moves_within_twenty_seconds_if_a_restarting_holder_never_returns() -> None:
    cluster = Cluster()
    holder = await cluster.settle()
    await holder.stop(restarts=True)
    assert (await cluster.watch(20))[-1][0] not in ("", holder.name)


@pytest.mark.parametrize("lack", ["no other host on the LAN", "no majority"])
@virtual
async def test_holder_that_cannot_be_replaced_keeps_the_address_in_a_long_restart(
    lack: str,
) -> None:
    cluster = Cluster(FakeLan())
    holder = await cluster.settle()
    others = [one for one in cluster.agents.values() if one is not holder]
    if lack == "no majority":
        cluster.set_status(others[0].name, NodeStatus.DOWN)
    else:
        others[0].hindrance = others[1].hindrance = Hindrance.OTHER_LAN
    await asyncio.sleep(5)
    await holder.stop(restarts=True)
    assert await cluster.watch(55) == [(holder.name, 0)]


@virtual
async def test_holder_keeps_the_address_if_its_facts_change_while_it_exits_to_restart() -> None:
    cluster = Cluster(FakeLan())
    holder = await cluster.settle()
    stopping = asyncio.create_task(holder.stop(restarts=True))
    await asyncio.sleep(2 * TICK_S + 0.001)
    holder._register()  # this ends the planned restart in the state
    await stopping
    assert await cluster.watch(10) == [(holder.name, 0)]


@virtual
async def test_holder_keeps_the_address_during_a_restart_and_is_then_replaced_quickly() -> None:
    cluster = Cluster(FakeLan())
    holder = await cluster.settle()
    watching = asyncio.create_task(cluster.watch(15))
    await holder.stop(restarts=True)
    await asyncio.sleep(12)
    holder.start()
    assert await watching == [(holder.name, 0)]
    holder.task.cancel()
    assert (await cluster.watch(7))[-1][0] not in ("", holder.name)


@pytest.mark.parametrize("how", ["drain", "stop"])
@virtual
async def test_drained_or_stopping_holder_hands_over_before_new_clients_give_up(how: str) -> None:
    cluster = Cluster()
    holder = await cluster.settle()
    watching = asyncio.create_task(cluster.watch(30))
    if how == "drain":
        cluster.log.do(c.SetDrain(holder.id, 300_000))
    else:
        await holder.stop(restarts=False)
    *_, (successor, at_s) = seen = await watching
    assert [name for name, _ in seen] == [holder.name, "", successor]
    assert successor != holder.name
    assert at_s < 1.5


@virtual
async def test_drained_holder_keeps_the_address_if_no_other_node_can_hold_it() -> None:
    cluster = Cluster()
    cluster.agents["n1"].hindrance = Hindrance.OTHER_LAN
    cluster.agents["n2"].hindrance = Hindrance.NOT_ROOT
    holder = await cluster.settle()
    cluster.log.do(c.SetDrain(holder.id, 300_000))
    assert await cluster.watch(30) == [("n3", 0)]
    assert cluster.problems() == [
        f"only n3 can hold the floating address {ADDRESS}: on n1, it is not a host address of any "
        "connected LAN; on n2, the agent is not running as root"
    ]
    cluster.set_status("n3", NodeStatus.DOWN)
    assert [one.is_outage for one in address_findings(cluster.log.state)] == [True]
    assert holder_of(cluster.log.state) is None


@pytest.mark.parametrize("fault", ["unplugged", "cannot add"])
@virtual
async def test_holder_whose_host_fails_it_leaves_the_address_to_another(fault: str) -> None:
    cluster = Cluster()
    holder = await cluster.settle()
    holder.hindrance = Hindrance.OTHER_LAN if fault == "unplugged" else None
    holder.is_broken = fault == "cannot add"
    successor, at_s = (await cluster.watch(90))[-1]
    assert successor not in ("", holder.name)
    assert at_s < 5


@pytest.mark.parametrize("comes_later", [False, True])
@virtual
async def test_address_of_another_machine_is_reported_and_taken_once_it_is_free(
    comes_later: bool,
) -> None:
    cluster = Cluster()
    if comes_later:
        await cluster.settle()
    cluster.lan.strangers.add(ADDRESS)
    cluster.set_address(ADDRESS)
    await asyncio.sleep(35 if comes_later else 0)
    assert await cluster.watch(10) == [("", 0)]
    assert cluster.problems() == [
        f"no node can hold the floating address {ADDRESS}: on n1, n2, n3, another machine "
        f"({STRANGER}) is already using it"
    ]
    cluster.lan.strangers.clear()
    await cluster.settle()
    assert {one.loop.report for one in cluster.agents.values()} == {AddressReport(ADDRESS)}


@virtual
async def test_changed_or_removed_address_goes_at_once_and_the_nodes_fall_idle() -> None:
    cluster = Cluster()
    await cluster.settle()
    cluster.set_address(OTHER)
    await asyncio.sleep(2)
    assert (cluster.lan.holders(ADDRESS), len(cluster.lan.holders(OTHER))) == ([], 1)
    cluster.set_address("")
    await asyncio.sleep(2)
    assert cluster.lan.holders(OTHER) == []
    assert {node.facts.floating for node in cluster.log.state.nodes.values()} == {None}
    before = cluster.log.state.index, [agent.calls for agent in cluster.agents.values()]
    await asyncio.sleep(600)
    assert (cluster.log.state.index, [agent.calls for agent in cluster.agents.values()]) == before


@virtual
async def test_renewals_leave_no_events_or_outcomes_and_survive_a_snapshot() -> None:
    cluster = Cluster()
    holder = await cluster.settle()
    before, events = cluster.log.state, len(cluster.log.published)
    await asyncio.sleep(60)
    state = cluster.log.state
    assert state.address_lease.serial - before.address_lease.serial <= 61
    assert (state.outcomes, len(cluster.log.published)) == (before.outcomes, events)
    assert holder_of(snapshot.load(snapshot.dump(state))) == state.nodes[holder.id]


@pytest.mark.parametrize(
    "command",
    [
        LeaseAddress(ADDRESS, NodeId("id-n2"), 4_500, 0),
        LeaseAddress(ADDRESS, NodeId("id-n1"), 4_500, 0),
        LeaseAddress(OTHER, NodeId("id-n1"), 4_500, 1),
        LeaseAddress(ADDRESS, NodeId("id-n2"), 0, 1),
        LeaseAddress(ADDRESS, NodeId("id-removed"), 4_500, 1),
    ],
    ids=["lost race", "repeated", "other address", "another's lease", "unknown node"],
)
def test_outdated_or_foreign_lease_command_is_rejected(command: LeaseAddress) -> None:
    log = Machine(*NAMES)
    log.do(c.ChangeSettings(ingress=IngressSettings(address=ADDRESS)))
    log.do(LeaseAddress(ADDRESS, NodeId("id-n1"), 4_500, 0))
    assert isinstance(log.do(command), Rejected)
    assert (log.state.address_lease.holder, log.state.address_lease.serial) == ("id-n1", 1)


@pytest.mark.parametrize(
    ("holder", "others", "gives_way"),
    [
        ({}, {}, False),
        ({"status": NodeStatus.SUSPECT}, {}, False),
        ({"eligible": False}, {}, False),
        ({"tasks": False}, {}, False),  # the network between tasks leads to another proxy
        ({"tasks": False, "number": 0}, {}, True),
        ({"facts": mesh_facts("n1", mesh=Mesh(ports_taken=(443 * 2,)))}, {}, True),
        ({"drain_deadline_ms": 1}, {}, True),
        ({"drain_deadline_ms": 1}, {"drain_deadline_ms": 1}, False),
        ({"drain_deadline_ms": 1}, {"status": NodeStatus.SUSPECT}, False),
    ],
)
def test_holder_gives_way_only_to_a_node_that_serves_sites_better(
    holder: dict[str, Any], others: dict[str, Any], gives_way: bool
) -> None:
    n1, n2 = NodeId("id-n1"), NodeId("id-n2")
    log = SiteCluster(mesh_facts("n1"), mesh_facts("n2", floating=AddressReport(ADDRESS)))
    log.do(c.ChangeSettings(ingress=IngressSettings(address=ADDRESS)))
    log.do(LeaseAddress(ADDRESS, n1, 4_500, 0))
    changes = dict(holder)
    for task in () if changes.pop("tasks", True) else log.state.tasks_of_node(n1):
        log.report(task, "running", health=Health.UNHEALTHY)
    nodes = log.state.nodes
    nodes = nodes.set(n1, replace(nodes[n1], **changes)).set(n2, replace(nodes[n2], **others))
    step = floating.Claimant(n1).next_step(replace(log.state, nodes=nodes), 0)
    assert isinstance(step, floating.Release) == gives_way


def test_containers_are_kept_from_the_agents_ports_at_the_floating_address() -> None:
    log = Machine(facts("n1", floating=AddressReport(ADDRESS)), "n2")
    found = {one.port for one in agent_ports(log.state, NodeId("id-n2")) if one.address == ADDRESS}
    assert found == {7701, 7702}
