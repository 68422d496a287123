"""Tests for container options common in compose files: terminals, sysctls and memory."""

import msgspec
import pytest

from cube.drivers.docker.driver import DockerSettings
from cube.model.job import DockerOptions, MountSpec, MountType
from tests.contract.docker_rig import DockerRig, run, shell
from tests.contract.driver_cases import ended, new_task_id, read, text

pytestmark = pytest.mark.docker

TERMINAL = DockerOptions(init=False, tty=True, stdin_open=True)


async def test_terminal_output_is_logged_as_stdout_lines_with_timestamps(rig: DockerRig) -> None:
    script = "test -t 0 && test -t 1 && echo one; echo two >&2; head -c 40000 /dev/zero | tr '\\0' x; echo"
    launch = msgspec.structs.replace(shell(rig.launch(new_task_id()), script), docker=TERMINAL)
    await run(rig, launch)
    await ended(rig, launch.task_id)
    chunks = await read(rig, launch.task_id)
    assert text(chunks) == f"one\ntwo\n{'x' * 40_000}\n"
    assert {chunk.stream for chunk in chunks} == {"stdout"}
    assert all(chunk.at_ms for chunk in chunks)


async def test_shell_with_open_stdin_keeps_running(rig: DockerRig) -> None:
    launch = msgspec.structs.replace(
        rig.launch(new_task_id()), command=("sh",), docker=TERMINAL, stop_signal="SIGKILL"
    )
    await run(rig, launch)
    result = await rig.driver.execute(launch.task_id, 1, ("pidof", "sh"), 30_000)
    assert result.output.split() == [b"1"]


async def test_options_for_sysctls_dns_and_namespaces_are_applied_to_container(
    docker_host: str,
) -> None:
    rig = DockerRig(docker_host, DockerSettings(host=docker_host, allow=("host_namespaces",)))
    await rig.open()
    try:
        script = (
            "cat /proc/sys/net/core/somaxconn /proc/sys/kernel/shm_rmid_forced; hostname; id -G; "
            "grep -E '^(search|options)' /etc/resolv.conf; "
            "cp /bin/busybox /run/true && /run/true && echo runs; "
            "ls -d /proc/[0-9]* 2>/dev/null | wc -l"
        )
        launch = msgspec.structs.replace(
            shell(rig.launch(new_task_id()), script),
            mounts=(MountSpec(MountType.TMPFS, "/run", size_bytes=8 << 20, exec=True),),
            docker=DockerOptions(
                sysctls={"net.core.somaxconn": "77", "kernel.shm_rmid_forced": "1"},
                hostname="my_app",
                group_add=("44",),
                dns_search=("a.example",),
                dns_opt=("use-vc",),
                pid="host",
            ),
        )
        await run(rig, launch)
        await ended(rig, launch.task_id)
        *lines, processes = text(await read(rig, launch.task_id)).splitlines()
        assert lines[:3] == ["77", "1", "my_app"]
        assert "44" in lines[3].split()
        assert sorted(lines[4:]) == ["options use-vc", "runs", "search a.example"]
        assert int(processes) > 3
    finally:
        await rig.close()


async def test_unconfined_system_paths_are_not_covered_by_mounts(docker_host: str) -> None:
    rig = DockerRig(docker_host, DockerSettings(host=docker_host, allow=("security_opt",)))
    await rig.open()
    try:
        for options, expected in (((), "covered\n"), (("systempaths=unconfined",), "open\n")):
            script = "grep -q ' /proc/' /proc/mounts && echo covered || echo open"
            launch = msgspec.structs.replace(
                shell(rig.launch(new_task_id()), script), docker=DockerOptions(security_opt=options)
            )
            await run(rig, launch)
            await ended(rig, launch.task_id)
            assert text(await read(rig, launch.task_id)) == expected
    finally:
        await rig.close()


async def test_memory_reservation_does_not_act_as_limit(rig: DockerRig) -> None:
    script = "dd if=/dev/zero of=/dev/null bs=200M count=1 2>/dev/null && echo enough; sleep 1000"
    # The Docker engine rejects memory reservations below 6 MiB.
    for reserved in (1 << 20, 64 << 20):
        launch = msgspec.structs.replace(
            shell(rig.launch(new_task_id()), script), memory_bytes=reserved, memory_limit_bytes=0
        )
        await run(rig, launch)
        stats = await rig.driver.stats(launch.task_id, 1)
        assert stats.memory_limit_bytes is None, "the host's memory is not the task's limit"
        output = rig.driver.logs(
            launch.task_id, streams=("stdout",), tail=None, since_ms=0, follow=True
        )
        async for chunk in output:
            assert chunk.data == b"enough\n"
            break
