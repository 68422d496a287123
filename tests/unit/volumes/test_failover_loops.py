"""Virtual-time tests for the loops that assign standbys, fail over, and delete discarded copies."""

import asyncio
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import msgspec
import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.ids import JobId, NodeId
from cube.model.job import DockerOptions, JobSpec, MountSpec, MountType, VolumeOptions
from cube.model.lifecycle import GossipStatus
from cube.model.security.apps import App
from cube.model.storage.operations import FailureCode, OperationStep
from cube.model.storage.requests import StartFailover
from cube.model.storage.standbys import AssignStandby, RecordStandbyRound, StandbyCopy
from cube.model.task import Task
from cube.ports.volumes import VolumeDisk
from cube.scheduler.failovers import Blocker, failover_outlook
from cube.volumes.adapters.toolbox import Toolbox
from cube.volumes.adapters.toolbox_disk import EngineVolumeDisk
from cube.volumes.core.owners import access_failure
from cube.volumes.failovers import FailoverRunner
from cube.volumes.node_loops import VolumeLoops
from tests.fakes.cluster import FakeCluster
from tests.fakes.log_node import Leader
from tests.support.builders import facts
from tests.support.failovers import PROTECTED, StandbyCluster, database
from tests.support.scheduler.leader_loop import run_with_leader
from tests.support.volume_operations import complete, node_context, start
from tests.support.volumes.move_loops import virtual
from tests.support.waiting import until

GOOD, LOG = "data.cube-standbyb-a", "data.cube-standbyb-a-log"
A_WHILE_S = 30.0


class Agent:
    """The volume loops of one node. It also acts as the node's disk and pulls its images."""

    def __init__(self, cluster: StandbyCluster, name: str = "b") -> None:
        self.volumes = {GOOD, LOG}
        self.pulled: list[str] = []
        self.has_registry = True
        self.busy_removals = 0
        disk = cast("VolumeDisk", self)
        loops = VolumeLoops(
            node_context(
                cluster.node(name),
                cluster,
                FakeCluster(cluster, name).propose,
                lambda: str(cluster.state.index),
            ),
            disk=lambda: disk,
            runners={
                StartFailover: FailoverRunner(
                    disk=lambda: disk, pull_image=self.pull, settle=AsyncMock()
                )
            },
            is_serving=lambda _: False,
        )
        self._tasks = [asyncio.create_task(run()) for run in loops.by_name.values()]

    async def pull(self, state: ClusterState, task: Task) -> None:
        if not self.has_registry:
            raise DriverFailed("image_pull", "no route", transient=True)
        self.pulled.append(task.name)

    async def names(self) -> list[str]:
        return sorted(self.volumes)

    async def create(self, name: str, app: str = "") -> None:
        self.volumes.add(name)

    async def remove(self, name: str, app: str = "") -> None:
        self.busy_removals -= 1
        if self.busy_removals >= 0:
            raise VolumeFailed(FailureCode.ENGINE, "in use")
        self.volumes.discard(name)


def failing_over() -> StandbyCluster:
    cluster = StandbyCluster()
    cluster.down("a")
    start(cluster, "failover", "a", "b")
    return cluster


@virtual
async def test_home_assigns_a_standby_without_any_further_change_of_the_state() -> None:
    cluster = StandbyCluster(target="")
    Agent(cluster, "a")
    await asyncio.sleep(A_WHILE_S)
    assert [one.target for one in cluster.state.storage.standbys] == [cluster.node("b")]


@virtual
async def test_restarted_target_continues_the_failover_and_deletes_only_the_log() -> None:
    cluster = failing_over()
    agent = Agent(cluster)
    agent.busy_removals = 2
    await asyncio.sleep(A_WHILE_S)
    assert (cluster.result, agent.pulled) == ("copying", ["db.g.0"])
    cluster.fence()
    await asyncio.sleep(120)
    assert (cluster.result, agent.volumes, cluster.discarded()) == ("done", {GOOD}, set())


def grown(name: str, options: VolumeOptions = PROTECTED) -> StandbyCluster:
    """Return a cluster whose job has added a volume since the last round."""
    cluster = StandbyCluster()
    cluster.now_ms += 1
    options_by_name = {"data": PROTECTED, name: options}
    cluster.submit(msgspec.structs.replace(database("data", name), volumes=options_by_name))
    cluster.roll()
    return cluster


@pytest.mark.parametrize("is_assigned", [False, True])
@pytest.mark.parametrize("name", ["cache", "logs"])  # a set is often looked up by its first name
@virtual
async def test_volume_that_is_newer_than_the_copy_starts_empty(
    name: str, is_assigned: bool
) -> None:
    cluster = grown(name)
    if is_assigned:
        cluster.assign_standby("b", id_="second")
    cluster.down("a")
    assert failover_outlook(cluster.state, cluster.volume_set(), cluster.now_ms).blocker is None
    start(cluster, "failover", "a", "b", cluster.volume_set().names)
    agent = Agent(cluster)
    cluster.fence()
    await asyncio.sleep(120)
    added = cluster.state.storage.data_of(cluster.node("b"), name).engine_name
    assert (cluster.result, agent.volumes) == ("done", {GOOD, added})
    assert {copy.name for copy in cluster.state.storage.set_aside} == {"data", name}


@pytest.mark.parametrize("origin", ["external", "restored"])
def test_added_volume_with_older_data_never_starts_empty(origin: str) -> None:
    cluster = grown("logs", msgspec.structs.replace(PROTECTED, external=origin == "external"))
    if origin == "restored":
        complete(cluster, "restore", "a", "a", ("logs",))
    cluster.down("a")
    outlook = failover_outlook(cluster.state, cluster.volume_set(), cluster.now_ms)
    assert outlook.blocker is Blocker.NO_COPY


@pytest.mark.parametrize(
    ("fault", "code"), [("missing", "no_data"), ("deleted later", "no_data"), ("image", "image")]
)
@virtual
async def test_target_gives_up_no_writes_unless_the_tasks_can_start(fault: str, code: str) -> None:
    cluster = failing_over()
    agent = Agent(cluster)
    agent.has_registry = fault != "image"
    if fault == "missing":
        agent.volumes.remove(GOOD)
    await asyncio.sleep(A_WHILE_S)
    if fault == "deleted later":
        agent.volumes.remove(GOOD)
    cluster.fence()
    await asyncio.sleep(A_WHILE_S)
    assert (cluster.result, cluster.state.storage.failovers) == (code, ())
    assert (cluster.standby.copy is None) == (code == "no_data")


@pytest.mark.parametrize(
    ("noticed_by", "source"), [("target", "cache"), ("target", "/srv"), ("fence", "/srv")]
)
@virtual
async def test_set_that_grows_during_a_failover_keeps_its_good_copy(
    noticed_by: str, source: str
) -> None:
    def spec(network_mode: str) -> JobSpec:
        kind = MountType.BIND if source.startswith("/") else MountType.VOLUME
        db = database()
        other = msgspec.structs.replace(
            db.groups["g"],
            mounts=(MountSpec(kind, "/other", source, create=kind is MountType.BIND),),
            docker=DockerOptions(network_mode=network_mode),
        )
        return msgspec.structs.replace(db, groups={**db.groups, "other": other})

    cluster = StandbyCluster(spec(""))
    good = cluster.standby.copy
    cluster.down("a")
    start(cluster, "failover", "a", "b")
    cluster.submit(spec("group:g"))
    assert set(cluster.volume_set().names) == {"data", source}
    if noticed_by == "fence":
        cluster.fence()
    else:
        Agent(cluster)
        await asyncio.sleep(A_WHILE_S)
    assert (cluster.result, cluster.standby.copy) == ("job_changed", good)


@virtual
async def test_other_volumes_cannot_crowd_a_standbys_copy_out_of_the_list() -> None:
    names = [GOOD, *(f"aa{number}" for number in range(20_000))]

    async def call(_request: object) -> object:
        return {"Volumes": [{"Name": name} for name in names]}

    toolbox = cast("Toolbox", SimpleNamespace(cluster_id="c", call=call))
    assert GOOD in await EngineVolumeDisk(toolbox).names()


@pytest.mark.parametrize(("label", "code"), [("shop", None), ("blog", FailureCode.NOT_ASSIGNED)])
def test_standby_copy_must_belong_to_the_volumes_application(
    label: str, code: FailureCode | None
) -> None:
    shop = App(("job=db", "volume=data"), claimed=("volume=data",))
    state = msgspec.structs.replace(StandbyCluster().state, apps={"shop": shop})
    failure = access_failure(
        state,
        NodeId("id-b"),
        LOG,
        cluster_label=state.cluster_id,
        app_label=label,
        allows_foreign=False,
    )
    assert (failure and failure.code) == code


def test_leader_fences_a_failover_when_the_home_has_been_silent_for_its_lease() -> None:
    async def test(leader: Leader) -> None:
        home, feed = NodeId("id-home"), leader.feed
        await leader.do(c.InitCluster(feed.state.cluster_id, "test", level=facts("n1").level))
        await leader.do(c.RegisterNode(facts("home")))
        await leader.do(c.RegisterNode(facts("n1")))
        await leader.do(c.SetEligibility(leader.id, False))
        leader.gossip[home] = GossipStatus.ALIVE
        leader.loop.heartbeat(home)
        await leader.do(c.SubmitJob(database(), JobId("j")))
        await until(lambda: bool(feed.state.tasks))
        await leader.do(c.SetEligibility(leader.id, True))
        await leader.do(c.RegisterNode(facts("third")))
        leader.gossip[NodeId("id-third")] = GossipStatus.ALIVE
        await leader.do(AssignStandby(id="standby", source=home, target=leader.id, names=("data",)))
        copy = StandbyCopy(node_id=leader.id, copy_id="standby-a", at_ms=feed.state.now_ms)
        await leader.do(RecordStandbyRound(id="standby", round=1, copy=copy))
        del leader.gossip[home]
        await asyncio.sleep(20)
        assert await leader.loop.lease(home) is not None  # a node that is down can still get one
        await asyncio.sleep(36.5)
        assert not feed.state.storage.operations
        await asyncio.sleep(2)
        (operation,) = feed.state.storage.operations
        assert isinstance(operation.request, StartFailover)
        assert (operation.request.is_automatic, operation.step) == (True, OperationStep.HOLDING)

    run_with_leader(test)
