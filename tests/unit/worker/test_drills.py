"""Tests that the tasks of a drill are either internal, or do not start."""

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId
from cube.model.job import DockerOptions, GroupSpec, MountSpec, MountType
from cube.model.launch import Launch
from cube.model.network.addressing import Mesh, MeshKind
from cube.model.network.drills import way_out
from cube.network.core.plan import Planner
from cube.worker.core.launch import launch_network
from cube.worker.launch_networks import LaunchNetworks
from tests.fakes.mesh_cluster import ON, MeshCluster, container, mesh_facts
from tests.fakes.network import ME, networked
from tests.support.builders import group, job

CLOSED = replace(ON, is_closed=True)


def with_mode(mode: str) -> GroupSpec:
    return container(docker=DockerOptions(network_mode=mode))


async def start(cluster: MeshCluster, spec: GroupSpec) -> Launch:
    [task] = cluster.state.tasks.values()
    launch = Launch(
        cluster_id=ClusterId("cluster-1"),
        node_id=ME,
        task_id=task.id,
        task_name=task.name,
        job=task.job,
        group=task.group,
        attempt=1,
        network=launch_network(task, spec),
    )
    return await LaunchNetworks(node_id=ME, states=cluster, loop=None, parent_of=str).ready(launch)


def test_tasks_are_internal_until_the_network_is_opened() -> None:
    cluster, planner = networked("a", settings=CLOSED), Planner(ME)
    for settings in (CLOSED, ON):
        cluster.do(c.ChangeSettings(network=settings))
        plan = planner.plan(cluster.state)
        assert plan is not None
        assert [client.is_internal for client in plan.clients.values()] == [settings.is_closed]


@pytest.mark.parametrize(
    ("spec", "kind", "why"),
    [
        (group(), MeshKind.KERNEL, "a process"),
        (with_mode("bridge"), MeshKind.KERNEL, "network_mode is bridge"),
        (container(), MeshKind.ENGINE, "no address"),
        (container(), MeshKind.NONE, "no address"),
    ],
)
async def test_task_outside_the_task_network_starts_only_once_the_network_is_opened(
    spec: GroupSpec, kind: MeshKind, why: str
) -> None:
    cluster = MeshCluster(mesh_facts("a", mesh=Mesh(kind, "key", 7703, 1420)), settings=CLOSED)
    cluster.submit(job("shop", {"web": spec}))
    cluster.run("shop", "web", "a", state="scheduled")
    with pytest.raises(DriverFailed, match=f"{why}.*network_outbound=on"):
        await start(cluster, spec)
    cluster.do(c.ChangeSettings(network=ON))
    await start(cluster, spec)


async def test_task_on_the_task_network_starts_in_a_drill() -> None:
    assert (await start(networked("a", settings=CLOSED), container())).network is not None


@pytest.mark.parametrize(
    ("mode", "is_held"),
    [("none", True), ("group:vpn", True), ("host", False), ("container:x", False), ("lan", False)],
)
def test_only_some_network_modes_hold_a_task(mode: str, is_held: bool) -> None:
    assert bool(way_out(with_mode(mode), has_address=False)) != is_held


@pytest.mark.parametrize(
    "mount",
    [
        MountSpec(MountType.BIND, "/socket", "/var/run/docker.sock"),
        MountSpec(MountType.FILESYSTEM, "/uploads", ":/uploads", fs_type="nfs"),
    ],
)
def test_container_that_mounts_part_of_the_host_is_not_isolated(mount: MountSpec) -> None:
    assert way_out(container(mounts=(mount,)), has_address=True)
