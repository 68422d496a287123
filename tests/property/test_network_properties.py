"""Property tests that the task network routes packets correctly after any sequence of changes."""

from collections.abc import Callable
from typing import Any

import dns.exception
import dns.message
import dns.name
from dns.rdatatype import RdataType
from hypothesis import given, settings
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import PortSpec, Protocol
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState
from cube.model.network.addressing import Mesh
from cube.model.task import Task
from cube.network.core.names import Forward, NameTable, answer, failed
from cube.network.core.plan import Planner, plan
from cube.network.core.values import Endpoint, NodeNetwork, slots
from cube.statemachine.snapshot import dump, load
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import group, job
from tests.support.examples import examples

PORT, PUBLISHED, UNNAMED = 80, 8080, 99
SQL = PortSpec(target=PORT)
# m3 runs on the same host as n3; node x is not part of the task network
NODES = ("n1", "n2", "n3", "m3", "x")
JOBS = ("a", "b")
GROUPS = {
    "c": [container(ports={"p": SQL}), container(), container(networks=("a", "other"))],
    "d": [container(), container(networks=("other",)), container(aliases=("c", "alias"))],
    "p": [group(ports={"p": SQL}), container(ports={"p": PortSpec(target=PORT + 1)})],
}


# -- Cluster histories -----------------------------------------------------------------------------

Step = tuple[int, int, int, int]
STEPS = st.lists(st.tuples(*[st.integers(0, 11)] * 4), min_size=5, max_size=40)


def fresh() -> MeshCluster:
    others: dict[str, dict[str, Any]] = {"m3": {"advertise": "host-n3"}, "x": {"mesh": Mesh()}}
    return MeshCluster(*[mesh_facts(name, **others.get(name, {})) for name in NODES])


def apply_step(cluster: MeshCluster, step: Step) -> None:
    """Apply one random change to the cluster.

    Half of the changes place a task or report that a task is running.
    """
    what, which, how, more = step
    name, node = JOBS[which % 2], f"id-{NODES[more % len(NODES)]}"
    found = cluster.state.job_named(name)
    tasks = sorted(cluster.state.tasks.values(), key=lambda task: task.id)
    if found is None or what == 0:
        groups = {key: some[how % len(some)] for key, some in GROUPS.items()}
        if more % 3 == 0 and name == "a":
            groups["c"] = container(ports={"p": PortSpec(target=PORT, publish=PUBLISHED)})
        cluster.do(c.SubmitJob(job(name, groups), JobId(f"{name}-{cluster.state.index}")))
    elif what <= 4:
        key = sorted(found.spec.groups)[how % 3]
        ports = tuple([20000 + cluster.state.index for _ in found.spec.groups[key].ports])
        cluster.place(name, key, (which // 2, node.removeprefix("id-"), ports))
    elif what == 5:
        body: c.Body = (c.StopJob(name), c.StartJob(name), c.DeleteJob(name))[how % 3]
        cluster.do(body)
    elif what == 6:
        statuses = (NodeStatus.DOWN, NodeStatus.SUSPECT, NodeStatus.READY, NodeStatus.READY)
        cluster.do(c.SetNodeStatus(1, NodeId(node), statuses[how % 4]))
    elif tasks:
        task = tasks[which * 7 % len(tasks)]
        if what == 7 and how > 6:
            cluster.do(c.StopTask(task.id))
        elif what == 8 and how > 6:
            cluster.report(task.id, "completed", released=more % 2 == 0)
        else:
            for one in tasks if what == 9 else [task]:
                health = Health.UNHEALTHY if how == 0 else Health.NONE
                cluster.report(one.id, "running", health=health)


# -- A reference model of packet routing -----------------------------------------------------------


class Packets:
    """A model of hosts that route packets exactly as their network plans specify.

    The model is independent of how the plans are computed.
    """

    def __init__(self, cluster: MeshCluster, suspects: frozenset[NodeId] = frozenset()) -> None:
        state = self.state = cluster.state
        found = {node.id: plan(state, node.id, suspects) for node in state.nodes.values()}
        self.plans = {id_: one for id_, one in found.items() if one is not None}
        self.suspects = suspects

    def address(self, task: Task) -> str:
        """Return the task's IP address.

        In a node's /24, `.1` is the gateway and `.2` to `.254` belong to its tasks.
        """
        return f"10.212.{self.state.nodes[task.node_id].number}.{task.number or 1}"

    def arrive(self, networks: tuple[str, ...], protocol: Protocol, to: Endpoint) -> TaskId | None:
        """Return the id of the task that receives packets for this endpoint.

        Return None if the packets are rejected.
        """
        number = int(to.address.split(".")[2])
        (target_plan,) = [one for one in self.plans.values() if one.number == number]
        holders = [task for task in self.state.tasks.values() if not task.released]
        if to.address.endswith(".1"):
            if (protocol, to.port) not in target_plan.process_ports:
                return None
            (holder,) = [
                task
                for task in holders
                if self.address(task) == to.address and to.port in [p.host for p in task.ports]
            ]
            return holder.id
        (local,) = [one for one in target_plan.local_tasks if one.address == to.address]
        if not set(local.networks) & set(networks):
            return None
        (holder,) = [task for task in holders if self.address(task) == to.address]
        return holder.id

    def to_service(
        self, from_: NodeId, networks: tuple[str, ...], job_id: JobId, group_: str, port: int
    ) -> set[TaskId | None]:
        """Return the tasks that a client reaches when it connects to the service.

        The client is on the given node and in the given networks. A None value in the result
        represents a rejected connection.
        """
        (service,) = [
            one for one in self.plans[from_].services if (one.job_id, one.group) == (job_id, group_)
        ]
        chosen = service.endpoints
        for one in service.by_port:
            if (one.protocol, one.port) == (Protocol.TCP, port):
                chosen = one.endpoints
        to = [Endpoint(one.address, one.port or port) for one in slots(chosen)]
        return {self.arrive(networks, Protocol.TCP, one) for one in to}

    def backends(self, job_id: JobId, group_: str) -> list[Task]:
        """Return the group's tasks that are eligible to receive traffic.

        A task is eligible if it is serving, it is supposed to be running, and its node is in the
        task network and is not down. Tasks on suspect nodes are used only if no other tasks are
        eligible.
        """
        return [
            task
            for task in self.state.tasks.values()
            if (task.job_id, task.group) == (job_id, group_)
            and task.state is TaskState.RUNNING
            and task.health in (Health.NONE, Health.HEALTHY)
            and task.desired is Desired.RUN
            and self.state.nodes[task.node_id].status is not NodeStatus.DOWN
            and task.node_id in self.plans
        ]

    def without_silent(self, tasks: list[Task], from_: NodeId) -> list[Task]:
        unsuspected = [
            task for task in tasks if task.node_id == from_ or task.node_id not in self.suspects
        ]
        return unsuspected or tasks


def for_any_history(check: Callable[[Packets], None]) -> None:
    """Run `check` on randomly generated cluster states, with random sets of suspect nodes."""

    @settings(max_examples=examples(120), deadline=None)
    @given(STEPS, st.sets(st.sampled_from([NodeId(f"id-{name}") for name in NODES]), max_size=3))
    def run(steps: list[Step], suspects: set[NodeId]) -> None:
        cluster = fresh()
        for step in steps:
            apply_step(cluster, step)
        check(Packets(cluster, frozenset(suspects)))

    run()


def test_task_reaches_exactly_the_healthy_tasks_in_its_own_networks() -> None:
    def check(packets: Packets) -> None:
        for from_, view in packets.plans.items():
            network_sets = {client.networks for client in view.clients.values()} | {("nobody",)}
            for service in view.services:
                backends = packets.backends(service.job_id, service.group)
                wanted = {task.id for task in packets.without_silent(backends, from_)}
                containers = {id_ for id_ in wanted if packets.state.tasks[id_].number}
                for networks in sorted(network_sets):
                    to = (from_, networks, service.job_id, service.group)
                    if not set(networks) & set(service.networks):
                        assert packets.to_service(*to, UNNAMED) <= {None}
                        continue
                    assert packets.to_service(*to, UNNAMED) == containers
                    if any(port.port == PORT for port in service.ports) and len(wanted) <= 12:
                        assert packets.to_service(*to, PORT) == wanted

    for_any_history(check)


def test_published_port_routes_to_healthy_tasks_preferring_the_local_host() -> None:
    def check(packets: Packets) -> None:
        state = packets.state
        holder = state.job_named("a")
        is_published = holder is not None and holder.spec.groups["c"].ports.get("p", SQL).publish
        for from_, view in packets.plans.items():
            if holder is None or not is_published:
                assert view.published == ()
                continue
            (published,) = view.published
            assert (published.protocol, published.port) == (Protocol.TCP, PUBLISHED)
            backends = [task for task in packets.backends(holder.id, "c") if task.ports]
            unsuspected = packets.without_silent(backends, from_)
            host = state.nodes[from_].facts.advertise
            near = [
                task for task in unsuspected if state.nodes[task.node_id].facts.advertise == host
            ]
            found = {
                packets.arrive(("a", "other"), Protocol.TCP, one) for one in published.endpoints
            }
            assert found == {task.id for task in near or unsuspected}
            assert {one.port for one in published.endpoints} <= {PORT}

    for_any_history(check)


def test_service_name_resolves_only_for_clients_that_may_connect() -> None:
    def check(packets: Packets) -> None:
        for view in packets.plans.values():
            table = NameTable(view)
            for address, client in view.clients.items():
                for service in view.services:
                    job_, group_ = service.job, service.group
                    is_listed = packets.state.job_names.get(job_) == service.job_id
                    if not is_listed or group_ not in service.names:
                        continue  # the name now belongs to another job or group
                    query = dns.message.make_query(f"{group_}.{job_}.cube", "A")
                    reply = answer(query.to_wire(), address, table)
                    assert isinstance(reply, bytes)
                    found = [
                        str(one) for rrset in dns.message.from_wire(reply).answer for one in rrset
                    ]
                    is_near = bool(set(client.networks) & set(service.networks))
                    assert len(found) == is_near
                    if found and found != [service.address]:
                        target = dict(service.forwards).get(found[0], found[0])
                        owner = view.clients.get(target)
                        assert not target or (owner and owner.group == group_)

    for_any_history(check)


def test_kept_address_leads_to_a_healthy_task_of_its_service_if_there_is_one() -> None:
    def check(packets: Packets) -> None:
        state = packets.state
        for kept in (one for of_node in state.kept_addresses.values() for one in of_node.values()):
            address, job_id = (
                f"10.212.{kept.node_number}.{kept.number}",
                state.job_names.get(kept.job),
            )
            healthy = packets.backends(job_id, kept.group) if job_id else []
            for from_, view in packets.plans.items():
                wanted = {
                    packets.address(one)
                    for one in packets.without_silent(healthy, from_)
                    if one.number
                }
                forwards = dict(pair for service in view.services for pair in service.forwards)
                assert not wanted or forwards.get(address, address) in wanted

    for_any_history(check)


@settings(max_examples=examples(150), deadline=None)
@given(STEPS)
def test_network_planner_cache_does_not_change_the_plan(steps: list[Step]) -> None:
    cluster = fresh()
    planners = {name: Planner(NodeId(f"id-{name}")) for name in NODES}
    last: dict[str, NodeNetwork | None] = dict.fromkeys(NODES)
    suspects: frozenset[NodeId] = frozenset()
    for step in steps:
        apply_step(cluster, step)
        suspects = frozenset({NodeId(f"id-n{step[3]}")})
        for name, planner in planners.items():
            found = planner.plan(cluster.state, suspects)
            assert found == plan(cluster.state, NodeId(f"id-{name}"), suspects)
            assert found is last[name] or found != last[name]
            last[name] = found
    again = loaded(cluster.state)
    for name in NODES:
        assert plan(again, NodeId(f"id-{name}"), suspects) == last[name]


def loaded(state: ClusterState) -> ClusterState:
    """Return the state as another node would see it after loading a snapshot."""
    return load(dump(state))


# -- Arbitrary DNS packets -------------------------------------------------------------------------


def table() -> NameTable:
    cluster = fresh()
    for step in ((0, 0, 0, 1), (1, 0, 0, 0), (1, 0, 1, 1), (1, 0, 2, 2), (9, 0, 1, 0)):
        apply_step(cluster, step)
    return NameTable(cluster.plan("n1"))


TABLE = table()
CLIENT_ADDRESSES = st.sampled_from(
    [*TABLE._clients, "10.212.1.1", "10.212.9.9", "192.0.2.1", "::1"]
)
LABELS = st.sampled_from(
    [b"a", b"c", b"p", b"tasks", b"0", b"_p", b"_tcp", b"cube", b"com", b"\xff."]
)
NAMES = st.lists(LABELS | st.binary(min_size=1, max_size=63), max_size=5)
KINDS = st.sampled_from([1, 28, 12, 33, 255, 65]) | st.integers(0, 65535)


@settings(max_examples=examples(1000), deadline=None)
@given(st.binary(max_size=80), CLIENT_ADDRESSES, st.booleans())
def test_resolver_handles_arbitrary_bytes_without_crashing(
    packet: bytes, asker: str, is_tcp: bool
) -> None:
    for start in (b"", b"\0\7\1\0\0\1\0\0\0\0\0\0", b"\0\7\1\0\0\1\0\0\0\0\0\1\1c\1a\0\0\1\0\1"):
        check_reply(start + packet, answer(start + packet, asker, TABLE, is_tcp=is_tcp))
        check_reply(start + packet, failed(start + packet))


def check_reply(packet: bytes, reply: bytes | Forward | None) -> None:
    if isinstance(reply, bytes):
        assert reply[:2] == packet[:2]
        assert dns.message.from_wire(reply).id == int.from_bytes(packet[:2], "big")


@settings(max_examples=examples(500), deadline=None)
@given(NAMES, KINDS, CLIENT_ADDRESSES, st.sampled_from([-1, 0]), st.integers(0, 65535))
def test_resolver_reply_matches_its_query(
    labels: list[bytes], kind: int, asker: str, edns: int, payload: int
) -> None:
    try:
        name = dns.name.Name([*labels, b""])
    except dns.exception.DNSException:
        return  # too long for a DNS name
    query = dns.message.make_query(name, RdataType.make(kind), use_edns=edns, payload=payload)
    reply = answer(query.to_wire(), asker, TABLE)
    if isinstance(reply, Forward):
        assert not labels or labels[-1].lower() != b"cube"  # .cube names are never forwarded
        return
    assert reply is not None
    assert len(reply) <= max(512, min(payload, 1232) if edns == 0 else 0)
    read = dns.message.from_wire(reply)
    assert query.is_response(read)
    assert read.rcode() in (0, 2, 3)
