"""Tests that no container starts with a host name that a starting container does not mask."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import msgspec

from cube.drivers.docker.confinement import Confinement
from cube.drivers.docker.labels import LABEL_TASK
from cube.model.ids import TaskId
from cube.model.job import DockerOptions
from cube.model.launch import Launch, LaunchNetwork
from tests.unit.drivers.docker.test_docker_parts import LAUNCH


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
