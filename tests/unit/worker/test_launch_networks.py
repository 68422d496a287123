"""Tests for deriving a new container's network settings from the cluster state."""

import msgspec
import pytest

from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId
from cube.model.job import DriverName
from cube.model.launch import Launch, LaunchNetwork
from cube.model.network.addressing import (
    TASK_NUMBER_MAX,
    TASK_NUMBER_MIN,
    Mesh,
    MeshKind,
    NetworkSettings,
)
from cube.model.resources import Resources
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.task import Task
from cube.worker.launch_networks import LaunchNetworks
from tests.fakes.mesh_cluster import ON, MeshCluster, container
from tests.fakes.network import ME, World, in_mesh, networked, switched
from tests.support.builders import group, job

REQUESTED = LaunchNetwork(("db",), ("shop",))


def launch_of(task: Task) -> Launch:
    return Launch(
        cluster_id=ClusterId("cluster-1"),
        node_id=ME,
        task_id=task.id,
        task_name=task.name,
        job=task.job,
        group=task.group,
        attempt=1,
        network=REQUESTED,
    )


def launch_network(machine: MeshCluster) -> LaunchNetwork | None:
    networks = LaunchNetworks(
        node_id=ME, states=machine, loop=None, parent_of=lambda number: f"cube{number}p"
    )
    return networks.complete(launch_of(machine.state.tasks_of_node(ME)[0])).network


def test_mesh_task_gets_an_address_a_gateway_and_its_dns_names() -> None:
    machine = networked("b", "a")  # node "a" registers second, so its subnet is 10.212.2.x
    found = launch_network(machine)
    assert found is not None
    assert (found.gateway, found.parent) == ("10.212.2.1", "cube2p")
    assert found.address.startswith("10.212.2.")
    assert found.names == REQUESTED.names


def test_task_placed_before_the_network_was_enabled_gets_no_network() -> None:
    machine = networked("a", settings=NetworkSettings())
    assert launch_network(machine) is None
    machine.do(switched(ON, on=True))
    # The existing task gets no address. Only a task that replaces it will get one.
    assert launch_network(machine) is None


def test_node_without_mesh_uses_docker_networks_only_if_it_supports_them() -> None:
    machine = networked("a", settings=NetworkSettings())
    on_engine = LaunchNetwork(("db", "db.shop_default"), ("shop",))
    for kind, expected in ((MeshKind.ENGINE, on_engine), (MeshKind.NONE, None)):
        machine.do(c.RegisterNode(msgspec.structs.replace(in_mesh("a"), mesh=Mesh(kind))))
        assert launch_network(machine) is None
        machine.do(switched(ON, on=True))
        assert launch_network(machine) == expected
        machine.do(switched(ON, on=False))


def test_link_becomes_an_alias_of_its_target_on_docker_networks() -> None:
    machine = MeshCluster(msgspec.structs.replace(in_mesh("a"), mesh=Mesh(MeshKind.ENGINE)))
    machine.submit(job("shop", {"db": container(), "web": container(links=("db:sql",))}))
    machine.run("shop", "db", "a")
    found = launch_network(machine)
    assert found is not None
    assert "sql" in found.names


async def test_task_does_not_start_until_the_network_is_ready(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cube.network.network_loop.READY_TIMEOUT_S", 0)
    world = World(networked("a"))
    networks = LaunchNetworks(
        node_id=ME, states=world.machine, loop=world.loop, parent_of=lambda number: f"cube{number}p"
    )
    with pytest.raises(DriverFailed, match="is not ready"):
        await networks.ready(launch_of(world.machine.state.tasks_of_node(ME)[0]))


def test_node_that_is_out_of_addresses_still_accepts_tasks() -> None:
    machine = networked("a")
    count = TASK_NUMBER_MAX - TASK_NUMBER_MIN + 5
    many = group(driver=DriverName.DOCKER, image="x", count=count, resources=group().resources)
    many = msgspec.structs.replace(many, resources=type(many.resources)(0, 0, 0))
    machine.submit(job("many", {"g": many}))
    machine.place("many", "g", *((slot, "a", ()) for slot in range(count)))
    numbers = [task.number for task in machine.state.tasks.values()]
    assert len(numbers) == count + 1
    given = [number for number in numbers if number]
    assert len(given) == len(set(given)) == TASK_NUMBER_MAX - TASK_NUMBER_MIN + 1


@pytest.mark.parametrize("name", ["many", "victim"])
async def test_container_without_an_ip_address_fails_to_start_once_apps_are_isolated(
    name: str,
) -> None:
    machine = networked("a")
    count = TASK_NUMBER_MAX - TASK_NUMBER_MIN + 2
    many = group(driver=DriverName.DOCKER, image="x", count=count, resources=Resources(0, 0, 0))
    for job_name, slots in (("many", count), ("victim", 1)):
        machine.submit(job(job_name, {"g": many}))
        machine.place(job_name, "g", *((slot, "a", ()) for slot in range(slots)))
    task = next(one for one in machine.state.tasks.values() if one.job == name and not one.number)
    networks = LaunchNetworks(node_id=ME, states=machine, loop=None, parent_of=str)
    assert (await networks.ready(launch_of(task))).network is None
    machine.do(ChangeApp("many", AppAction.ASSIGN, ("job=many",)))
    with pytest.raises(DriverFailed, match="not assigned an address"):
        await networks.ready(launch_of(task))


async def test_internal_container_without_an_ip_address_fails_to_start() -> None:
    machine = networked("a")
    count = TASK_NUMBER_MAX - TASK_NUMBER_MIN + 2
    shut_in = container(count=count, resources=Resources(0, 0, 0), internal=True)
    machine.submit(job("many", {"g": shut_in}))
    machine.place("many", "g", *((slot, "a", ()) for slot in range(count)))
    task = next(one for one in machine.state.tasks.values() if one.job == "many" and not one.number)
    networks = LaunchNetworks(node_id=ME, states=machine, loop=None, parent_of=str)
    with pytest.raises(DriverFailed, match="which enforces `internal`"):
        await networks.ready(launch_of(task))
