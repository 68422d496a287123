"""Tests that no container starts with a host name that a starting container does not mask."""

import asyncio
from unittest.mock import Mock

import msgspec
import pytest

from cube.drivers.docker.confinement import EXPECTED_NAMES_MAX, Confinement
from cube.drivers.docker.labels import LABEL_TASK, Raw
from cube.model.ids import TaskId
from cube.model.job import DockerOptions
from cube.model.launch import Launch, LaunchNetwork
from cube.model.network.egress import BRIDGE_MAC_PREFIX
from tests.support.drivers.docker_parts import LAUNCH


def launch_of(task: str, hostname: str = "") -> Launch:
    network = LaunchNetwork(networks=("job",), names=(), address="10.212.1.2")
    options = DockerOptions(hostname=hostname)
    return msgspec.structs.replace(LAUNCH, task_id=TaskId(task), network=network, docker=options)


async def start(confinement: Confinement, task: str, hostname: str = "") -> frozenset[str]:
    async with confinement.starting(launch_of(task, hostname)) as endpoint:
        return endpoint.masked_names


async def test_only_a_new_host_name_waits_for_the_starts_in_progress() -> None:
    confinement = Confinement(Mock(), Mock())
    await start(confinement, "first", "Known")
    async with confinement.starting(launch_of("victim")):
        thief = asyncio.create_task(start(confinement, "thief", "db"))
        await asyncio.sleep(0)
        assert await start(confinement, "plain") == {"known", "db"}
        assert await start(confinement, "second", "known") == {"known", "db"}
        assert not thief.done()
    await thief


async def test_host_name_of_a_recovered_container_is_masked_until_its_removal() -> None:
    confinement = Confinement(Mock(), Mock())
    for task, hostname in (("old", "DB"), ("plain", "0123456789ab")):
        networks = {"cube1": {"IPAMConfig": {"IPv4Address": "10.212.1.3"}}}
        inspected = {
            "Id": "0123456789abcdef",
            "State": {"Running": True, "Pid": 42},
            "Config": {"Hostname": hostname, "Labels": {LABEL_TASK: task}},
            "HostConfig": {"NetworkMode": "cube1"},
            "NetworkSettings": {"Networks": networks},
        }
        confinement.confine(inspected)
    assert await start(confinement, "new") == {"db"}
    confinement.forget(TaskId("old"))
    assert await start(confinement, "new") == set()


async def test_prepared_tasks_with_host_names_start_together_and_mask_each_other() -> None:
    confinement = Confinement(Mock(), Mock())
    for name in ("a", "b"):
        confinement.expect(launch_of(name, name))
    async with confinement.starting(launch_of("a", "a")) as first:
        assert first.masked_names == {"a", "b"}
        assert await start(confinement, "b", "b") == {"a", "b"}


async def test_new_host_names_that_wait_for_the_same_start_mask_each_other() -> None:
    confinement = Confinement(Mock(), Mock())
    async with confinement.starting(launch_of("victim")):
        waiting = [asyncio.create_task(start(confinement, name, name)) for name in "abc"]
        await asyncio.sleep(0)
        assert not any(task.done() for task in waiting)
    assert await asyncio.gather(*waiting) == [{"a", "b", "c"}] * 3


async def test_host_names_of_tasks_that_never_start_do_not_accumulate() -> None:
    confinement = Confinement(Mock(), Mock())
    for number in range(EXPECTED_NAMES_MAX + 5):
        confinement.expect(launch_of(f"t{number}", f"host{number}"))
    assert len(await start(confinement, "new")) == EXPECTED_NAMES_MAX


def running(network: str, started_at: str = "10:00", endpoint_id: str = "e1") -> Raw:
    settings: dict[str, object] = {
        "EndpointID": endpoint_id,
        "MacAddress": f"{BRIDGE_MAC_PREFIX}:01",
    }
    if network != "bridge":
        settings["IPAMConfig"] = {"IPv4Address": "10.212.1.3"}
    return {
        "Id": "0123456789abcdef",
        "State": {"Running": True, "Pid": 42, "StartedAt": started_at},
        "Config": {"Labels": {LABEL_TASK: "web"}},
        "HostConfig": {"NetworkMode": network},
        "NetworkSettings": {"Networks": {network: settings}},
    }


@pytest.mark.parametrize("network", ["cube1", "bridge"])
@pytest.mark.parametrize(
    ("succeeds", "change", "loads"),
    [
        (True, {}, 1),
        (True, {"started_at": "10:01"}, 2),
        (True, {"endpoint_id": "e2"}, 2),
        (False, {}, 3),
    ],
)
def test_rules_are_loaded_again_only_after_a_restart_a_reconnection_or_a_failure(
    network: str, succeeds: bool, change: dict[str, str], loads: int
) -> None:
    install = Mock(return_value=succeeds)
    confinement = Confinement(Mock(), Mock(confine=install, pin=install))
    for inspected in (running(network), running(network, **change), running(network, **change)):
        confinement.confine(inspected)
    assert install.call_count == loads
