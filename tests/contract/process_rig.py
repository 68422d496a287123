"""A test rig that runs one node's process driver, for contract and driver-specific tests."""

import contextlib
import os
import secrets
import shlex
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import pytest

from cube.drivers.process.driver import ProcessDriver
from cube.drivers.process.host import all_stats, is_dead, read_text
from cube.drivers.process.settings import ProcessSettings
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Launch, Observation, RunState
from cube.ports.driver import Driver

CLUSTER = ClusterId("cluster-1")


# a real cgroup v2 hierarchy that is mounted alongside v1 and enforces no limits
UNIFIED = Path("/sys/fs/cgroup/unified")

SETTINGS = ProcessSettings(users=("nobody",))  # The tests run their tasks as this user.


def settings_for(kind: str, tmp_path: Path) -> ProcessSettings:
    """Return settings that use the host's cgroups, no cgroups, or cgroup v2 on a hybrid host."""
    roots = {"no groups": tmp_path / "nothing-mounted-here", "version 2": UNIFIED}
    if kind == "version 2" and not (UNIFIED / "cgroup.controllers").exists():
        pytest.skip("no second hierarchy here")
    return (
        msgspec.structs.replace(SETTINGS, cgroup_root=str(roots[kind]))
        if kind in roots
        else SETTINGS
    )


class WallClock:
    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000


def pids_of(task_id: TaskId) -> set[int]:
    """Return the pids of all live processes that have this task's id in their environment."""
    marker = f"CUBE_TASK_ID={task_id}"
    return {
        pid
        for pid, stat in all_stats().items()
        if not is_dead(stat[0]) and marker in read_text(f"/proc/{pid}/environ").split("\0")
    }


class ProcessRig:
    has_paths = False  # required by tests.contract.file_cases.FileRig
    patience_s = 15.0

    def __init__(self, directory: Path, settings: ProcessSettings | None = None) -> None:
        self.directory = directory
        self.node_id = NodeId(f"node-{secrets.token_hex(4)}")
        # Use a unique parent cgroup, so that leftovers cannot affect other tests and can be
        # removed.
        self.settings = msgspec.structs.replace(
            settings or SETTINGS, cgroup_parent=f"cube-test-{secrets.token_hex(4)}"
        )
        self.changes: list[Observation] = []
        self.process_driver = self._new(CLUSTER, self.node_id)
        self.driver: Driver = self.process_driver

    def _new(self, cluster_id: ClusterId, node_id: NodeId) -> ProcessDriver:
        directory = self.directory / node_id
        return ProcessDriver(cluster_id, node_id, directory, WallClock(), self.settings)

    async def open(self) -> None:
        await self.process_driver.open(self.changes.append)

    async def restart(self) -> Driver:
        await self.kill_agent()
        self.driver = self.process_driver = self._new(CLUSTER, self.node_id)
        await self.open()
        return self.driver

    async def kill_agent(self) -> None:
        # Like a real crash, this closes all of the agent's descriptors without notifying any task.
        await self.process_driver.close()

    async def stranger(self) -> Driver:
        stranger = self._new(ClusterId("cluster-2"), NodeId("node-stranger"))
        await stranger.open(self.changes.append)
        return stranger

    def launch(self, task_id: TaskId, attempt: int = 1) -> Launch:
        return Launch(
            cluster_id=CLUSTER,
            node_id=self.node_id,
            task_id=task_id,
            task_name="job.group.1",
            job="job",
            group="group",
            attempt=attempt,
            command=("sleep", "1000"),
            env={"CUBE_TASK_ID": task_id},
        )

    def work(self, task_id: TaskId) -> Path:
        """Return the task's working directory. The task cannot enter any other test directory."""
        return self.directory / self.node_id / task_id / "work"

    def shell(self, launch: Launch, script: str) -> Launch:
        return msgspec.structs.replace(launch, command=("sh", "-c", script))

    def runs(self, launch: Launch, script: str) -> Launch:
        return self.shell(launch, script)

    def exits(self, launch: Launch, code: int) -> Launch:
        return self.shell(launch, f"exit {code}")

    def prints(self, launch: Launch, stdout: str, stderr: str = "") -> Launch:
        script = f"printf %s {shlex.quote(stdout)}; printf %s {shlex.quote(stderr)} >&2"
        return self.shell(launch, script)

    def prints_forever(self, launch: Launch, line: str) -> Launch:
        return self.shell(launch, f"while :; do echo {shlex.quote(line)}; sleep 0.02; done")

    def ignores_sigterm(self, launch: Launch) -> Launch:
        return self.shell(launch, "trap '' TERM; echo ready; while :; do sleep 0.05; done")

    def forks(self, launch: Launch) -> Launch:
        script = "sleep 1000 & setsid sleep 1000 & sleep 0.1; echo ready; wait"
        return self.shell(launch, script)

    def cannot_start(self, launch: Launch) -> Launch:
        return msgspec.structs.replace(launch, command=("no-such-command-here",))

    def argv_that_prints(self, text: str, code: int) -> tuple[str, ...]:
        return ("sh", "-c", f"echo {shlex.quote(text)}; exit {code}")

    def argv_that_never_exits(self) -> tuple[str, ...]:
        return ("sleep", "1000")

    def argv_that_copies(self) -> tuple[str, ...]:
        return ("cat",)

    def argv_that_prints_terminal_size(self) -> tuple[str, ...]:
        return ("sh", "-c", "while :; do stty size; sleep 0.1; done")

    def argv_that_floods_stdout(self) -> tuple[str, ...]:
        return ("sh", "-c", "head -c 67108864 /dev/zero | tr '\\0' x")

    async def process_count(self, task_id: TaskId) -> int:
        return len(pids_of(task_id))

    async def clean_up(self) -> None:
        driver = self.process_driver
        if driver.fault:
            await driver.open(self.changes.append)
        for observation in await driver.recover():
            if observation.state is RunState.RUNNING:
                await driver.stop(observation.task_id, observation.attempt, "SIGKILL", 0)
            await driver.remove(observation.task_id, keep_logs=False)
        await driver.close()
        for controller in ("", "cpu", "memory", "pids"):
            parent = Path(self.settings.cgroup_root) / controller / self.settings.cgroup_parent
            for home in (*(parent.iterdir() if parent.is_dir() else ()), parent):
                with contextlib.suppress(OSError):
                    os.rmdir(home)


@contextlib.contextmanager
def open_directory() -> Iterator[Path]:
    """Yield a temporary directory that every user can enter, unlike pytest's directories."""
    with tempfile.TemporaryDirectory(prefix="cube-test-") as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


@contextlib.asynccontextmanager
async def process_rig(
    directory: Path, settings: ProcessSettings | None = None
) -> AsyncIterator[ProcessRig]:
    rig = ProcessRig(directory, settings)
    await rig.open()
    try:
        yield rig
    finally:
        await rig.clean_up()
