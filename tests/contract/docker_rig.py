"""A test rig that runs the Docker driver against a real engine, using the busybox image."""

import atexit
import contextlib
import functools
import os
import secrets
from pathlib import Path
from typing import Any

import docker
import docker.errors
import msgspec

from cube.drivers.docker import networks
from cube.drivers.docker.driver import DockerDriver, DockerSettings
from cube.drivers.docker.engine import transport
from cube.drivers.docker.engine.settings import OwnRegistry
from cube.host.system_clock import SystemClock
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.job import DockerOptions
from cube.model.launch import Launch, Observation
from cube.ports.driver import Driver
from tests.contract.driver_cases import until
from tests.contract.private_engine import add_image, private_engine

ENGINE_ENV = "CUBE_TEST_DOCKER_HOST"
DEFAULT_HOST = "unix:///var/run/docker.sock"
IMAGE = "busybox:latest"
PROBE_S = 30

# A shell that runs as PID 1 ignores SIGTERM unless it sets a trap.
TRAP_SIGTERM = "trap 'exit 0' TERM; "
WAIT_FOREVER = "while :; do sleep 1000 & wait $!; done"

# A forked child drops atexit's references. Without this one, it would stop its parent's engine.
_UNTIL_EXIT = contextlib.ExitStack()
atexit.register(_UNTIL_EXIT.close)


def shell(launch: Launch, script: str) -> Launch:
    return msgspec.structs.replace(launch, command=("sh", "-c", script))


def connect(host: str) -> docker.APIClient:
    """Return a plain Docker client, for inspecting the engine independently of the driver."""
    return transport.connect(host.removeprefix("unix://"), PROBE_S)


@functools.cache
def engine_for_tests() -> str:
    """Return the address of an engine that has the image, or skip the test.

    Each test process starts an engine of its own, because tests remove images and count containers. An
    installed engine is used only if CUBE_TEST_DOCKER_HOST names it.
    """
    if host := os.environ.get(ENGINE_ENV):
        add_image(host)
        return host
    return _UNTIL_EXIT.enter_context(private_engine("--net", "bridge")).host


class DockerRig:
    """An implementation of tests.contract.driver_cases.Rig for the Docker engine at `host`."""

    has_paths = True  # required by tests.contract.file_cases.FileRig
    # generous timeout to allow for a heavily loaded machine; starting a task normally takes 0.3 s
    patience_s = 60.0

    def __init__(
        self,
        host: str,
        settings: DockerSettings | None = None,
        registry: OwnRegistry = OwnRegistry(),  # noqa: B008 - frozen
    ) -> None:
        self._own_registry = registry
        self.host = host
        self.cluster_id = ClusterId(f"test-{secrets.token_hex(4)}")
        self.node_id = NodeId(f"node-{secrets.token_hex(4)}")
        self.settings = settings or DockerSettings(host=host)
        self.changes: list[Observation] = []
        # left untyped, because the tests use parts of the client that are missing from the type
        # stubs
        self.client: Any = connect(host)
        self.driver: Driver = self._new_driver()
        self._generation = 0

    async def open(self) -> None:
        """Open the driver and record its change notifications until kill_agent() is called."""
        generation = self._generation

        def on_change(observation: Observation) -> None:
            if generation == self._generation:
                self.changes.append(observation)

        await self.driver.open(on_change)

    async def restart(self) -> Driver:
        await self.kill_agent()
        self.driver = self._new_driver()
        await self.open()
        return self.driver

    async def kill_agent(self) -> None:
        # close() sends nothing, so to the engine it looks as if the agent was killed.
        self._generation += 1
        await self.driver.close()

    async def stranger(self) -> Driver:
        driver = DockerDriver(
            ClusterId("another-cluster"), NodeId("another-node"), self.settings, SystemClock()
        )
        await driver.open(lambda _: None)
        return driver

    async def close(self) -> None:
        await self.driver.close()
        for container in self.containers():
            with contextlib.suppress(docker.errors.NotFound):
                self.client.remove_container(container["Id"], force=True, v=True)
        networks.sweep(self.client, self.cluster_id)
        self.client.close()

    def _new_driver(self) -> DockerDriver:
        return DockerDriver(
            self.cluster_id, self.node_id, self.settings, SystemClock(), registry=self._own_registry
        )

    def containers(self, task_id: TaskId | None = None) -> list[dict[str, Any]]:
        """Return the engine's containers that belong to this test harness's cluster."""
        labels = [f"cube.cluster={self.cluster_id}"]
        if task_id is not None:
            labels.append(f"cube.task={task_id}")
        listed: list[dict[str, Any]] = self.client.containers(all=True, filters={"label": labels})
        return listed

    def inspected(self, task_id: TaskId, attempt: int = 1) -> dict[str, Any]:
        suffix = f"cube-{task_id}-{attempt}"
        ids = (item["Id"] for item in self.containers(task_id) if item["Names"][0].endswith(suffix))
        found: dict[str, Any] = self.client.inspect_container(next(ids, suffix))
        return found

    def launch(self, task_id: TaskId, attempt: int = 1) -> Launch:
        return Launch(
            cluster_id=self.cluster_id,
            node_id=self.node_id,
            task_id=task_id,
            task_name="job.group.0",
            job="job",
            group="group",
            attempt=attempt,
            image=IMAGE,
            command=("sh", "-c", TRAP_SIGTERM + WAIT_FOREVER),
            memory_limit_bytes=32 << 20,
            pids_limit=64,
        )

    def runs(self, launch: Launch, script: str) -> Launch:
        return shell(launch, TRAP_SIGTERM + script)

    def exits(self, launch: Launch, code: int) -> Launch:
        return shell(launch, f"exit {code}")

    def prints(self, launch: Launch, stdout: str, stderr: str = "") -> Launch:
        script = 'printf %s "$OUT"; printf %s "$ERR" >&2'
        env = {"OUT": stdout, "ERR": stderr}
        return msgspec.structs.replace(shell(launch, script), env=env)

    def prints_forever(self, launch: Launch, line: str) -> Launch:
        return shell(launch, f"{TRAP_SIGTERM}while :; do echo {line}; sleep 0.1 & wait $!; done")

    def ignores_sigterm(self, launch: Launch) -> Launch:
        return shell(launch, f"trap '' TERM; echo ready; {WAIT_FOREVER}")

    def forks(self, launch: Launch) -> Launch:
        return shell(
            launch,
            f"{TRAP_SIGTERM}sleep 1000 & setsid sleep 1000 & sleep 0.2; echo ready; {WAIT_FOREVER}",
        )

    def cannot_start(self, launch: Launch) -> Launch:
        """Return a launch spec for a nonexistent command, with Docker's init process disabled.

        With an init process, the container would start and then exit with code 127. See
        test_docker_driver.py.
        """
        without = DockerOptions(init=False)
        return msgspec.structs.replace(launch, command=("/no/such/command",), docker=without)

    def argv_that_prints(self, text: str, code: int) -> tuple[str, ...]:
        return ("sh", "-c", f"echo {text}; exit {code}")

    def argv_that_never_exits(self) -> tuple[str, ...]:
        return ("sleep", "1234")

    def argv_that_copies(self) -> tuple[str, ...]:
        return ("cat",)

    def argv_that_prints_terminal_size(self) -> tuple[str, ...]:
        return ("sh", "-c", "while :; do stty size; sleep 0.1; done")

    def argv_that_floods_stdout(self) -> tuple[str, ...]:
        return ("sh", "-c", "head -c 67108864 /dev/zero | tr '\\0' x")

    async def process_count(self, task_id: TaskId) -> int:
        """Count the task's processes, after waiting for each container's command to start."""
        ids = [container["Id"] for container in self.containers(task_id)]
        return sum([len(await started_pids(self, container_id)) for container_id in ids])


def with_options(launch: Launch, **options: Any) -> Launch:
    return msgspec.structs.replace(launch, docker=DockerOptions(**options))


async def run(rig: DockerRig, launch: Launch) -> Observation:
    await rig.driver.prepare(launch)
    return await rig.driver.start(launch)


async def started_pids(rig: DockerRig, container_id: str) -> list[int]:
    """Return a container's pids, waiting first until its init process has started the command."""

    async def has_started() -> bool:
        # Inspect the container each time, because it may exit during the wait.
        details = rig.client.inspect_container(container_id)
        if not details["State"]["Running"]:
            return True
        return len(processes_in(container_id)) >= 1 + bool(details["HostConfig"]["Init"])

    await until(has_started, rig.patience_s)
    return processes_in(container_id)


def processes_in(container_id: str) -> list[int]:
    """Return the pids on this host that are in the container's cgroup."""
    pids = []
    for path in Path("/proc").glob("[0-9]*/cgroup"):
        with contextlib.suppress(OSError):
            if container_id in path.read_text():
                pids.append(int(path.parent.name))
    return pids
