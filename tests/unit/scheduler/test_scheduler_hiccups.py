"""Tests that a silent agent or a restart of Docker costs no task, no standby and no message."""

import asyncio
import socket
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from cube.api.attention import findings
from cube.api.slots import SlotsOfJobs
from cube.cluster.adapters.tcp_probes import send_probe
from cube.cluster.task_probes import TaskProbes
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId, TaskId
from cube.model.job import DriverName, PortSpec
from cube.model.launch import DriverInfo
from cube.model.lifecycle import INTERRUPTED, GossipStatus, NodeStatus
from cube.model.network.addressing import gateway, task_address
from cube.model.reasons import NodeReason
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.standbys import MISSED_ROUNDS_MAX
from cube.model.storage.streams import RecordStream, StreamStep
from cube.scheduler.signs_of_life import SSL_REQUEST, Probe, SignOfLife, next_sign, probes_of
from cube.scheduler.standbys import next_change
from tests.fakes.network import MESH, in_mesh, networked
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import facts, group, job
from tests.support.failovers import MANUAL, StandbyCluster, database
from tests.support.virtual_time import VirtualClock
from tests.support.volumes.move_loops import virtual
from tests.support.volumes.streams import Streaming

A, B = NodeId("id-a"), NodeId("id-b")
HOUR_MS = 3_600_000
SERVICE = Probe(A, TaskId("web"), "127.0.0.1", 9)
BATCH = SERVICE._replace(may_end=True)
DATABASE = SERVICE._replace(question=SSL_REQUEST)


def probes_to_a(state: ClusterState) -> list[Probe]:
    return probes_of(state, state.nodes[B], state.nodes[A])


def test_container_is_probed_at_its_own_address_once_it_runs() -> None:
    cluster = networked("a", "b")
    assert probes_to_a(cluster.state) == []
    task = cluster.report(cluster.state.tasks_of_node(A)[0], "running")
    address = task_address(cluster.state.settings.network.range, 1, task.number)
    assert probes_to_a(cluster.state) == [Probe(A, task.id, address, 9, may_refuse=True)]


def test_node_without_tasks_is_probed_at_its_gateway() -> None:
    cluster = networked("b")
    cluster.do(c.RegisterNode(in_mesh("a")))
    [probe] = probes_to_a(cluster.state)
    assert probe.address == gateway(cluster.state.settings.network.range, 2)


@pytest.mark.parametrize(
    "change",
    [
        c.RegisterNode(replace(in_mesh("b"), mesh=replace(MESH, public_key=""))),
        c.RegisterNode(facts("b")),
    ],
)
def test_container_is_not_probed_without_a_tunnel_that_leads_to_it(change: c.Body) -> None:
    cluster = networked("a", "b")
    cluster.report(cluster.state.tasks_of_node(A)[0], "running")
    cluster.do(change)
    assert probes_to_a(cluster.state) == []


def test_task_outside_the_network_must_accept_a_connection_to_its_port() -> None:
    cluster = Cluster("a", "b")
    cluster.running(job("web", {"g": group(ports={"http": PortSpec(host=80)})}), "a")
    assert probes_to_a(cluster.state) == [Probe(A, cluster.live("web")[0].id, "host-a", 80)]


@pytest.mark.parametrize("is_in_sync", [True, False])
def test_database_must_reply_itself_only_if_it_could_fail_over(is_in_sync: bool) -> None:
    cluster = Streaming()
    if not is_in_sync:
        cluster.release()
    state, task, mesh = cluster.state, cluster.live("db")[0], networked("a", "b").state
    tasks = state.tasks.set(task.id, replace(task, number=2))
    [probe] = probes_to_a(replace(state, nodes=mesh.nodes, settings=mesh.settings, tasks=tasks))
    assert (probe.port, probe.may_refuse) == ((5432, False) if is_in_sync else (9, True))
    assert bool(probe.question) is is_in_sync


@pytest.mark.parametrize(
    ("answered", "silent", "expected"),
    [
        ([SERVICE, DATABASE], [], SignOfLife(2, is_complete=True)),
        ([SERVICE], [BATCH], SignOfLife(2, is_complete=True)),
        ([DATABASE], [SERVICE], SignOfLife(2, is_complete=False)),
        ([SERVICE], [DATABASE], SignOfLife(1, is_complete=False)),
        ([], [BATCH], SignOfLife(1, is_complete=False)),
        ([], [], SignOfLife(1, is_complete=False)),
    ],
)
def test_one_answer_is_a_sign_of_life_unless_a_database_is_silent(
    answered: list[Probe], silent: list[Probe], expected: SignOfLife
) -> None:
    results = [(probe, probe in answered) for probe in answered + silent]
    assert next_sign(SignOfLife(1, is_complete=True), results, 2) == expected


@pytest.mark.parametrize(
    ("server", "probe", "is_answered"),
    [
        ("closed", SERVICE, False),
        ("closed", SERVICE._replace(may_refuse=True), True),
        ("hung", SERVICE, True),
        ("hung", DATABASE, False),
        ("replies", DATABASE, True),
    ],
)
async def test_probe_tells_a_kernels_answer_from_a_programs(
    server: str, probe: Probe, is_answered: bool
) -> None:
    async def reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # The SSLRequest message, from "Message Formats" in PostgreSQL's manual.
        if await reader.readexactly(8) == bytes.fromhex("00000008 04d2162f"):
            writer.write(b"N")
        writer.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        probe = probe._replace(port=listener.getsockname()[1])
        if server == "closed":
            listener.close()
        if server == "replies":
            async with await asyncio.start_server(reply, sock=listener):
                assert await send_probe(probe, 30) is is_answered
        else:
            assert await send_probe(probe, 30 if is_answered else 0.1) is is_answered


@virtual
async def test_node_that_gossip_suspects_gets_traffic_only_while_its_tasks_answer() -> None:
    cluster, gossip, sent = networked("a", "b"), {A: GossipStatus.ALIVE}, []
    cluster.report(cluster.state.tasks_of_node(A)[0], "running")
    is_running = True

    async def send(probe: Probe, _timeout_s: float) -> bool:
        sent.append(probe)
        return is_running

    probes = TaskProbes(
        node_id=B,
        state=lambda: cluster.state,
        gossip_states=lambda: gossip,
        is_leader=lambda: False,
        clock=VirtualClock(),
        send=send,
    )
    running = asyncio.create_task(probes.run())
    await asyncio.sleep(2)
    assert sent == []
    gossip[A] = GossipStatus.DEAD
    await asyncio.sleep(2)
    assert probes.serving_states() == {A: GossipStatus.ALIVE}
    is_running = False
    await asyncio.sleep(2)
    assert probes.serving_states() == {A: GossipStatus.DEAD}
    running.cancel()


@pytest.mark.parametrize(
    ("reason", "after_ms", "expected"),
    [(NodeReason.ANSWERING, 60_000, []), ("", 1_000, []), ("", 3_000, ["node_silent"])],
)
def test_silent_node_is_a_problem_only_if_its_tasks_do_not_answer(
    reason: str, after_ms: int, expected: list[str]
) -> None:
    cluster = Streaming()
    cluster.do(c.SetNodeStatus(cluster.term, A, NodeStatus.SUSPECT, reason))
    found = findings(cluster.state, cluster.now_ms + after_ms, {}, SlotsOfJobs(), lambda *_: [])
    assert [finding.code for finding in found if not finding.is_expected] == expected


def set_engine(cluster: Cluster, name: str, *, is_up: bool) -> None:
    known = cluster.state.nodes[cluster.node(name)].facts
    drivers = {**known.drivers, DriverName.DOCKER: DriverInfo(DriverName.DOCKER, is_up)}
    cluster.do(c.RegisterNode(replace(known, drivers=drivers)))


def fail_repeatedly(cluster: StandbyCluster) -> None:
    id_, failure = cluster.standby.id, VolumeFailure(FailureCode.ENGINE)
    for _ in range(MISSED_ROUNDS_MAX):
        if cluster.standby.stream is None:
            cluster.round(failure.code)
        else:
            cluster.do(RecordStream(id=id_, step=StreamStep.WORKING, failure=failure))


def replacement(cluster: Cluster) -> object:
    return next_change(cluster.state, A, cluster.now_ms, "seed")


def rounds() -> StandbyCluster:
    return StandbyCluster(database(failover=MANUAL))


def catching_up() -> StandbyCluster:
    cluster = Streaming()
    cluster.release()
    return cluster


def target_pauses(cluster: StandbyCluster) -> None:
    cluster.down("b", NodeStatus.SUSPECT)


def engine_of_target_stops(cluster: StandbyCluster) -> None:
    set_engine(cluster, "b", is_up=False)


def engine_of_home_has_restarted(cluster: StandbyCluster) -> None:
    task = cluster.live("db")[0]
    cluster.report(task, "pending", task.attempt + 1, reason=INTERRUPTED)
    cluster.report(task, "running")


@pytest.mark.parametrize("make", [rounds, catching_up])
@pytest.mark.parametrize(
    "hiccup", [target_pauses, engine_of_target_stops, engine_of_home_has_restarted]
)
def test_standby_with_an_old_copy_outlasts_a_hiccup_but_not_a_lasting_fault(
    make: Callable[[], StandbyCluster], hiccup: Callable[[StandbyCluster], None]
) -> None:
    cluster = make()
    cluster.now_ms += HOUR_MS
    hiccup(cluster)
    fail_repeatedly(cluster)
    cluster.now_ms += 60_000
    assert replacement(cluster) is None
    cluster.now_ms += HOUR_MS
    assert replacement(cluster) is not None


def test_standby_that_has_long_been_in_sync_stays_when_both_ends_have_lost_their_engine() -> None:
    cluster = Streaming()
    cluster.now_ms += HOUR_MS
    failure = VolumeFailure(FailureCode.ENGINE)
    cluster.do(RecordStream(id=cluster.standby.id, step=StreamStep.REFUSED, failure=failure))
    fail_repeatedly(cluster)
    assert replacement(cluster) is None
