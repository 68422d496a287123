"""Tests for behaviour specific to the Docker driver: limits, ports, names, images and ownership."""

import asyncio
import contextlib
import os
import socket
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import docker.errors
import msgspec
import pytest

from cube.drivers.docker import containers
from cube.drivers.docker.driver import DockerSettings
from cube.drivers.docker.engine import engine as engine_module
from cube.drivers.docker.engine.engine import Engine
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import DockerOptions, Protocol
from cube.model.launch import END_OF_PAST, ExecResult, Launch, LaunchPort, Observation, RunState
from cube.model.sessions import ExecOrder
from tests.contract.docker_rig import (
    IMAGE,
    TRAP_SIGTERM,
    WAIT_FOREVER,
    DockerRig,
    processes_in,
    run,
    shell,
    started_pids,
    with_options,
)
from tests.contract.driver_cases import ended, new_task_id, read, text, until, wait_for_output
from tests.support.ports import free_port

pytestmark = pytest.mark.docker


async def wait_for_report(rig: DockerRig, launch: Launch, state: RunState) -> Observation:
    def reported() -> list[Observation]:
        return [c for c in rig.changes if c.task_id == launch.task_id and c.state is state]

    async def was_reported() -> bool:
        return bool(reported())

    await until(was_reported, rig.patience_s)
    return reported()[-1]


def publishing(launch: Launch, host: int, target: int = 80) -> Launch:
    port = LaunchPort("http", host, target, Protocol.TCP, "127.0.0.1")
    return msgspec.structs.replace(launch, ports=(port,))


# -- ports ----------------------------------------------------------------------------------------


async def test_published_port_is_reachable_on_host_address(rig: DockerRig) -> None:
    port = free_port()
    serve = shell(rig.launch(new_task_id()), "echo hello > /tmp/index.html; httpd -f -p 80 -h /tmp")
    await run(rig, publishing(serve, port))
    answers: list[bytes] = []

    async def answered() -> bool:
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            answers.append(await reader.read())
            writer.close()
        return any(b"hello" in answer for answer in answers)

    await until(answered, rig.patience_s)


@pytest.mark.parametrize("by_container", [True, False])
async def test_start_fails_permanently_and_leaves_no_container_when_port_is_in_use(
    rig: DockerRig, by_container: bool
) -> None:
    with contextlib.closing(socket.socket()) as holder:
        if by_container:
            port = free_port()
            await run(rig, publishing(rig.launch(new_task_id()), port))
        else:
            holder.bind(("127.0.0.1", 0))
            holder.listen()
            port = holder.getsockname()[1]
        launch = publishing(rig.launch(new_task_id()), port)
        with pytest.raises(DriverFailed) as failed:
            await run(rig, launch)
    assert (failed.value.code, failed.value.transient) == ("port_taken", False)
    assert str(port) in failed.value.message
    assert rig.containers(launch.task_id) == []


# -- images ---------------------------------------------------------------------------------------


async def test_missing_image_is_reported_with_error_code_pull_failed_or_image_missing(
    rig: DockerRig,
) -> None:
    # The .invalid domain never resolves, so no real registry is contacted.
    launch = msgspec.structs.replace(rig.launch(new_task_id()), image="registry.invalid/nothing:1")
    with pytest.raises(DriverFailed, match=r"registry\.invalid/nothing:1") as failed:
        await rig.driver.prepare(launch)
    assert (failed.value.code, failed.value.transient) == ("pull_failed", True)
    with pytest.raises(DriverFailed, match="docker pull") as failed:
        await rig.driver.prepare(
            msgspec.structs.replace(launch, docker=DockerOptions(pull="never"))
        )
    assert (failed.value.code, failed.value.transient) == ("image_absent", False)
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(launch)
    assert (failed.value.code, failed.value.transient) == ("image_missing", False)


async def test_start_pulls_image_again_if_image_was_removed_after_task_was_prepared(
    rig: DockerRig,
) -> None:
    name = f"registry.invalid/{rig.cluster_id}"
    rig.client.tag(IMAGE, name, "1")
    launch = msgspec.structs.replace(rig.launch(new_task_id()), image=f"{name}:1")
    await rig.driver.prepare(launch)
    rig.client.remove_image(f"{name}:1")
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(launch)
    assert failed.value.code == "pull_failed"  # The driver tried to pull the image again.
    rig.client.tag(IMAGE, name, "1")
    try:
        assert (await rig.driver.start(launch)).state is RunState.RUNNING
    finally:
        rig.client.remove_image(f"{name}:1", noprune=True)


async def test_invalid_launch_option_is_a_permanent_failure(rig: DockerRig) -> None:
    base = rig.launch(new_task_id())
    for launch, code in (
        (msgspec.structs.replace(base, image="Not A Name"), "image_invalid"),
        (msgspec.structs.replace(base, memory_limit_bytes=1024), "bad_option"),
        (msgspec.structs.replace(base, user="nobody-here"), "user_missing"),
        (
            msgspec.structs.replace(
                base, command=("/etc/passwd",), docker=DockerOptions(init=False)
            ),
            "command_not_executable",
        ),
        (with_options(base, pull="sometimes"), "bad_option"),
    ):
        with pytest.raises(DriverFailed) as failed:
            await run(rig, launch)
        assert (failed.value.code, failed.value.transient) == (code, False), failed.value.message
    assert rig.containers() == []


# -- exits -----------------------------------------------------------------------------------------


async def test_task_over_memory_limit_is_reported_as_oom_killed(rig: DockerRig) -> None:
    launch = shell(rig.launch(new_task_id()), 'x=$(head -c 99999999 /dev/zero | tr "\\0" a)')
    await run(rig, launch)
    observation = await ended(rig, launch.task_id)
    assert (observation.exit_code, observation.oom_killed, observation.reason) == (
        137,
        True,
        "oom_killed",
    )
    assert (await wait_for_report(rig, launch, RunState.EXITED)).oom_killed


async def test_oom_kills_of_child_processes_are_reported_while_task_keeps_running(
    rig: DockerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.drivers.docker.events.OOM_CHECK_DELAY_S", 0.1)
    allocate = '(x=$(head -c 99999999 /dev/zero | tr "\\0" a))'
    launch = shell(rig.launch(new_task_id()), f"{allocate}; {allocate}; echo ready; sleep 1000")
    await run(rig, launch)
    await wait_for_output(rig, launch.task_id, "ready\n")
    observation = await rig.driver.inspect(launch.task_id, 1)
    assert (observation.state, observation.oom_killed) == (RunState.RUNNING, False)
    assert observation.oom_kills >= 2

    async def was_reported() -> bool:
        return any(
            reported.oom_kills for reported in rig.changes if reported.task_id == launch.task_id
        )

    await until(was_reported, rig.patience_s)


async def test_container_removed_outside_cube_is_reported_as_gone(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    rig.client.remove_container(observation.handle, force=True)
    await wait_for_report(rig, launch, RunState.GONE)
    assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.GONE
    assert (await rig.driver.stop(launch.task_id, 1, "SIGTERM", 60_000)).state is RunState.GONE
    assert await rig.driver.recover() == []


async def test_container_killed_outside_cube_is_reported_with_its_signal(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    rig.client.kill(observation.handle, "SIGKILL")
    reported = await wait_for_report(rig, launch, RunState.EXITED)
    assert (reported.exit_code, reported.oom_killed, reported.reason) == (137, False, "")
    assert (await run(rig, rig.launch(launch.task_id, 2))).state is RunState.RUNNING


async def test_container_removed_by_driver_is_not_reported_as_gone(rig: DockerRig) -> None:
    launch = rig.exits(rig.launch(new_task_id()), 0)
    await run(rig, launch)
    await wait_for_report(rig, launch, RunState.EXITED)
    await rig.driver.remove(launch.task_id, keep_logs=False)
    # Run a second task. Its events arrive after the events caused by removing the first task.
    other = rig.exits(rig.launch(new_task_id()), 0)
    await run(rig, other)
    await wait_for_report(rig, other, RunState.EXITED)
    assert {c.state for c in rig.changes if c.task_id == launch.task_id} == {RunState.EXITED}


async def test_exited_container_removed_outside_cube_is_reported_as_gone(rig: DockerRig) -> None:
    launch = rig.exits(rig.launch(new_task_id()), 0)
    await run(rig, launch)
    observation = await wait_for_report(rig, launch, RunState.EXITED)
    rig.client.remove_container(observation.handle)
    await wait_for_report(rig, launch, RunState.GONE)


async def test_container_exit_is_not_reported_if_task_is_removed_during_inspection(
    rig: DockerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    is_held, resume = threading.Event(), threading.Event()
    real_observe = containers.observe

    def slow_observe(client: Any, node_labels: Any, task_id: TaskId, attempt: int) -> Observation:
        result = real_observe(client, node_labels, task_id, attempt)
        if task_id == launch.task_id:
            is_held.set()
            resume.wait(rig.patience_s)
        return result

    monkeypatch.setattr(containers, "observe", slow_observe)
    rig.client.kill(observation.handle)
    assert await asyncio.to_thread(is_held.wait, rig.patience_s)
    await rig.driver.remove(launch.task_id, keep_logs=False)
    resume.set()
    other = rig.exits(rig.launch(new_task_id()), 0)
    await run(rig, other)
    await wait_for_report(rig, other, RunState.EXITED)
    assert [c for c in rig.changes if c.task_id == launch.task_id] == []


async def test_engine_response_is_accepted_even_if_event_loop_stalls(docker_host: str) -> None:
    """A stall in the agent must not be mistaken for a hung Docker engine."""
    engine = Engine(DockerSettings(host=docker_host, call_timeout_ms=100, ping_timeout_ms=100))
    try:
        # this first call establishes the connection
        assert await engine.call(lambda _: 1, timeout_ms=30_000) == 1
        call = asyncio.create_task(engine.call(lambda _: 2))
        await asyncio.sleep(0)  # Let the call reach its worker thread.
        time.sleep(1.5)  # block the event loop for longer than the call's timeout
        assert await call == 2
    finally:
        await engine.close()


async def test_engine_settings_are_fetched_again_when_cache_expires(
    docker_host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SIGHUP can change the engine's runtimes without breaking any connection."""
    reported = iter(({"runtimes": "runc"}, {"runtimes": "nvidia,runc"}))
    monkeypatch.setattr(engine_module, "_read_facts", lambda _, **__: next(reported))
    engine = Engine(DockerSettings(host=docker_host))
    try:
        assert await engine.facts() == await engine.facts() == {"runtimes": "runc"}
        monkeypatch.setattr(engine_module, "FACTS_S", 0.0)
        assert await engine.facts() == {"runtimes": "nvidia,runc"}
    finally:
        await engine.close()


async def test_stop_with_unknown_signal_kills_container(rig: DockerRig) -> None:
    launch = rig.ignores_sigterm(rig.launch(new_task_id()))
    await run(rig, launch)
    observation = await rig.driver.stop(launch.task_id, 1, "SIGNONSENSE", 600_000)
    assert (observation.state, observation.exit_code) == (RunState.EXITED, 137)


async def test_command_does_not_time_out_while_its_container_is_frozen(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    container = (await run(rig, launch)).handle
    argv = ("sh", "-c", "sleep 2; echo finished")
    command = asyncio.create_task(rig.driver.execute(launch.task_id, 1, argv, 10_000))
    while not command.done() and "sleep 2" not in str(rig.client.top(container)):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    rig.client.pause(container)
    await asyncio.wait([command], timeout=11)  # the freeze must outlast the command's timeout
    rig.client.unpause(container)
    assert await command == ExecResult(0, b"finished\n")


async def test_paused_container_counts_as_running_and_can_be_stopped(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    rig.client.pause(observation.handle)
    observation = await rig.driver.inspect(launch.task_id, 1)
    assert (observation.state, observation.reason) == (RunState.RUNNING, "paused")
    observation = await rig.driver.stop(launch.task_id, 1, "SIGTERM", 200)
    assert observation.state is RunState.EXITED


# -- container ownership ---------------------------------------------------------------------------


async def test_start_fails_if_unmanaged_container_has_same_name_and_leaves_that_container_alone(
    rig: DockerRig,
) -> None:
    launch = rig.launch(new_task_id())
    name = f"{launch.task_name}.cube-{launch.task_id}-1"
    foreign: Any = rig.client.create_container(IMAGE, ["sleep", "1000"], name=name)
    try:
        rig.client.start(foreign["Id"])
        with pytest.raises(DriverFailed, match=name) as failed:
            await run(rig, launch)
        assert (failed.value.code, failed.value.transient) == ("name_taken", False)
        assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.GONE
        assert (await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)).state is RunState.GONE
        await rig.driver.remove(launch.task_id, keep_logs=False)
        assert await read(rig, launch.task_id) == []
        assert rig.client.inspect_container(foreign["Id"])["State"]["Running"]
    finally:
        rig.client.remove_container(foreign["Id"], force=True)


async def test_unmanaged_containers_are_ignored_and_left_running(
    rig: DockerRig, caplog: pytest.LogCaptureFixture
) -> None:
    task_id = new_task_id()
    own_labels = {"cube.cluster": rig.cluster_id, "cube.node": rig.node_id, "cube.task": task_id}
    own_labels["cube.attempt"] = "1"
    decoys = {
        "another-node": {**own_labels, "cube.node": "another"},
        "another-cluster": {**own_labels, "cube.cluster": "another"},
        "no-task": {key: own_labels[key] for key in ("cube.cluster", "cube.node")},
        "not-a-number": {**own_labels, "cube.attempt": "x"},
        "another-name": own_labels,  # created manually with Cube's labels
    }
    container_ids = []
    try:
        for name, labels in decoys.items():
            decoy: Any = rig.client.create_container(
                IMAGE, ["sleep", "1000"], name=f"{task_id}-{name}", labels=labels
            )
            container_ids.append(decoy["Id"])
            rig.client.start(decoy["Id"])
        assert await rig.driver.recover() == []
        await rig.driver.stop(task_id, 1, "SIGKILL", 0)
        await rig.driver.remove(task_id, keep_logs=False)
        assert all(
            rig.client.inspect_container(decoy)["State"]["Running"] for decoy in container_ids
        )
        # Once this task's exit is reported, the driver has also handled the start events of the
        # unmanaged containers, and any resulting exits.
        other = rig.exits(rig.launch(new_task_id()), 0)
        await run(rig, other)
        await wait_for_report(rig, other, RunState.EXITED)
        assert "started_by_hand" not in caplog.text
    finally:
        for decoy in container_ids:
            rig.client.remove_container(decoy, force=True)


async def test_start_reuses_container_that_was_created_but_never_started(rig: DockerRig) -> None:
    launch = await half_started(rig)
    assert (await rig.driver.inspect(launch.task_id, 1)).state is RunState.GONE
    assert (await rig.driver.start(launch)).state is RunState.RUNNING
    assert len(rig.containers(launch.task_id)) == 1


async def test_recovery_removes_container_that_was_created_but_never_started(
    rig: DockerRig,
) -> None:
    launch = await half_started(rig)
    driver = await rig.restart()
    assert await driver.recover() == []
    assert rig.containers(launch.task_id) == []


async def test_stop_removes_container_that_was_created_but_never_started(rig: DockerRig) -> None:
    launch = await half_started(rig)
    assert (await rig.driver.stop(launch.task_id, 1, "SIGTERM", 1000)).state is RunState.GONE
    assert rig.containers(launch.task_id) == []


async def half_started(rig: DockerRig) -> Launch:
    """Create a container without starting it, as if the agent had died between the two steps."""
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    labels = rig.inspected(launch.task_id)["Config"]["Labels"]
    await rig.driver.stop(launch.task_id, 1, "SIGKILL", 0)
    await rig.driver.remove(launch.task_id, keep_logs=False)
    with pytest.raises(docker.errors.NotFound):
        rig.client.inspect_container(observation.handle)
    rig.client.create_container(
        IMAGE,
        ["sh", "-c", TRAP_SIGTERM + WAIT_FOREVER],
        name=f"{launch.task_name}.cube-{launch.task_id}-1",
        labels=labels,
    )
    return launch


# -- attempts, output, commands -------------------------------------------------------------------


async def test_only_container_of_most_recent_previous_attempt_is_kept_for_its_logs(
    rig: DockerRig,
) -> None:
    task_id = new_task_id()
    for attempt in (1, 2, 3):  # each has other variables, and so needs a container of its own
        await run(rig, rig.prints(rig.launch(task_id, attempt), f"{attempt} a\n{attempt} b\n"))
        await ended(rig, task_id, attempt)
    names = sorted(container["Names"][0] for container in rig.containers(task_id))
    assert names == sorted(
        [f"/{rig.launch(task_id).task_name}.cube-{task_id}-3", f"/cube-logs-{task_id}-2"]
    )
    assert text(await read(rig, task_id)) == "2 a\n2 b\n3 a\n3 b\n"
    assert text(await read(rig, task_id, tail=3)) == "2 b\n3 a\n3 b\n"
    assert text(await read(rig, task_id, tail=1)) == "3 b\n"


async def test_new_attempt_cannot_start_while_previous_one_is_running(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(rig.launch(launch.task_id, 2))
    assert (failed.value.code, failed.value.transient) == ("still_running", True)
    assert await rig.driver.inspect(launch.task_id, 1) == observation


async def test_followed_log_stream_continues_with_output_of_next_attempt(rig: DockerRig) -> None:
    task_id = new_task_id()
    await run(rig, shell(rig.launch(task_id), f"{TRAP_SIGTERM}echo first; {WAIT_FOREVER}"))
    following = rig.driver.logs(task_id, streams=("stdout",), tail=None, since_ms=0, follow=True)
    async with asyncio.timeout(rig.patience_s):
        assert (await anext(following)).data == b"first\n"
        # Stop the first attempt and start the second before reading the log stream again, so that
        # the stream finds the second attempt.
        await rig.driver.stop(task_id, 1, "SIGTERM", 60_000)
        await run(rig, rig.prints(rig.launch(task_id, 2), "second\n"))
        assert [chunk.data async for chunk in following] == [b"second\n"]


async def test_tail_counts_only_lines_of_requested_stream(rig: DockerRig) -> None:
    launch = rig.prints(rig.launch(new_task_id()), "out 1\nout 2\n", "err\n" * 50)
    await run(rig, launch)
    await ended(rig, launch.task_id)
    assert text(await read(rig, launch.task_id, streams=("stdout",), tail=1)) == "out 2\n"


async def test_following_logs_with_tail_option_neither_repeats_nor_drops_lines(
    rig: DockerRig,
) -> None:
    script = f"{TRAP_SIGTERM}i=0; while :; do echo $i; i=$((i+1)); sleep 0.01; done"
    launch = shell(rig.launch(new_task_id()), script)
    await run(rig, launch)
    numbers: list[int] = []
    following = rig.driver.logs(
        launch.task_id, streams=("stdout",), tail=5, since_ms=0, follow=True
    )
    async with asyncio.timeout(rig.patience_s):
        async for chunk in following:
            assert chunk.at_ms > 0 or chunk == END_OF_PAST
            numbers += [int(line) for line in chunk.data.split()]
            if len(numbers) >= 60:
                break
    await following.aclose()  # type: ignore[attr-defined]  # logs() returns a generator
    assert numbers == list(range(numbers[0], numbers[0] + len(numbers)))


async def test_slow_reader_receives_all_of_a_large_output(rig: DockerRig) -> None:
    launch = shell(rig.launch(new_task_id()), "seq 1 100000; head -c 100000 /dev/zero | tr '\\0' x")
    await run(rig, launch)
    await ended(rig, launch.task_id)
    output = bytearray()
    async for chunk in rig.driver.logs(
        launch.task_id, streams=("stdout",), tail=None, since_ms=0, follow=False
    ):
        if len(output) % 7 == 0:
            await asyncio.sleep(0)
        output += chunk.data
    wanted = "".join(f"{number}\n" for number in range(1, 100_001)).encode() + b"x" * 100_000
    assert bytes(output) == wanted


async def test_exec_that_times_out_leaves_no_process_behind(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    before = set(await started_pids(rig, observation.handle))
    argv = ("sh", "-c", "echo begun; sleep 1234 & sleep 1235")
    result = await rig.driver.execute(launch.task_id, 1, argv, 1500)
    assert (result.exit_code, result.output) == (None, b"begun\n")

    async def is_clean() -> bool:
        return not set(processes_in(observation.handle)) - before

    await until(is_clean, rig.patience_s)


async def test_recovery_kills_exec_sessions_of_previous_agent(rig: DockerRig) -> None:
    """Commands started manually or by the current agent must keep running."""
    launch = rig.launch(new_task_id())
    observation = await run(rig, launch)
    order = ExecOrder(argv=("sh", "-c", "sleep 1234 & sleep 1235"))
    lost: Any = await rig.driver.open_exec(launch.task_id, 1, order)
    # Close the connection, as the kernel does when a process is killed.
    lost._connection._writer.transport.abort()
    manual = rig.client.exec_create(observation.handle, ["sleep", "1236"])
    rig.client.exec_start(manual["Id"], detach=True)

    def sleeping() -> set[str]:
        cmdlines = []
        for pid in processes_in(observation.handle):
            with contextlib.suppress(OSError):  # the process has just exited
                cmdlines.append(Path(f"/proc/{pid}/cmdline").read_text())
        return {cmdline.split("\0")[1] for cmdline in cmdlines if cmdline.startswith("sleep\x0012")}

    async def have_started() -> bool:
        return sleeping() == {"1234", "1235", "1236"}

    await until(have_started, rig.patience_s)
    driver = await rig.restart()
    current = await driver.open_exec(launch.task_id, 1, ExecOrder(argv=("sleep", "1237")))

    async def are_two_left() -> bool:
        return sleeping() == {"1236", "1237"}

    await driver.recover()
    await until(are_two_left, rig.patience_s)
    await driver.recover()
    assert rig.client.exec_inspect(manual["Id"])["Running"]
    assert await are_two_left()
    await current.close()


async def test_large_exec_output_is_truncated(rig: DockerRig) -> None:
    launch = rig.launch(new_task_id())
    await run(rig, launch)
    argv = ("sh", "-c", "seq 1 100000; echo; exit 4")
    result = await rig.driver.execute(launch.task_id, 1, argv, 60_000)
    assert result.exit_code == 4
    assert len(result.output) == 4096
    assert result.output.startswith(b"1\n2\n3\n")


async def test_exec_of_missing_command_exits_with_code_126_or_127(
    rig: DockerRig,
) -> None:
    launch = rig.launch(new_task_id())
    await run(rig, launch)
    result = await rig.driver.execute(launch.task_id, 1, ("no-such-command",), 60_000)
    assert result.exit_code in (126, 127)
    assert b"no-such-command" in result.output


async def test_duration_of_docker_api_call_is_reported_with_name_of_operation(
    docker_host: str,
) -> None:
    reported: list[tuple[str, float]] = []
    engine = Engine(DockerSettings(host=docker_host), lambda *answer: reported.append(answer))
    try:
        await engine.call(lambda client: client.containers())
    finally:
        await engine.close()
    assert reported[-1][0] == "list"  # The initial ping is also reported, so check the last entry.
    assert 0 < reported[-1][1] < 60


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can see the engine's log files")
async def test_log_says_when_rotation_may_have_deleted_wanted_output(rig: DockerRig) -> None:
    small = DockerRig(rig.host, DockerSettings(host=rig.host, log_file_bytes=4096))
    await small.open()
    try:
        for lines, is_rotated in ((5, False), (500, True)):
            launch = shell(small.launch(new_task_id()), f"seq {lines}")
            await run(small, launch)
            await ended(small, launch.task_id)
            read = partial(
                small.driver.logs, launch.task_id, streams=("stdout",), tail=None, follow=False
            )
            first, *rest = [chunk async for chunk in read(since_ms=0)]
            assert bool(first.deleted_until_ms) == is_rotated
            since_ms = (first, *rest)[-1].at_ms
            assert not any([chunk.deleted_until_ms async for chunk in read(since_ms=since_ms)])
    finally:
        await small.close()
