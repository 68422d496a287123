"""Tests for passing ulimits and disk limits to drivers, and for reporting why tasks exited."""

import msgspec

from cube.model.ids import TaskId
from cube.model.job import DockerOptions, Ulimit
from cube.model.launch import Observation, RunState
from cube.model.resources import Resources
from cube.worker.core.endings import cause_of
from cube.worker.core.local_task import Cause
from tests.support.worker.parts import launch_of


def test_ulimits_from_group_and_docker_options_reach_the_drivers() -> None:
    limits = (Ulimit("core", 0, 0), Ulimit("nofile", 1, 2))
    old = DockerOptions(hostname="h", ulimits=(Ulimit("memlock", -1, -1),))
    launch = launch_of("docker", ulimits=limits, docker=old)
    assert launch.docker == DockerOptions(hostname="h", ulimits=old.ulimits + limits)
    launch = launch_of("process", ulimits=limits, resources=Resources(disk_bytes=5))
    assert (launch.ulimits, launch.disk_bytes) == (limits, 5)


def test_exit_reason_given_by_the_driver_is_reported_verbatim() -> None:
    observation = Observation(task_id=TaskId("t"), attempt=1, state=RunState.EXITED, exit_code=200)
    assert cause_of(observation) == Cause("exited", "exited with code 200", 200)
    explained = msgspec.structs.replace(
        observation, reason="disk_exceeded", message="it has 2, its limit is 1"
    )
    assert cause_of(explained) == Cause("disk_exceeded", "it has 2, its limit is 1", 200)
    lost = msgspec.structs.replace(
        explained, exit_code=None, reason="host_rebooted", message="it was"
    )
    assert cause_of(lost) == Cause("host_rebooted", "it was")


def test_oom_kill_without_a_limit_is_attributed_to_node_memory() -> None:
    observation = Observation(
        task_id=TaskId("t"), attempt=1, state=RunState.EXITED, exit_code=137, oom_killed=True
    )
    assert cause_of(observation).message == "killed: the node is out of memory"
    assert cause_of(observation, 64 << 20).message == "killed: out of memory (the limit is 64 MiB)"
    survived = msgspec.structs.replace(observation, exit_code=3)
    assert cause_of(survived).message == (
        "exited with code 3; one of its processes was killed: the node is out of memory"
    )
