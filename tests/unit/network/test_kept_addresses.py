"""Tests that a name resolves to its task's own address, which keeps leading to the service."""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.job import EndpointMode, MountSpec, MountType
from cube.model.lifecycle import NodeStatus
from cube.model.task import Task
from cube.network.adapters.linux.host import Flow
from cube.network.adapters.linux.names import Names as HostNames
from cube.network.adapters.linux.sets import filled
from cube.network.adapters.linux.udp_flows import misdirected
from cube.network.core.names import NameTable
from cube.network.core.plan import Planner
from cube.network.core.service_address import scaling_warnings
from cube.statemachine import snapshot
from tests.fakes.mesh_cluster import ON, MeshCluster, address, container, mesh_facts
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import job
from tests.support.network.names import HOST, Names

DATA = (MountSpec(type=MountType.VOLUME, source="data", target="/data"),)


class Shop(Names):
    """A cluster in which `shop.web`, on n1, is a client of `shop.app`."""

    def __init__(self, **app: Any) -> None:
        self.cluster = MeshCluster("n1", "n2", "n3")
        self.spec = job("shop", {"web": container(), "app": container(**app)})
        self.cluster.submit(self.spec)
        self.web = address(self.cluster.run("shop", "web", "n1")[0], 1)
        self._planner = Planner(NodeId("id-n1"))

    def start(self, node: str, slot: int = 0, state: str = "running") -> tuple[Task, str]:
        [task] = self.cluster.assign("shop", "app", [slot], node)
        return self.cluster.report(task, state), address(task, int(node[1]))

    def end(self, task: Task) -> None:
        self.cluster.do(c.StopTask(task.id))
        self.cluster.report(task, "completed", released=True)

    def resolve(self, name: str = "app", client: str = "") -> list[str] | str:
        self.table = NameTable(self.cluster.plan("n1"))
        return self.ask(client or self.web, name)

    def reached(self, cached: str) -> str:
        """Return where a connection to the address leads, or "" if it is refused."""
        assert self._planner.plan(self.cluster.state) == self.cluster.plan("n1")
        return dict(self.cluster.service("n1", "shop", "app").forwards).get(cached, cached)


@pytest.mark.parametrize(
    ("mode", "count", "is_own"),
    [
        ("auto", 1, True),
        ("auto", 3, False),
        ("vip", 1, False),
        ("dnsrr", 1, True),
        ("dnsrr", 3, True),
    ],
)
def test_name_resolves_according_to_mode_and_count(mode: str, count: int, is_own: bool) -> None:
    shop = Shop(count=count, endpoint_mode=EndpointMode(mode), aliases=("api",))
    virtual = [shop.vip("shop", "app")]
    assert shop.resolve() == virtual
    own = sorted(shop.start("n2", slot)[1] for slot in range(count))
    for name in ("app", "api", "app.shop"):
        assert shop.resolve(name) == (own if is_own else virtual)
    assert shop.resolve("app.shop.cube", HOST) == virtual
    assert shop.cluster.state.kept_addresses


def test_first_address_leads_to_each_successor_through_many_replacements() -> None:
    shop = Shop()
    task, cached = shop.start("n2")
    used = {cached}
    for turn in range(30):
        shop.cluster.do(c.StopTask(task.id))
        successor, own = shop.start(f"n{turn // 4 % 3 + 1}")
        assert (shop.reached(cached), shop.resolve()) == (own, [own])
        shop.end(task)
        assert shop.reached(cached) == own
        task = successor
        used.add(own)
    assert len(used) == 6  # two on each node
    assert snapshot.load(snapshot.dump(shop.cluster.state)) == shop.cluster.state


def test_address_without_a_task_resolves_and_is_refused_until_it_is_reused() -> None:
    shop = Shop(mounts=DATA)
    task, cached = shop.start("n2")
    shop.end(task)
    assert (shop.resolve(), shop.reached(cached)) == ([cached], "")
    assert shop.start("n2")[1] == shop.reached(cached) == cached


def test_task_with_data_keeps_its_address_if_it_is_updated_while_its_node_is_down() -> None:
    cluster = Cluster(mesh_facts("n1"))
    cluster.do(c.ChangeSettings(network=ON))
    cluster.submit(job("shop", {"g": container(mounts=DATA)}))
    cluster.roll()
    old = cluster.live("shop")[0]
    cluster.down("n1")
    cluster.submit(job("shop", {"g": container(mounts=DATA, image="newer")}))
    cluster.plan()
    cluster.down("n1", NodeStatus.READY)
    cluster.plan()
    cluster.report(old, "failed", released=True)
    cluster.roll()
    new = cluster.live("shop")[0]
    assert (new.version, new.number) == (2, old.number) != (2, 0)


def test_address_outlives_its_node_and_is_not_given_to_the_nodes_successor() -> None:
    shop = Shop()
    _, cached = shop.start("n3")
    shop.cluster.do(c.SetNodeStatus(1, NodeId("id-n3"), NodeStatus.DOWN))
    _, own = shop.start("n2")
    assert shop.reached(cached) == own
    shop.cluster.do(c.RemoveNode(NodeId("id-n3")))
    shop.cluster.do(c.RegisterNode(mesh_facts("new")))  # it gets the subnet of n3
    shop.cluster.submit(job("other", {"g": container(count=240)}))
    others = shop.cluster.assign("other", "g", range(240), "new")
    assert cached not in {address(task, 3) for task in others}
    assert shop.reached(cached) == own


def test_job_that_is_removed_and_run_again_keeps_its_address() -> None:
    shop = Shop()
    task, cached = shop.start("n2")
    shop.cluster.do(c.DeleteJob("shop"))
    shop.end(task)
    shop.cluster.submit(shop.spec)
    assert shop.start("n3")[1] == shop.reached(cached)


def test_full_node_takes_back_the_addresses_of_removed_jobs_first() -> None:
    shop = Shop()
    task, cached = shop.start("n2")
    shop.end(task)
    for number in range(300):
        shop.cluster.submit(job(f"j{number}", {"g": container()}))
        [other] = shop.cluster.run(f"j{number}", "g", "n2")
        assert other.number not in (0, task.number)
        shop.cluster.do(c.DeleteJob(f"j{number}"))
        shop.end(other)
    assert shop.start("n2")[1] == cached


def test_kept_addresses_never_leave_a_task_without_an_address() -> None:
    shop = Shop()
    shop.end(shop.start("n2")[0])
    shop.cluster.submit(job("other", {"g": container(count=253)}))
    assert all(task.number for task in shop.cluster.assign("other", "g", range(253), "n2"))


@pytest.mark.parametrize("mounts", [(), DATA])
def test_address_leads_to_another_slot_only_if_the_slots_have_no_data(
    mounts: tuple[MountSpec, ...],
) -> None:
    shop = Shop(mounts=mounts)
    task, cached = shop.start("n2")
    shop.cluster.do(c.ScaleJob("shop", {"app": 2}))
    _, other = shop.start("n3", 1)
    assert (shop.resolve(), shop.reached(cached)) == ([shop.vip("shop", "app")], cached)
    shop.end(task)
    assert shop.reached(cached) == ("" if mounts else other)


@pytest.mark.parametrize("former_mounts", [(), DATA])
def test_former_address_is_spread_over_all_replicas_once_its_task_is_replaced(
    former_mounts: tuple[MountSpec, ...],
) -> None:
    shop = Shop(mounts=former_mounts)
    task, cached = shop.start("n2")
    scaled = job("shop", {"web": container(), "app": container(count=2)})
    assert scaling_warnings(shop.cluster.state, shop.spec) == []
    assert "resolve app only once" in scaling_warnings(shop.cluster.state, scaled)[0]
    shop.cluster.submit(scaled)
    assert scaling_warnings(shop.cluster.state, scaled) == []
    shop.end(task)
    own = {shop.start("n2", slot)[1] for slot in (0, 1)}
    sets = filled(shop.cluster.plan("n1"), HostNames("cube", 1), 7703, "10.0.0.1", {})
    spread = [
        one.split() for each in sets if each.name.startswith("forwards_") for one in each.elements
    ]
    assert {(one[0], one[-1]) for one in spread} == {(cached, one) for one in own}


def test_group_scaled_down_to_one_resolves_to_the_remaining_task() -> None:
    shop = Shop(count=2)
    (task, own), (extra, _) = shop.start("n2"), shop.start("n3", 1)
    shop.cluster.do(c.ScaleJob("shop", {"app": 1}))
    shop.cluster.do(c.ApplyPlan(shop.cluster.term, "seed", updates=((task.id, 2),)))
    shop.end(extra)
    assert shop.resolve() == [own]


def test_peers_reach_a_starting_task_while_other_clients_are_forwarded() -> None:
    shop = Shop(count=2, endpoint_mode=EndpointMode.DNSRR)
    (_, peer), (_, new) = shop.start("n1"), shop.start("n2", 1, "starting")
    sets = filled(shop.cluster.plan("n1"), HostNames("cube", 1), 7703, "10.0.0.1", {})
    elements = {one.name: one.elements for one in sets}
    assert (elements["forwards"], elements["direct"]) == ([f"{new} : {peer}"], [f"{peer} . {new}"])


@pytest.mark.parametrize(
    ("ends", "now", "is_deleted"),
    [
        (("client", "old", "old"), {"old": ("new", True)}, True),
        (("client", "old", "new"), {"old": ("new", True)}, False),
        (("client", "old", "new"), {}, True),  # a task has the address again
        (("client", "old", "old"), {}, False),
        (("old", "client", "client"), {"old": ("new", True)}, False),  # the task still drains
        (("old", "client", "client"), {"old": ("new", False)}, True),
        (("client", "other", "other"), {"old": ("new", False)}, False),
    ],
)
def test_udp_flow_is_deleted_if_it_bypasses_the_forwarding(
    ends: tuple[str, str, str], now: dict[str, tuple[str, bool]], is_deleted: bool
) -> None:
    flow = Flow(ends[0], ends[1], 8125, 8125, ends[2])
    assert bool(misdirected({flow}, {"old"}, now)) is is_deleted
