"""Tests for start failures on a real engine, including port conflicts."""

import msgspec
import pytest

from cube.model.errors import DriverFailed
from cube.model.job import DockerOptions, Protocol, Ulimit
from cube.model.launch import LaunchPort
from cube.ports.host_ports import PortPublisher
from tests.contract.docker_rig import IMAGE, DockerRig, run
from tests.contract.driver_cases import new_task_id
from tests.support.ports import free_port

pytestmark = pytest.mark.docker


async def test_request_rejected_by_engine_is_a_permanent_failure_if_retrying_cannot_help(
    rig: DockerRig,
) -> None:
    limits = DockerOptions(ulimits=(Ulimit("nofile", 1 << 40, 1 << 40),))
    for changes, message in (
        ({"working_dir": "/bin/sh"}, "is not a directory"),
        ({"docker": limits}, "operation not permitted"),
    ):
        launch = msgspec.structs.replace(rig.launch(new_task_id()), **changes)
        with pytest.raises(DriverFailed, match=message) as failed:
            await run(rig, launch)
        assert (failed.value.code, failed.value.transient) == ("engine_refused", False)


async def test_start_fails_with_error_that_names_unmanaged_container_using_the_port(
    rig: DockerRig,
) -> None:
    driver, port, name = rig.driver, free_port(), f"other-{rig.node_id}"
    assert isinstance(driver, PortPublisher)
    bound = rig.client.create_host_config(port_bindings={"80/tcp": ("127.0.0.1", port)})
    rig.client.create_container(
        IMAGE, ["sleep", "1000"], name=name, ports=[(80, "tcp")], host_config=bound
    )
    try:
        rig.client.start(name)
        assert await driver.publisher_of(port, Protocol.TCP) == f"container {name}"
        assert await driver.publisher_of(port, Protocol.UDP) == ""
        wanted = LaunchPort("http", port, 80, Protocol.TCP, "127.0.0.1")
        launch = msgspec.structs.replace(rig.launch(new_task_id()), ports=(wanted,))
        with pytest.raises(DriverFailed) as failed:
            await run(rig, launch)
        assert failed.value.code == "port_taken"
    finally:
        rig.client.remove_container(name, force=True)
