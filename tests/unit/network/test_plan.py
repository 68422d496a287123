"""Tests for computing a node's network plan, which describes how tasks reach each other."""

from collections.abc import Callable

import msgspec
import pytest
from msgspec.structs import replace

from cube.api.handlers.services import services_of
from cube.model import commands as c
from cube.model.deployment import DeploymentStatus, DeploymentStep
from cube.model.ids import NodeId, TaskId
from cube.model.job import (
    CheckSpec,
    CheckType,
    CronSpec,
    GroupSpec,
    JobType,
    OnCheckFailure,
    PortSpec,
    Protocol,
)
from cube.model.lifecycle import Health, NodeStatus
from cube.model.network.addressing import Mesh, MeshKind, NetworkSettings, service_address
from cube.network.core.plan import Planner
from cube.network.core.values import (
    DnsClient,
    DownHost,
    Endpoint,
    HostPort,
    Peer,
    PortEndpoints,
    PortRange,
    PublishedPort,
    ServicePort,
    TaskAddress,
    slots,
)
from tests.fakes.mesh_cluster import RANGE, SQL, MeshCluster, address, container, mesh_facts
from tests.support.builders import group, job

TCP, UDP = Protocol.TCP, Protocol.UDP


def shop(*nodes: str, **changes: object) -> MeshCluster:
    cluster = MeshCluster(*nodes)
    cluster.submit(
        job("shop", {"db": container(ports={"sql": SQL}, **changes), "web": container()})
    )
    return cluster


def endpoints(*addresses: str) -> set[Endpoint]:
    return {Endpoint(one) for one in addresses}


# -- participating nodes ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "mesh", [Mesh(), Mesh(MeshKind.ENGINE), Mesh(MeshKind.NONE, "key", 7703, 1420, "no nft")]
)
def test_node_without_mesh_support_is_left_out_of_the_overlay_network(mesh: Mesh) -> None:
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=mesh))
    assert cluster.maybe_plan("n2") is None
    assert cluster.plan("n1").peers == ()
    assert cluster.plan("n1").outside_nodes == ("host-n2",)


def test_there_is_no_network_plan_when_networking_is_disabled() -> None:
    cluster = MeshCluster("n1")
    cluster.do(c.ChangeSettings(network=NetworkSettings(enabled=False, range=RANGE)))
    assert cluster.maybe_plan("n1") is None
    assert cluster.maybe_plan("nobody") is None


def test_peers_are_all_other_nodes_ordered_by_node_number() -> None:
    cluster = MeshCluster("n1", "n2", "n3", mesh_facts("m1", advertise="host-n1"))
    cluster.do(c.SetNodeStatus(1, NodeId("id-n2"), NodeStatus.DOWN))
    assert cluster.plan("n1").peers == (
        Peer(NodeId("id-n2"), 2, "host-n2", 7703, "key-n2", is_up=False),
        Peer(NodeId("id-n3"), 3, "host-n3", 7703, "key-n3", is_up=True),
        # This peer is on the same host as n1.
        Peer(NodeId("id-m1"), 4, "", 7703, "key-m1", is_up=True),
    )


# -- services ---------------------------------------------------------------------------------


def test_service_routes_to_its_healthy_tasks_on_all_nodes() -> None:
    cluster = shop("n1", "n2")
    one, two, starting = cluster.run("shop", "db", "n1", "n2", "n2", state="starting")
    cluster.report(one.id, "running")
    cluster.report(two.id, "running")
    service = cluster.service("n1", "shop", "db")
    holder = cluster.state.job_named("shop")
    assert holder is not None
    assert service.address == service_address(RANGE, holder.addresses["db"])
    assert set(service.endpoints) == endpoints(address(one, 1), address(two, 2))
    assert service.tasks == (
        (0, address(one, 1)),
        (1, address(two, 2)),
        # A task is listed while it is still starting, so that its peers can find it.
        (2, address(starting, 2)),
    )
    assert service.ports == (ServicePort("sql", TCP, 5432),)
    assert cluster.service("n1", "shop", "web").endpoints == ()


def test_unhealthy_task_gets_connections_only_if_no_task_is_healthy() -> None:
    check = CheckSpec("up", CheckType.EXEC, command=("false",), on_failure=OnCheckFailure.IGNORE)
    cluster = shop("n1", checks=(check,))
    one, two = cluster.run("shop", "db", "n1", "n1", state="starting")
    cluster.report(one.id, "running", health=Health.UNHEALTHY)
    assert cluster.service("n1", "shop", "db").endpoints == (Endpoint(address(one, 1)),)
    cluster.report(two.id, "running", health=Health.HEALTHY)
    assert cluster.service("n1", "shop", "db").endpoints == (Endpoint(address(two, 1)),)


def test_only_task_keeps_its_connections_while_a_new_check_has_no_verdict() -> None:
    cluster = shop("n1")
    [db] = cluster.run("shop", "db", "n1")
    job = cluster.state.jobs[db.job_id]
    cluster.do(
        c.ApplyPlan(
            cluster.term, "s", deployments=(DeploymentStep(job.id, 1, DeploymentStatus.SUCCESSFUL),)
        )
    )
    check = CheckSpec("up", CheckType.EXEC, command=("typo",))
    checked = replace(job.spec.groups["db"], checks=(check,))
    cluster.submit(replace(job.spec, groups=job.spec.groups | {"db": checked}))
    cluster.do(c.ApplyPlan(cluster.term, "s", updates=((db.id, 2),)))
    assert cluster.state.tasks[db.id].health is Health.UNKNOWN
    assert cluster.service("n1", "shop", "db").endpoints == (Endpoint(address(db, 1)),)


def test_one_off_can_use_the_network_but_has_no_name_and_gets_no_connections() -> None:
    cluster = shop("n1")
    [db] = cluster.run("shop", "db", "n1")
    before, task_id = cluster.service("n1", "shop", "db"), TaskId("0" * 16)
    cluster.do(c.StartOneOff(job="shop", group="db", slot=0, node_id=db.node_id, task_id=task_id))
    task = cluster.report(task_id, "running")
    assert cluster.service("n1", "shop", "db") == before
    clients = cluster.plan("n1").clients
    assert clients[address(task, 1)] == clients[address(db, 1)]


def test_task_is_removed_from_endpoints_as_soon_as_it_is_asked_to_stop() -> None:
    cluster = shop("n1")
    one, two = cluster.run("shop", "db", "n1", "n1")
    cluster.do(c.StopTask(one.id))
    assert cluster.service("n1", "shop", "db").endpoints == (Endpoint(address(two, 1)),)


def test_replaced_task_stays_an_endpoint_until_its_signal_only_if_no_other_task_serves() -> None:
    cluster = shop("n1")
    one, two = cluster.run("shop", "db", "n1", "n1")
    last = (Endpoint(address(two, 1)),)
    cluster.do(c.ApplyPlan(1, "", stops=(c.PlannedStop(one.id, "update"),)))
    assert cluster.service("n1", "shop", "db").endpoints == last
    cluster.report(one, "stopping")
    cluster.do(c.ApplyPlan(1, "", stops=(c.PlannedStop(two.id, "update"),)))
    assert cluster.service("n1", "shop", "db").endpoints == last
    cluster.report(two, "stopping", reason="last_replica")
    assert cluster.service("n1", "shop", "db").endpoints == last
    cluster.report(two, "stopping", reason="update")
    assert cluster.service("n1", "shop", "db").endpoints == ()


def test_last_replica_refuses_only_the_proxies_during_a_handover() -> None:
    cluster = shop("n1", ingress=("shop.example.com",))
    [task] = cluster.run("shop", "db", "n1")
    cluster.do(c.ApplyPlan(1, "", stops=(c.PlannedStop(task.id, "update"),)))
    for reason, count in (("last_replica", 2), ("handover", 1)):
        cluster.report(task, "stopping", reason=reason)
        [local] = cluster.plan("n1").local_tasks
        assert local.networks == ("shop", "shop.db/cube-ingress")[:count]
        assert cluster.service("n1", "shop", "db").endpoints == (Endpoint(address(task, 1)),)


def test_suspect_nodes_are_excluded_from_endpoints_unless_no_other_nodes_remain() -> None:
    cluster = shop("n1", "n2", "n3")
    one, two = cluster.run("shop", "db", "n1", "n2")
    here, there = Endpoint(address(one, 1)), Endpoint(address(two, 2))
    assert set(cluster.service("n3", "shop", "db").endpoints) == {here, there}
    assert cluster.service("n3", "shop", "db", "n2").endpoints == (here,)
    assert set(cluster.service("n3", "shop", "db", "n1", "n2").endpoints) == {here, there}
    # A node that suspects all other nodes may itself be partitioned. It can still reach its own
    # tasks.
    assert cluster.service("n1", "shop", "db", "n1", "n2", "n3").endpoints == (here,)


def test_tasks_on_a_down_node_are_not_service_endpoints() -> None:
    cluster = shop("n1", "n2")
    cluster.run("shop", "db", "n2")
    cluster.do(c.SetNodeStatus(1, NodeId("id-n2"), NodeStatus.DOWN))
    service = cluster.service("n1", "shop", "db")
    assert (service.endpoints, service.tasks) == ((), ())


def test_plan_lists_the_host_of_a_down_node_with_the_ports_of_its_lost_tasks() -> None:
    cluster = MeshCluster("n1", "n2", "n3", mesh_facts("m1", advertise="host-n1"))
    cluster.submit(job("shop", {"db": container(ports={"sql": PortSpec(5432, host=6432)})}))
    cluster.run("shop", "db", "n2")
    assert cluster.plan("n1").ready_since_ms
    for name, status in (("n2", "down"), ("n3", "suspect"), ("m1", "down")):
        cluster.do(c.SetNodeStatus(1, NodeId(f"id-{name}"), NodeStatus(status)))
    assert cluster.plan("n1").down_hosts == (DownHost("host-n2", 7700, frozenset({6432})),)
    assert cluster.plan("n2").ready_since_ms == 0


def test_stopped_job_keeps_its_names_and_address_but_has_no_endpoints() -> None:
    cluster = shop("n1")
    cluster.run("shop", "db", "n1")
    before = cluster.service("n1", "shop", "db")
    cluster.do(c.StopJob("shop"))
    service = cluster.service("n1", "shop", "db")
    assert (service.address, service.names) == (before.address, ("db",))
    assert service.endpoints == ()


def test_deleted_job_keeps_its_service_address_until_its_last_task_is_cleaned_up() -> None:
    cluster = shop("n1")
    (task,) = cluster.run("shop", "db", "n1")
    old = cluster.service("n1", "shop", "db")
    cluster.do(c.DeleteJob("shop"))
    cluster.submit(job("shop", {"db": container()}))
    new, deleted = [one for one in cluster.plan("n1").services if one.group == "db"]
    assert (deleted.job_id, deleted.address, deleted.endpoints) == (old.job_id, old.address, ())
    # the new job's service is listed first, so `db.shop` resolves to it
    assert new.job_id != old.job_id
    assert new.address != old.address
    assert cluster.plan("n1").clients[address(task, 1)].job_id == old.job_id
    cluster.report(task.id, "completed", released=True)
    assert [one.job_id for one in cluster.plan("n1").services] == [new.job_id]


def test_removed_group_keeps_its_service_while_it_has_tasks() -> None:
    cluster = shop("n1")
    (task,) = cluster.run("shop", "db", "n1")
    cluster.submit(job("shop", {"sql": container(aliases=("DB", "store")), "web": container()}))
    assert cluster.service("n1", "shop", "sql").names == ("sql", "db", "store")
    old = cluster.service("n1", "shop", "db")
    assert old.names == ()  # Another group now uses the name "db" as an alias.
    assert old.tasks == ((0, address(task, 1)),)
    cluster.report(task.id, "completed", released=True)
    assert {one.group for one in cluster.plan("n1").services} == {"sql", "web"}


def test_service_alias_is_ignored_if_another_group_already_has_that_name_or_alias() -> None:
    cluster = MeshCluster("n1")
    cluster.submit(
        job("shop", {"a": container(aliases=("b", "x")), "b": container(aliases=("x", "y"))})
    )
    assert cluster.service("n1", "shop", "a").names == ("a", "x")
    assert cluster.service("n1", "shop", "b").names == ("b", "y")


def test_service_lists_the_healthy_task_first_while_a_replica_is_being_replaced() -> None:
    cluster = shop("n1", "n2")
    (old,) = cluster.run("shop", "web", "n1")
    found = cluster.state.job_named("shop")
    assert found is not None
    placement = c.GroupPlacement(found.id, 1, "web", (0,), (0,), ((),), (old.id,))
    cluster.do(c.ApplyPlan(1, "next", nodes=(NodeId("id-n2"),), placements=(placement,)))
    (new,) = [task for task in cluster.state.tasks.values() if task.id != old.id]
    assert [at for _, at in cluster.service("n1", "shop", "web").tasks] == [
        address(old, 1),
        address(new, 2),
    ]
    cluster.report(new.id, "running")
    cluster.do(c.StopTask(old.id))
    assert [at for _, at in cluster.service("n1", "shop", "web").tasks] == [
        address(new, 2),
        address(old, 1),
    ]


def test_tasks_started_by_a_cron_job_are_endpoints_of_its_service() -> None:
    cluster = MeshCluster("n1")
    cron = CronSpec("0 * * * *")
    cluster.submit(job("night", {"g": container()}, type=JobType.CRON, cron=cron))
    parent = cluster.state.job_named("night")
    assert parent is not None
    cluster.do(c.TriggerJob("night"))
    (run,) = cluster.state.runs_of(cluster.state.jobs[parent.id])
    placement = c.GroupPlacement(run.id, run.version, "g", (0,), (0,), ((),))
    cluster.do(c.ApplyPlan(1, "seed", nodes=(NodeId("id-n1"),), placements=(placement,)))
    (task,) = cluster.state.tasks.values()
    cluster.report(task.id, "running")
    (service,) = cluster.plan("n1").services
    assert (service.job_id, service.endpoints) == (parent.id, (Endpoint(address(task, 1)),))
    assert cluster.plan("n1").clients == {address(task, 1): DnsClient(parent.id, "g", ("night",))}


# -- ports ------------------------------------------------------------------------------------


def test_process_tasks_are_reached_through_their_host_ports() -> None:
    cluster = MeshCluster("n1", "n2")
    cluster.submit(job("api", {"g": group(ports={"http": PortSpec(target=80), "any": PortSpec()})}))
    one, two = cluster.run("api", "g", "n1", "n2")
    service = cluster.service("n1", "api", "g")
    (any1, http1), (any2, http2) = one.ports, two.ports
    (by_port,) = service.by_port
    assert (by_port.protocol, by_port.port) == (TCP, 80)
    assert set(by_port.endpoints) == {
        Endpoint("10.212.1.1", http1.host),
        Endpoint("10.212.2.1", http2.host),
    }
    assert service.endpoints == ()
    assert service.tasks == ((0, "10.212.1.1"), (1, "10.212.2.1"))
    assert set(service.ports) == {
        ServicePort("http", TCP, 80),
        # this port has no target, so each task listens on a different host port
        ServicePort("any", TCP, any1.host, 0),
        ServicePort("any", TCP, any2.host, 1),
    }
    assert set(cluster.plan("n1").process_ports) == {(TCP, any1.host), (TCP, http1.host)}
    assert cluster.plan("n1").local_tasks == ()
    assert cluster.plan("n1").clients == {}


def test_service_lists_the_host_port_of_each_replica_when_no_container_port_is_specified() -> None:
    cluster = MeshCluster("n1")
    cluster.submit(job("api", {"g": container(ports={"http": PortSpec()})}))
    one, two = cluster.run("api", "g", "n1", "n1")
    service = cluster.service("n1", "api", "g")
    assert set(service.ports) == {
        ServicePort("http", TCP, task.ports[0].host, task.slot) for task in (one, two)
    }
    assert set(service.endpoints) == endpoints(address(one, 1), address(two, 1))


def test_tasks_of_an_older_version_are_reached_on_their_old_port() -> None:
    cluster = shop("n1")
    (old,) = cluster.run("shop", "db", "n1")
    cluster.submit(
        job("shop", {"db": container(ports={"sql": PortSpec(target=6432)}), "web": container()})
    )
    service = cluster.service("n1", "shop", "db")
    assert service.by_port == (PortEndpoints(TCP, 6432, (Endpoint(address(old, 1), 5432),)),)


def test_published_port_prefers_tasks_on_the_same_host() -> None:
    cluster = MeshCluster("n1", "n2", "n3", mesh_facts("m2", advertise="host-n2"))
    ports = {"sql": PortSpec(target=5432, publish=80), "dns": PortSpec(53, 0, UDP, 80)}
    cluster.submit(job("shop", {"db": container(ports=ports)}))
    one, two, three = cluster.run("shop", "db", "n1", "n2", "m2")
    everywhere = {
        Endpoint(address(one, 1), 5432),
        Endpoint(address(two, 2), 5432),
        Endpoint(address(three, 4), 5432),
    }
    far, udp = cluster.plan("n3").published
    assert (far.protocol, far.port, set(far.endpoints)) == (TCP, 80, everywhere)
    assert {(udp.protocol, one.port) for one in udp.endpoints} == {(UDP, 53)}
    near = {Endpoint(address(two, 2), 5432), Endpoint(address(three, 4), 5432)}
    assert set(cluster.plan("n2").published[0].endpoints) == near
    assert set(cluster.plan("m2").published[0].endpoints) == near
    assert set(cluster.plan("n2", "m2").published[0].endpoints) == {Endpoint(address(two, 2), 5432)}
    cluster.do(c.StopTask(one.id))
    assert set(cluster.plan("n1").published[0].endpoints) == near
    cluster.do(c.StopJob("shop"))
    # With no endpoints, connections are refused immediately.
    assert cluster.plan("n1").published[0] == PublishedPort(TCP, 80, ())
    cluster.do(c.DeleteJob("shop"))
    assert cluster.plan("n1").published == ()


def test_range_is_one_entry_and_no_other_job_can_use_a_port_inside_it() -> None:
    cluster = MeshCluster("n1", "n2")
    ports = {"rtp": PortSpec(40_000, 0, UDP, 40_000, count=10_001)}
    cluster.submit(job("pbx", {"db": container(ports=ports)}))
    (task,) = cluster.run("pbx", "db", "n1")
    assert len(task.ports) == 1
    to = Endpoint(address(task, 1), 40_000)
    assert cluster.plan("n2").port_ranges == (PortRange(UDP, 40_000, 10_001, to),)
    for port in (PortSpec(1, 0, UDP, 50_000), PortSpec(1, 39_990, UDP, count=11)):
        outcome = cluster.submit(job("other", {"db": container(ports={"in": port})}))
        assert "is published by job pbx" in str(outcome)


@pytest.mark.parametrize("make_group", [group, container])
def test_range_leaves_out_a_port_that_was_assigned_to_another_jobs_task(
    make_group: Callable[..., GroupSpec],
) -> None:
    cluster = MeshCluster("n1", "n2")
    cluster.submit(job("victim", {"g": make_group(ports={"in": PortSpec(80)})}))
    taken = cluster.run("victim", "g", "n1")[0].ports[0].host
    ports = {"wide": PortSpec(taken - 2, 0, TCP, taken - 2, count=3)}
    cluster.submit(job("thief", {"g": container(ports=ports)}))
    cluster.run("thief", "g", "n2")
    forwarded = {
        node: [number for entry in cluster.plan(node).port_ranges for number in entry.numbers]
        for node in ("n1", "n2")
    }
    assert forwarded == {"n1": [taken - 2, taken - 1], "n2": [taken - 2, taken - 1, taken]}


def test_host_ports_forward_to_containers_on_the_same_node() -> None:
    cluster = MeshCluster("n1", "n2")
    cluster.submit(
        job("shop", {"db": container(ports={"sql": PortSpec(5432, 15432)}, networks=("b", "a"))})
    )
    one, _ = cluster.run("shop", "db", "n1", "n2")
    plan = cluster.plan("n1")
    assert plan.host_ports == (HostPort(TCP, 15432, Endpoint(address(one, 1), 5432)),)
    assert plan.local_tasks == (TaskAddress(address(one, 1), ("a", "b"), one.id),)
    assert {client.networks for client in plan.clients.values()} == {("a", "b")}
    assert len(plan.clients) == 2


def test_loopback_port_is_not_exposed_to_other_hosts() -> None:
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=Mesh()))
    cluster.submit(job("shop", {"db": container(ports={"sql": PortSpec(5432, 15432)})}))
    one, old = cluster.run("shop", "db", "n1", "n2")
    # This task has no IP address assigned, because it was placed before n2 joined the network.
    assert old.number == 0
    cluster.do(c.RegisterNode(mesh_facts("n2")))
    tasks = cluster.state.tasks
    for task in (one, old):
        (port,) = task.ports
        local = (msgspec.structs.replace(port, address="127.0.0.1"),)
        tasks = tasks.set(task.id, msgspec.structs.replace(tasks[task.id], ports=local))
    cluster.state = msgspec.structs.replace(cluster.state, tasks=tasks)
    plan = cluster.plan("n1")
    assert plan.host_ports == ()
    assert plan.loopback_ports == (
        HostPort(TCP, 15432, Endpoint(address(one, 1), 5432), "127.0.0.1"),
    )
    assert plan.services[0].by_port == ()
    assert plan.services[0].endpoints == (Endpoint(address(one, 1)),)
    assert cluster.plan("n2").process_ports == ()


def test_node_keeps_its_local_network_plan_while_marked_down() -> None:
    cluster = shop("n1", "n2")
    cluster.run("shop", "db", "n1")
    before = cluster.plan("n1")
    cluster.do(c.SetNodeStatus(1, NodeId("id-n1"), NodeStatus.DOWN))
    after = cluster.plan("n1")
    assert (after.host_ports, after.local_tasks) == (before.host_ports, before.local_tasks)
    assert after.clients == before.clients


# -- slots ------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 5, 12, 13, 100, 240, 300])
def test_endpoints_get_equal_load_balancer_weight_when_summed_over_all_nodes(count: int) -> None:
    names = [f"n{number}" for number in range(1, 11)]
    cluster = MeshCluster(*names)
    cluster.submit(job("shop", {"db": container()}))
    cluster.run("shop", "db", *[names[slot % 10] for slot in range(count)])
    shares = dict.fromkeys(cluster.service("n1", "shop", "db").endpoints, 0)
    assert len(shares) == count
    for name in names:
        filled = slots(cluster.service(name, "shop", "db").endpoints)
        for endpoint in filled:
            shares[endpoint] += 1
    assert max(shares.values()) - min(shares.values()) <= 1


def test_load_balancer_table_is_empty_for_a_service_without_endpoints() -> None:
    assert slots(()) == ()


# -- caching ---------------------------------------------------------------------------------------


def test_network_planner_reuses_its_plan_while_inputs_are_unchanged() -> None:
    cluster = shop("n1", "n2")
    (task,) = cluster.run("shop", "db", "n1")
    planner = Planner(NodeId("id-n1"))
    first = planner.plan(cluster.state)
    assert first is not None
    assert planner.plan(cluster.state) is first
    cluster.report(task.id, "running", message="all is well")
    cluster.do(c.SetLabels(NodeId("id-n2"), {"zone": "b"}))
    assert planner.plan(cluster.state) is first
    cluster.run("shop", "web", "n2")
    second = planner.plan(cluster.state)
    assert second is not None
    assert second != first
    cluster.submit(job("blog"))
    third = planner.plan(cluster.state)
    assert third is not None
    # The name table reuses its DNS records when a service is still the same object.
    service_ids = {id(service) for service in second.services}
    assert [one.group for one in third.services if id(one) in service_ids] == ["db", "web"]


def test_cached_network_plan_is_invalidated_when_suspect_nodes_change() -> None:
    cluster = shop("n1", "n2", "n3")
    cluster.run("shop", "db", "n1", "n2")
    planner, silent = Planner(NodeId("id-n3")), frozenset({NodeId("id-n2")})
    for suspects in (frozenset[NodeId](), silent, frozenset[NodeId]()):
        fresh = Planner(NodeId("id-n3")).plan(cluster.state, suspects)
        assert planner.plan(cluster.state, suspects) == fresh


def test_network_plan_is_rebuilt_when_a_node_leaves_and_rejoins_the_mesh() -> None:
    cluster = shop("n1", "n2")
    cluster.run("shop", "db", "n1")
    planner = Planner(NodeId("id-n1"))
    first = planner.plan(cluster.state)
    facts_ = cluster.state.nodes[NodeId("id-n1")].facts
    cluster.do(c.RegisterNode(msgspec.structs.replace(facts_, mesh=Mesh())))
    assert planner.plan(cluster.state) is None
    cluster.do(c.RegisterNode(facts_))
    assert planner.plan(cluster.state) == first


def test_renamed_group_serves_its_published_port_until_its_tasks_stop() -> None:
    cluster = MeshCluster("n1")
    ports = {"sql": PortSpec(target=5432, publish=80)}
    cluster.submit(job("shop", {"web": container(ports=ports)}))
    [old] = cluster.run("shop", "web", "n1")
    cluster.submit(job("shop", {"front": container(ports=ports)}))
    there = Endpoint(address(old, 1), 5432)
    assert cluster.plan("n1").published == (PublishedPort(TCP, 80, (there,)),)
    [new] = cluster.run("shop", "front", "n1")
    both = {there, Endpoint(address(new, 1), 5432)}
    assert set(cluster.plan("n1").published[0].endpoints) == both
    cluster.report(old.id, "completed")
    assert cluster.plan("n1").published[0].endpoints == (Endpoint(address(new, 1), 5432),)


def test_renamed_group_stays_discoverable_until_its_tasks_stop() -> None:
    cluster = MeshCluster("n1")
    cluster.submit(job("shop", {"web": container(ports={"sql": SQL})}))
    [old] = cluster.run("shop", "web", "n1")
    cluster.submit(job("shop", {"front": container(ports={"sql": SQL})}))
    found = {one.name: len(one.endpoints) for one in services_of(cluster.state, 0)}
    assert found == {"shop.front.sql": 0, "shop.web.sql": 1}
    cluster.report(old.id, "completed")
    assert {one.group for one in services_of(cluster.state, 0)} == {"front"}


def test_compromised_node_is_not_a_peer_after_its_removal() -> None:
    cluster = MeshCluster("n1", "n2", "n3")
    cluster.do(c.RemoveNode(NodeId("id-n2"), compromised=True))
    assert [peer.public_key for peer in cluster.plan("n1").peers] == ["key-n3"]
