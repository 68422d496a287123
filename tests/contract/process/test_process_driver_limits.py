"""Tests for resource, disk and log limits in the process driver, and for per-task overhead."""

import contextlib
import json
import os
import resource
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.drivers.process.fork_server import BOOTSTRAP
from cube.drivers.process.host import cgroup_pids
from cube.drivers.process.settings import ProcessSettings
from cube.drivers.process.spawning import PACKAGE_ROOT
from cube.model.errors import DriverFailed
from cube.model.job import Ulimit
from cube.model.launch import RunState
from tests.contract.driver_cases import (
    NEVER_MS,
    ended,
    new_task_id,
    read,
    text,
    until,
    wait_for_output,
)
from tests.contract.process_rig import ProcessRig, pids_of, process_rig
from tests.support.drivers.driver_launch import (
    MIB,
    changed,
    limited,
    needs_root,
    output_of,
    rig,
)

__all__ = ["limited", "rig"]  # re-export the pytest fixtures

# -- limits -----------------------------------------------------------------------------------------


@needs_root
@pytest.mark.root
async def test_task_over_memory_limit_is_reported_as_oom_killed(limited: ProcessRig) -> None:
    launch = limited.launch(new_task_id())
    memory_hog = (
        "b = bytearray(200 << 20)\nfor i in range(0, len(b), 4096): b[i] = 1\nprint('survived')"
    )
    launch = changed(
        launch, command=(sys.executable, "-c", memory_hog), memory_limit_bytes=32 * MIB
    )
    await limited.driver.start(launch)
    observation = await ended(limited, launch.task_id)
    assert (observation.exit_code, observation.oom_killed) == (137, True)
    within = changed(launch, task_id=new_task_id(), memory_limit_bytes=400 * MIB)
    assert await output_of(limited, within) == "survived\n"


@needs_root
@pytest.mark.root
async def test_oom_kills_of_child_processes_are_reported_while_task_keeps_running(
    tmp_path: Path,
) -> None:
    async with process_rig(tmp_path / "tasks", ProcessSettings(memory_check_ms=50)) as rig:
        if "memory" not in (await rig.driver.fingerprint()).attributes.get(
            "cgroup_controllers", ""
        ):
            pytest.skip("no limits of memory here")
        allocate = f"{shlex.quote(sys.executable)} -c 'b = bytearray(200 << 20)'"
        launch = rig.shell(
            rig.launch(new_task_id()), f"{allocate}; {allocate}; echo ready; sleep 1000"
        )
        await rig.driver.start(changed(launch, memory_limit_bytes=32 * MIB))
        await wait_for_output(rig, launch.task_id, "ready\n")
        observation = await rig.driver.inspect(launch.task_id, 1)
        assert (observation.state, observation.oom_killed, observation.oom_kills) == (
            RunState.RUNNING,
            False,
            2,
        )

        async def was_reported() -> bool:
            return bool(rig.changes)

        await until(was_reported, rig.patience_s)
        assert {(hint.task_id, hint.attempt, hint.state) for hint in rig.changes} == {
            (launch.task_id, 1, RunState.RUNNING)
        }
        await rig.restart()
        assert await rig.driver.recover() == [observation]


@needs_root
@pytest.mark.root
async def test_fork_fails_when_task_reaches_pids_limit(limited: ProcessRig) -> None:
    script = "for i in 1 2 3 4 5 6 7 8; do sleep 1000 & done; wait"
    launch = changed(limited.shell(limited.launch(new_task_id()), script), pids_limit=5)
    await limited.driver.start(launch)

    async def is_refused() -> bool:
        return "fork" in text(await read(limited, launch.task_id)).lower()

    await until(is_refused, limited.patience_s)
    assert len(pids_of(launch.task_id)) <= 5
    await limited.driver.stop(launch.task_id, 1, "SIGKILL", 0)
    assert pids_of(launch.task_id) == set()


@needs_root
@pytest.mark.root
async def test_fork_bomb_can_be_stopped(limited: ProcessRig) -> None:
    bomb = "import os\nwhile True:\n try: os.fork()\n except OSError: pass\n"
    launch = limited.launch(new_task_id())
    launch = changed(launch, command=(sys.executable, "-c", bomb), pids_limit=64, cpu_max_milli=500)
    await limited.driver.start(launch)

    async def is_full() -> bool:
        return len(pids_of(launch.task_id)) > 50

    await until(is_full, limited.patience_s)
    observation = await limited.driver.stop(launch.task_id, 1, "SIGTERM", 50)
    assert observation.state is RunState.EXITED
    assert pids_of(launch.task_id) == set()


@needs_root
@pytest.mark.root
async def test_cgroup_limits_apply_to_task_but_not_to_supervisor(limited: ProcessRig) -> None:
    launch = changed(
        limited.launch(new_task_id()),
        cpu_milli=500,
        cpu_max_milli=250,
        memory_limit_bytes=64 * MIB,
        pids_limit=20,
    )
    observation = await limited.driver.start(launch)
    groups = limited.process_driver.cgroup_directories(launch.task_id, 1)
    wanted = {
        "1": {
            "cpu.shares": "512",
            "cpu.cfs_quota_us": "25000",
            "memory.limit_in_bytes": str(64 * MIB),
            "pids.max": "20",
        },
        "2": {
            "cpu.weight": "20",
            "cpu.max": "25000 100000",
            "memory.max": str(64 * MIB),
            "pids.max": "20",
        },
    }[limited.process_driver.cgroup_version]
    actual = {
        file.name: file.read_text().strip()
        for group in groups
        for file in Path(group).iterdir()
        if file.name in wanted
    }
    assert actual == wanted
    for group in groups:
        assert cgroup_pids([group]) == {int(observation.handle)}
    await limited.driver.stop(launch.task_id, 1, "SIGTERM", NEVER_MS)
    assert not any(Path(group).exists() for group in groups)


@needs_root
@pytest.mark.root
async def test_start_fails_when_kernel_rejects_cgroup_limit(limited: ProcessRig) -> None:
    launch = changed(limited.exits(limited.launch(new_task_id()), 0), memory_limit_bytes=-5)
    with pytest.raises(DriverFailed) as failed:
        await limited.driver.start(launch)
    assert failed.value.code == "limits_not_set"
    assert (await limited.driver.inspect(launch.task_id, 1)).state is RunState.GONE


async def test_fingerprint_reports_cgroup_support_of_host(rig: ProcessRig, tmp_path: Path) -> None:
    info = await rig.driver.fingerprint()
    assert info.attributes["cgroup"] == rig.process_driver.cgroup_version
    settings = ProcessSettings(cgroup_root=str(tmp_path / "nothing"))
    async with process_rig(tmp_path / "other", settings) as other:
        info = await other.driver.fingerprint()
        assert (info.healthy, info.attributes["cgroup"]) == (True, "none")
        assert "not mounted" in info.attributes["cgroup_reason"]


async def test_driver_is_unhealthy_if_its_directory_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "tasks").write_text("in the way")
    rig = ProcessRig(tmp_path / "tasks")
    await rig.open()
    info = await rig.driver.fingerprint()
    assert not info.healthy
    assert str(tmp_path) in info.reason
    await rig.driver.close()


async def test_ulimits_apply_to_task_and_to_exec(rig: ProcessRig) -> None:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    limits = (Ulimit("core", 0, 0), Ulimit("nofile", 64, 128), Ulimit("fsize", -1, -1))
    script = "ulimit -c; ulimit -Sn; ulimit -Hn; ulimit -f; echo ready; sleep 1000"
    launch = changed(rig.shell(rig.launch(new_task_id()), script), ulimits=limits)
    assert hard == resource.RLIM_INFINITY or hard >= 128
    await rig.driver.start(launch)
    await wait_for_output(rig, launch.task_id, "ready\n")
    assert text(await read(rig, launch.task_id)).split()[:-1] == ["0", "64", "128", "unlimited"]
    result = await rig.driver.execute(launch.task_id, 1, ("sh", "-c", "ulimit -Hn"), NEVER_MS)
    assert result.output == b"128\n"
    plain = rig.shell(rig.launch(new_task_id()), "ulimit -Hn")
    assert await output_of(rig, plain) == f"{'unlimited' if hard < 0 else hard}\n"


@needs_root
@pytest.mark.root
async def test_ulimit_above_agent_hard_limit_is_applied_or_fails_with_reason(
    rig: ProcessRig,
) -> None:
    """Root can raise a hard limit, even for another user, unless it lacks CAP_SYS_RESOURCE."""
    hard = resource.getrlimit(resource.RLIMIT_SIGPENDING)[1]
    assert hard >= 0
    limits = (Ulimit("sigpending", hard + 1, hard + 2),)
    launch = rig.shell(rig.launch(new_task_id()), "grep 'pending signals' /proc/self/limits")
    launch = changed(launch, ulimits=limits, user="nobody")
    if is_permitted("ulimit -Hi unlimited"):
        assert (await output_of(rig, launch)).split()[3:5] == [str(hard + 1), str(hard + 2)]
        return
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(launch)
    assert (failed.value.code, failed.value.transient) == ("limits_not_set", False)
    assert f"ulimits.sigpending to {hard + 1} (hard: {hard + 2})" in failed.value.message
    assert f"agent's hard limit of {hard}" in failed.value.message


def is_permitted(script: str) -> bool:
    """Return True if the current user can run the shell script successfully on this host."""
    return subprocess.run(["bash", "-c", script], check=False, capture_output=True).returncode == 0


async def test_task_fails_to_start_if_ulimit_exceeds_kernel_maximum(rig: ProcessRig) -> None:
    kernel_max = int(Path("/proc/sys/fs/nr_open").read_text())
    launch = rig.launch(new_task_id())
    launch = changed(launch, ulimits=(Ulimit("nofile", 10, kernel_max + 1),))
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.start(launch)
    assert (failed.value.code, failed.value.transient) == ("limits_not_set", False)


async def test_task_does_not_inherit_oom_score_of_its_supervisor(
    rig: ProcessRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Raise the supervisor's OOM score, because lowering it would require privileges.
    setting = "cube.drivers.process.supervisor.OOM_SCORE_ADJ = b'500'; main()"
    bootstrap = BOOTSTRAP.replace("main()", f"import cube.drivers.process.supervisor; {setting}")
    monkeypatch.setattr("cube.drivers.process.forking.BOOTSTRAP", bootstrap)
    launch = rig.shell(rig.launch(new_task_id()), "cat /proc/self/oom_score_adj")
    assert await output_of(rig, launch) == "0\n"


@pytest.mark.parametrize("reserved_bytes", [0, 64 << 20, 4 << 30])
async def test_task_has_the_default_oom_score_whatever_it_reserves(
    rig: ProcessRig, reserved_bytes: int
) -> None:
    launch = rig.shell(rig.launch(new_task_id()), "cat /proc/self/oom_score_adj")
    assert await output_of(rig, changed(launch, memory_bytes=reserved_bytes)) == "0\n"


async def test_supervisor_is_not_killed_before_its_task_when_memory_runs_out(
    rig: ProcessRig,
) -> None:
    own = Path("/proc/self/oom_score_adj")
    before = own.read_text().strip()
    own.write_text("300")
    try:
        launch = rig.shell(rig.launch(new_task_id()), "cat /proc/self/oom_score_adj; sleep 1000")
        observation = await rig.driver.start(launch)
    finally:
        own.write_text(before)
    await wait_for_output(rig, launch.task_id, "0\n")
    exec_result = await rig.driver.execute(
        launch.task_id, 1, ("cat", "/proc/self/oom_score_adj"), NEVER_MS
    )
    assert exec_result.output == b"0\n"
    parent = Path(f"/proc/{observation.handle}/stat").read_text().rpartition(")")[2].split()[1]
    # Even if a supervisor cannot lower its OOM score, it must not be more likely to be killed than
    # its task.
    wanted = "-998" if is_permitted("echo -998 > /proc/self/oom_score_adj") else "0"
    assert Path(f"/proc/{parent}/oom_score_adj").read_text().strip() == wanted


# -- disk -------------------------------------------------------------------------------------------

FAST_DISK_POLL = ProcessSettings(disk_check_ms=50)


async def test_task_over_disk_limit_is_killed_and_restarted_with_empty_directory(
    tmp_path: Path,
) -> None:
    async with process_rig(tmp_path / "tasks", FAST_DISK_POLL) as rig:
        task_id = new_task_id()
        # Write the file elsewhere and move it into place, so that the disk usage check never sees a
        # partial file.
        (tmp_path / "big").write_bytes(bytes(2_000_000))
        launch = rig.shell(rig.launch(task_id), "exec sleep 1000")
        await rig.driver.start(changed(launch, disk_bytes=MIB))
        (tmp_path / "big").rename(rig.directory / rig.node_id / task_id / "work" / "big")
        observation = await ended(rig, task_id)
        assert (observation.exit_code, observation.reason, observation.oom_killed) == (
            137,
            "disk_exceeded",
            False,
        )
        assert "uses 1.9 MiB (2" in observation.message
        assert observation.message.endswith("; its disk limit is 1 MiB")
        assert await rig.driver.inspect(task_id, 1) == observation
        await rig.restart()  # A restarted agent reports the same result.
        assert await rig.driver.recover() == [observation]
        launch = changed(rig.shell(rig.launch(task_id, 2), "ls; sleep 1000"), disk_bytes=MIB)
        await rig.driver.start(launch)

        async def was_measured() -> bool:
            return rig.process_driver.disk_watch.scan_count >= 2

        await until(was_measured, rig.patience_s)
        assert (await rig.driver.inspect(task_id, 2)).state is RunState.RUNNING
        assert text(await read(rig, task_id)) == "", "the directory was emptied"


async def test_recovered_task_is_killed_for_disk_usage_only_if_it_has_a_limit(
    tmp_path: Path,
) -> None:
    async with process_rig(tmp_path / "tasks", FAST_DISK_POLL) as rig:
        script = (
            "while [ ! -e go ]; do sleep 0.01; done; head -c 2000000 /dev/zero > big; sleep 1000"
        )
        limited, free = rig.shell(rig.launch(new_task_id()), script), rig.launch(new_task_id())
        await rig.driver.start(changed(limited, disk_bytes=MIB))
        await rig.driver.start(rig.shell(free, script))
        await rig.restart()
        assert len(await rig.driver.recover()) == 2
        for launch in (limited, free):
            (rig.directory / rig.node_id / launch.task_id / "work" / "go").touch()
        assert (await ended(rig, limited.task_id)).reason == "disk_exceeded"
        assert (await rig.driver.inspect(free.task_id, 1)).state is RunState.RUNNING

        async def was_reported() -> bool:
            return bool(rig.changes)

        await until(was_reported, rig.patience_s)
        assert {(observation.task_id, observation.reason) for observation in rig.changes} == {
            (limited.task_id, "disk_exceeded")
        }


# -- output and per-task overhead ------------------------------------------------------------------


async def test_logs_of_task_with_heavy_output_stay_within_size_limit(tmp_path: Path) -> None:
    settings = ProcessSettings(log_segment_bytes=MIB, log_segments=2)
    async with process_rig(tmp_path / "tasks", settings) as rig:
        script = (
            "yes 'out out out out' | head -c 150000000; yes err | head -c 10000000 >&2; echo end"
        )
        launch = rig.shell(rig.launch(new_task_id()), script)
        await rig.driver.start(launch)
        assert (await ended(rig, launch.task_id)).exit_code == 0
        logs = rig.directory / rig.node_id / launch.task_id / "logs"
        assert sum(file.stat().st_size for file in logs.iterdir()) < 4.6 * MIB
        out = text(await read(rig, launch.task_id, streams=("stdout",)))
        assert len(out) > 0.9 * MIB
        assert out.endswith("out out out out\nend\n")
        assert text(await read(rig, launch.task_id, streams=("stdout",), tail=1)) == "end\n"


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a 1 MiB file system and yield its path."""
    disk = tmp_path / "disk"
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=1m,mode=755", "cube-test", str(disk)]
    if os.geteuid() != 0 or subprocess.run(mount, check=False, capture_output=True).returncode != 0:
        pytest.skip("needs root, and leave to mount")
    yield disk
    subprocess.run(["umount", "-l", str(disk)], check=True)


def fill(disk: Path) -> Path:
    """Fill the disk with one file and return that file's path."""
    path = disk / "filler"
    with contextlib.suppress(OSError), path.open("wb", buffering=0) as file:
        while file.write(b"x" * 4096):
            pass
    return path


@pytest.mark.root
async def test_exit_code_is_recorded_even_when_disk_is_full(small_disk: Path) -> None:
    async with process_rig(small_disk / "tasks") as rig:
        task_id = new_task_id()
        script = "while [ ! -e go ]; do sleep 0.01; done; yes | head -c 3000000; exit 41"
        lost, kept = rig.launch(new_task_id()), rig.shell(rig.launch(task_id), script)
        await rig.driver.start(lost)
        await rig.driver.start(kept)
        (rig.work(task_id) / "go").touch()
        filler = fill(small_disk)
        observation = await ended(rig, task_id)
        assert (observation.exit_code, observation.reason) == (41, "")

        with pytest.raises(DriverFailed) as failed:
            await rig.driver.start(rig.launch(new_task_id()))
        assert failed.value.transient

        claim = rig.directory / rig.node_id / lost.task_id / "attempts" / "1" / "claim.json"
        os.kill(int(json.loads(claim.read_text())["supervisor_pid"]), signal.SIGKILL)
        assert (await ended(rig, lost.task_id)).reason == "supervisor_lost"
        filler.unlink()
        await rig.driver.start(rig.launch(task_id, 2))


@pytest.mark.root
async def test_exceeded_disk_limit_is_reported_even_when_disk_is_too_full_to_record_it(
    small_disk: Path,
) -> None:
    async with process_rig(small_disk / "tasks", FAST_DISK_POLL) as rig:
        script = "yes > fill; echo full > full; sleep 1000"
        launch = rig.shell(rig.launch(new_task_id()), script)
        await rig.driver.start(changed(launch, disk_bytes=100_000))
        observation = await ended(rig, launch.task_id)
        assert (observation.exit_code, observation.reason) == (137, "disk_exceeded")
        again = changed(rig.shell(rig.launch(launch.task_id, 2), "ls"), disk_bytes=100_000)
        await rig.driver.start(again)
        assert (await ended(rig, launch.task_id, 2)).exit_code == 0


async def test_binary_task_output_is_preserved(rig: ProcessRig) -> None:
    launch = rig.shell(rig.launch(new_task_id()), "head -c 100000 /dev/urandom | tee copy")
    await rig.driver.start(launch)
    await ended(rig, launch.task_id)
    copy = rig.directory / rig.node_id / launch.task_id / "work" / "copy"
    assert b"".join(c.data for c in await read(rig, launch.task_id)) == copy.read_bytes()


async def test_log_timestamps_come_from_host_clock(rig: ProcessRig) -> None:
    launch = rig.prints(rig.launch(new_task_id()), "x\n")
    await rig.driver.start(launch)
    observation = await ended(rig, launch.task_id)
    (chunk,) = await read(rig, launch.task_id)
    assert observation.started_at_ms <= chunk.at_ms <= observation.finished_at_ms
    assert await read(rig, launch.task_id, since_ms=chunk.at_ms) == [chunk]
    assert await read(rig, launch.task_id, since_ms=chunk.at_ms + 1) == []


async def test_supervisor_uses_little_memory_and_few_file_descriptors(rig: ProcessRig) -> None:
    launch = rig.launch(new_task_id())
    observation = await rig.driver.start(launch)
    parent = Path(f"/proc/{observation.handle}/stat").read_text().rpartition(")")[2].split()[1]
    pages = int(Path(f"/proc/{parent}/statm").read_text().split()[1])
    assert pages * resource.getpagesize() < 14 * MIB
    assert sorted(os.listdir(f"/proc/{parent}/fd"), key=int)[:3] == ["0", "1", "2"]
    # expected file descriptors: 3 standard streams, 2 wake-up descriptors, 2 pipes and 2 pairs of
    # files
    assert len(os.listdir(f"/proc/{parent}/fd")) <= 11


def test_supervisor_imports_no_heavy_modules() -> None:
    program = (
        "import sys; sys.path.insert(0, sys.argv[1]); "
        "import cube.drivers.process.fork_server; print(*sys.modules)"
    )
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", program, PACKAGE_ROOT],
        capture_output=True,
        check=True,
        text=True,
    )
    modules = set(done.stdout.split())
    heavy = {"json", "re", "enum", "contextlib", "typing", "asyncio", "msgspec", "subprocess"}
    assert modules & heavy == set()
    assert {name for name in modules if name.startswith("cube.drivers.")} == {
        "cube.drivers.process",
        *(
            f"cube.drivers.process.{name}"
            for name in ("fork_server", "supervisor", "command", "host", "lease", "output", "wire")
        ),
    }
