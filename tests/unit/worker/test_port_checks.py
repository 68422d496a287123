"""Tests for the `cube why` message that identifies the process or container using a task's port."""

from contextlib import nullcontext

import msgspec
import pytest

from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.job import DockerOptions, GroupSpec, PortSpec, Protocol
from cube.model.launch import Launch, LaunchPort
from cube.ports.host_ports import PortUser
from cube.worker.port_checks import PortTests
from tests.fakes.network import FakePorts
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import job
from tests.support.scheduler.pulls import app

HTTP = LaunchPort("http", 8080, 80, Protocol.TCP, "10.0.0.1")
DNS = LaunchPort("dns", 53, 53, Protocol.UDP, "10.0.0.1")
LAUNCH = Launch(
    cluster_id=ClusterId("c"),
    node_id=NodeId("n"),
    task_id=TaskId("t"),
    task_name="shop.web.0",
    job="shop",
    group="web",
    attempt=1,
    ports=(HTTP, DNS),
)


class Engine:
    """A stub driver that implements only `publisher_of`."""

    def __init__(self, publishers: dict[int, str] | None) -> None:
        self.publishers = publishers

    async def publisher_of(self, port: int, protocol: Protocol) -> str:
        if self.publishers is None:
            raise DriverFailed("engine_down", "not responding", transient=True)
        return self.publishers.get(port, "")


def ports_of(taken: dict[int, PortUser], publishers: dict[int, str] | None) -> PortTests:
    ports = FakePorts()
    ports.taken = taken
    return PortTests(ports, {"docker": Engine(publishers)})  # type: ignore[dict-item]


@pytest.mark.parametrize(
    ("taken", "publishers", "expected"),
    [
        ({53: PortUser("dnsmasq", 7)}, {}, "udp port 53 on 10.0.0.1 is in use by dnsmasq (pid 7)"),
        ({8080: PortUser("docker-proxy", 9)}, {8080: "container old"},
         "tcp port 8080 on 10.0.0.1 is in use by container old"),
        ({8080: PortUser("docker-proxy", 9)}, None,
         "tcp port 8080 on 10.0.0.1 is in use by docker-proxy (pid 9)"),
        ({8080: PortUser()}, {}, "tcp port 8080 on 10.0.0.1 is in use"),
    ],
)  # fmt: skip
async def test_port_in_use_error_names_the_process_or_container(
    taken: dict[int, PortUser], publishers: dict[int, str] | None, expected: str
) -> None:
    with pytest.raises(DriverFailed) as caught:
        await ports_of(taken, publishers).check(LAUNCH.ports, "docker")
    failure = caught.value
    assert (failure.code, failure.transient, failure.message) == ("port_taken", False, expected)


async def test_port_in_use_error_names_container_known_only_to_the_engine() -> None:
    """Without docker-proxy, no process listens on the port. Instead, firewall rules forward traffic
    to the container.
    """
    ports = ports_of({}, {53: "container dns"})
    await ports.check(LAUNCH.ports, "docker")
    port_error = DriverFailed("port_taken", "port is already allocated", transient=False)
    explained = await ports.explained(port_error, LAUNCH)
    assert explained.message == "udp port 53 on 10.0.0.1 is in use by container dns"
    assert await ports_of({}, {}).explained(port_error, LAUNCH) is port_error
    other = DriverFailed("device_missing", "no /dev/x", transient=False)
    assert await ports.explained(other, LAUNCH) is other
    assert (
        await ports.explained(port_error, msgspec.structs.replace(LAUNCH, ports=())) is port_error
    )


@pytest.mark.parametrize(
    ("old", "new", "is_refused"),
    [
        (app("app"), PortSpec(host=8080), True),
        (app("app"), PortSpec(80, publish=8080), True),
        (app("app"), PortSpec(80), False),
        (app("app", ports={"other": PortSpec(host=8080)}), PortSpec(host=8080), False),
        (app("app", ports={"all": PortSpec(host=8079, count=3)}), PortSpec(host=8080), False),
        (app("app", docker=DockerOptions(network_mode="host")), PortSpec(host=8080), False),
    ],
)
async def test_check_ahead_refuses_a_fixed_port_unless_the_old_task_may_have_it(
    old: GroupSpec, new: PortSpec, is_refused: bool
) -> None:
    cluster = Cluster("a")
    [task] = cluster.running(job("web", {"g": old}), "a")
    ports = ports_of({8080: PortUser("nginx", 7)}, {})
    with pytest.raises(DriverFailed, match="by nginx") if is_refused else nullcontext():
        await ports.check_ahead(cluster.state, task.node_id, task, app("app", ports={"http": new}))
