"""An in-memory driver with scriptable failures, for testing code that uses a driver.

A test selects the behavior through environment variables in the job that it submits:

    FAKE_RUN_FOR_MS       exit after this long (default: run forever)
    FAKE_EXIT_CODE        exit with this code (default: 0)
    FAKE_OOM              if "1", exit as out of memory, with code 137
    FAKE_STDOUT, FAKE_STDERR    output to write at startup
    FAKE_TICK             a line to write to stdout every TICK_MS
    FAKE_IGNORE_SIGTERM   stop only on SIGKILL
    FAKE_PREPARE_ERROR, FAKE_START_ERROR    fail with "code" (permanent) or "code:transient"
    FAKE_PREPARE_BLOCK_MS, FAKE_START_BLOCK_MS    block this long first
    FAKE_HEALTHCHECK      if "1", the image has its own health check; see FakeHost.set_health
    FAKE_IMAGE_PORT       the lowest TCP port that the image exposes
    FAKE_START_ANSWER_MS  start the task at once, but delay the return of start() this long
    FAKE_EXEC_EXIT_CODE   exit code of execute() for commands other than `say` and `hang`

Setting `FakeHost.engine_down` makes every call fail, as a hung engine would. Started tasks live in
the FakeHost, so a second FakeDriver on the same host simulates a restarted agent. The driver waits
only on the running loop and reads time only from its clock, so it is deterministic in virtual time.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass, field

import msgspec

from cube.model.errors import DriverFailed
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.images.references import ImagePulled, ImageSeen, pinned
from cube.model.job import CheckSpec, CheckType, OnCheckFailure
from cube.model.last_lines import last_lines
from cube.model.launch import (
    END_OF_PAST,
    DriverInfo,
    ExecResult,
    Launch,
    LogChunk,
    Observation,
    RunState,
    TaskStats,
)
from cube.model.lifecycle import Health
from cube.model.reasons import IMAGE_CHECK
from cube.model.sessions import ExecOrder
from cube.ports.clock import Clock
from tests.fakes.images import FakeImages
from tests.fakes.sessions import FakeSession

TICK_MS = 20
# The limit applies to each task and bounds memory use in long simulations.
OUTPUT_CHUNKS_MAX = 10_000
EXEC_BYTES_MAX = 4096

Listener = Callable[[Observation], None]


@dataclass
class FakeAttempt:
    launch: Launch
    seen: Observation
    over: asyncio.Event = field(default_factory=asyncio.Event)
    timers: list[asyncio.TimerHandle] = field(default_factory=list)


@dataclass
class FakeHost:
    """The host state that survives agent restarts. Tests can read and modify it.

    `starts` counts how many times each attempt was actually started. Tasks are keyed by node id and
    task id, so several nodes can share a host.
    """

    attempts: dict[tuple[NodeId, TaskId], FakeAttempt] = field(default_factory=dict)
    output: dict[tuple[NodeId, TaskId], list[LogChunk]] = field(default_factory=dict)
    listeners: dict[NodeId, Listener] = field(default_factory=dict)
    starts: dict[tuple[TaskId, int], int] = field(default_factory=dict)
    # the digest that each image name resolves to
    digests: dict[str, str] = field(default_factory=dict)
    gone: set[str] = field(default_factory=set)  # digests that no registry or node has
    images: FakeImages = field(default_factory=FakeImages)
    prepared: list[Launch] = field(default_factory=list)
    engine_down: bool = False
    is_remote: bool = False  # whether tasks are invisible without the engine
    next_handle: int = 1000

    def end(
        self,
        node_id: NodeId,
        task_id: TaskId,
        exit_code: int | None,
        at_ms: int,
        *,
        oom_killed: bool = False,
        reason: str = "",
        interrupted: str = "",
    ) -> None:
        """End the task's running attempt and notify the node's driver.

        Unless `interrupted` is set, the task appears to have exited on its own.
        """
        attempt = self.attempts[node_id, task_id]
        if attempt.seen.state is not RunState.RUNNING:
            return
        for timer in attempt.timers:
            timer.cancel()
        attempt.seen = msgspec.structs.replace(
            attempt.seen,
            state=RunState.EXITED,
            exit_code=exit_code,
            oom_killed=oom_killed,
            reason=reason,
            interrupted=interrupted,
            finished_at_ms=at_ms,
        )
        attempt.over.set()
        listener = self.listeners.get(node_id)
        if listener is not None:
            asyncio.get_running_loop().call_soon(listener, attempt.seen)

    def kill_children(self, node_id: NodeId, task_id: TaskId, count: int) -> None:
        """Simulate OOM kills of `count` child processes while the attempt keeps running."""
        attempt = self.attempts[node_id, task_id]
        assert attempt.seen.state is RunState.RUNNING
        kills = attempt.seen.oom_kills + count
        attempt.seen = msgspec.structs.replace(attempt.seen, oom_kills=kills)
        listener = self.listeners.get(node_id)
        if listener is not None:
            asyncio.get_running_loop().call_soon(listener, attempt.seen)

    def set_health(
        self, node_id: NodeId, task_id: TaskId, health: Health, message: str = ""
    ) -> None:
        """Set the result of the image's own health check for the running attempt."""
        attempt = self.attempts[node_id, task_id]
        attempt.seen = msgspec.structs.replace(attempt.seen, health=health, health_message=message)
        listener = self.listeners.get(node_id)
        if listener is not None:
            asyncio.get_running_loop().call_soon(listener, attempt.seen)

    def write(self, node_id: NodeId, task_id: TaskId, stream: str, data: str, at_ms: int) -> None:
        """Append to the task's output, as if the task had written the data."""
        chunks = self.output.setdefault((node_id, task_id), [])
        chunks.append(LogChunk(stream=stream, data=data.encode(), at_ms=at_ms))
        del chunks[:-OUTPUT_CHUNKS_MAX]

    def halt(self) -> None:
        """Cancel all timers and remove all listeners at the end of a test."""
        self.listeners.clear()
        for attempt in self.attempts.values():
            for timer in attempt.timers:
                timer.cancel()


class FakeDriver:
    """A cube.ports.driver.Driver that runs its tasks on a FakeHost."""

    name = "fake"

    def __init__(self, cluster_id: ClusterId, node_id: NodeId, host: FakeHost, clock: Clock):
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._host = host
        self._clock = clock
        self._starting: dict[tuple[TaskId, int], asyncio.Lock] = {}
        self._on_pulled: Callable[[ImagePulled], None] = lambda _: None
        self._on_doubt: Callable[[], None] = lambda: None

    async def open(self, on_change: Listener) -> None:
        self._host.listeners[self._node_id] = on_change

    async def close(self) -> None:
        self._host.listeners.pop(self._node_id, None)

    async def fingerprint(self) -> DriverInfo:
        if self._host.engine_down:
            self._on_doubt()
            return DriverInfo(self.name, healthy=False, reason="the fake engine is down")
        return DriverInfo(self.name, healthy=True, attributes={"version": "1"})

    def report_outages(self, on_doubt: Callable[[], None]) -> None:
        self._on_doubt = on_doubt

    async def survey(self, task_ids: Collection[TaskId]) -> frozenset[TaskId] | None:
        if not self._host.engine_down:
            return None
        starting = {task_id for (task_id, _), lock in self._starting.items() if lock.locked()}
        return frozenset(
            task_id
            for task_id in task_ids
            if not self._host.is_remote and task_id not in starting
            if (known := self._attempt(task_id)) is None or known.seen.state is not RunState.RUNNING
        )

    async def recover(self) -> list[Observation]:
        self._check_engine()
        return [
            attempt.seen
            for (node_id, _), attempt in sorted(self._host.attempts.items())
            if node_id == self._node_id
        ]

    async def prepare(self, launch: Launch) -> str:
        self._check_engine()
        await self._misbehave(launch, "PREPARE")
        self._host.prepared.append(launch)
        if launch.image_digest in self._host.gone:
            raise DriverFailed("image_missing", f"cannot pull {launch.image}", transient=False)
        digest = launch.image_digest or self._host.digests.get(launch.image, "")
        if launch.image:
            self._ensure_image(launch, digest)
        return digest

    def _ensure_image(self, launch: Launch, digest: str) -> None:
        """Pull the task's image if it is missing or if the pull policy requires it."""
        images = self._host.images
        reference = pinned(launch.image, launch.image_digest)
        if launch.docker.pull == "always" or images.find(reference) is None:
            pulled = images.pull(reference, digest)
            if pulled is not None:
                self._on_pulled(pulled)

    def report_pulls(self, on_pulled: Callable[[ImagePulled], None]) -> None:
        """Set the callback for image pulls. See cube.ports.images.ImageStore."""
        self._on_pulled = on_pulled

    async def images(self, expected: Collection[str] = ()) -> list[ImageSeen]:
        self._check_engine()
        return self._host.images.seen()

    async def platforms_of(
        self, image: str, login: str, *, is_anonymous: bool = False
    ) -> tuple[str, ...]:
        return ()

    async def digest_of(self, image: str, login: str, *, is_anonymous: bool = False) -> str:
        self._check_engine()
        name, _, digest = image.partition("@")
        if digest and digest == self._host.digests.get(name):
            return digest
        if image not in self._host.digests:
            raise DriverFailed("image_missing", f"no registry has {image}", transient=False)
        return self._host.digests[image]

    async def remove_image(self, image_id: str, names: Sequence[str]) -> bool:
        self._check_engine()
        return self._host.images.remove(image_id, names)

    async def start(self, launch: Launch) -> Observation:
        lock = self._starting.setdefault((launch.task_id, launch.attempt), asyncio.Lock())
        async with lock:
            return await self._start(launch)

    async def _start(self, launch: Launch) -> Observation:
        self._check_engine()
        known = self._attempt(launch.task_id)
        if known is not None:
            present = known.seen.attempt
            if present == launch.attempt:
                return known.seen
            if present > launch.attempt:
                raise DriverFailed(
                    "attempt_superseded", f"attempt {present} was started", transient=False
                )
            if known.seen.state is RunState.RUNNING:
                raise DriverFailed("still_running", f"attempt {present} runs", transient=True)
        await self._misbehave(launch, "START")
        if launch.command[:1] == ("/no/such/command",):
            raise DriverFailed("command_not_found", "there is no /no/such/command", transient=False)
        seen = self._run(launch).seen
        if "FAKE_START_ANSWER_MS" in launch.env:
            await asyncio.sleep(int(launch.env["FAKE_START_ANSWER_MS"]) / 1000)
        return seen

    def _run(self, launch: Launch) -> FakeAttempt:
        host, now_ms = self._host, self._clock.now_ms()
        host.next_handle += 1
        key = (launch.task_id, launch.attempt)
        host.starts[key] = host.starts.get(key, 0) + 1
        attempt = FakeAttempt(
            launch,
            Observation(
                partner=launch.partner,
                task_id=launch.task_id,
                attempt=launch.attempt,
                state=RunState.RUNNING,
                handle=str(host.next_handle),
                started_at_ms=now_ms,
                health=Health.UNKNOWN if launch.env.get("FAKE_HEALTHCHECK") == "1" else Health.NONE,
                image_check=CheckSpec(
                    IMAGE_CHECK, CheckType.EXEC, on_failure=OnCheckFailure.IGNORE
                ),
                image_port=int(launch.env.get("FAKE_IMAGE_PORT", "0")),
            ),
        )
        host.attempts[self._node_id, launch.task_id] = attempt
        if launch.image:
            host.images.use(
                self._node_id, launch.task_id, pinned(launch.image, launch.image_digest)
            )
        for stream in ("stdout", "stderr"):
            if data := launch.env.get(f"FAKE_{stream.upper()}"):
                host.write(self._node_id, launch.task_id, stream, data, now_ms)
        if "FAKE_TICK" in launch.env:
            self._tick(attempt)
        if "FAKE_RUN_FOR_MS" in launch.env:
            is_oom = launch.env.get("FAKE_OOM") == "1"
            exit_code = 137 if is_oom else int(launch.env.get("FAKE_EXIT_CODE", "0"))
            self._later(
                attempt,
                int(launch.env["FAKE_RUN_FOR_MS"]),
                lambda: self._end(launch.task_id, exit_code, is_oom),
            )
        return attempt

    async def inspect(self, task_id: TaskId, attempt: int) -> Observation:
        self._check_engine()
        known = self._attempt(task_id)
        if known is None or known.seen.attempt != attempt:
            return Observation(task_id=task_id, attempt=attempt, state=RunState.GONE)
        return known.seen

    async def stop(
        self, task_id: TaskId, attempt: int, stop_signal: str, timeout_ms: int
    ) -> Observation:
        seen = await self.inspect(task_id, attempt)
        if seen.state is not RunState.RUNNING:
            return seen
        known = self._host.attempts[self._node_id, task_id]
        ignores_signal = (
            known.launch.env.get("FAKE_IGNORE_SIGTERM") == "1" and stop_signal != "SIGKILL"
        )
        if timeout_ms == 0 or stop_signal == "SIGKILL":
            self._end(task_id, 137, False)
        elif ignores_signal:
            self._later(known, timeout_ms, lambda: self._end(task_id, 137, False))
        else:
            self._end(task_id, 143, False)
        await known.over.wait()
        return known.seen

    async def signal(self, task_id: TaskId, attempt: int, name: str) -> None:
        seen = await self.inspect(task_id, attempt)
        if name.removeprefix("SIG") not in ("TERM", "KILL", "HUP", "USR1"):
            raise DriverFailed("bad_signal", f"there is no signal {name!r}", transient=False)
        if seen.state is not RunState.RUNNING:
            raise DriverFailed("not_running", f"task {task_id} does not run", transient=False)
        if name.removeprefix("SIG") == "KILL":
            self._end(task_id, 137, False)

    async def remove(self, task_id: TaskId, *, keep_logs: bool) -> None:
        self._check_engine()
        known = self._attempt(task_id)
        if known is not None and known.seen.state is RunState.RUNNING:
            raise DriverFailed("still_running", f"task {task_id} runs", transient=True)
        self._host.attempts.pop((self._node_id, task_id), None)
        if not keep_logs:
            self._host.output.pop((self._node_id, task_id), None)
            self._host.images.leave(self._node_id, task_id)

    async def kept(self) -> list[TaskId]:
        """Return the ids of removed tasks whose output is kept. See cube.ports.kept.OutputKeeper."""
        return sorted(
            task_id
            for node_id, task_id in self._host.output
            if node_id == self._node_id and (node_id, task_id) not in self._host.attempts
        )

    async def logs(
        self,
        task_id: TaskId,
        *,
        streams: tuple[str, ...],
        tail: int | None,
        since_ms: int,
        follow: bool,
    ) -> AsyncIterator[LogChunk]:
        chunks = self._host.output.get((self._node_id, task_id), [])
        kept = [c for c in chunks if c.stream in streams and c.at_ms >= since_ms]
        for chunk in kept if tail is None else last_lines(kept, tail):
            yield chunk
        if follow and tail is not None:
            yield END_OF_PAST
        sent = len(chunks)
        while follow:
            known = self._attempt(task_id)
            is_last_poll = known is None or known.seen.state is not RunState.RUNNING
            chunks = self._host.output.get((self._node_id, task_id), [])
            for chunk in chunks[sent:]:
                if chunk.stream in streams:
                    yield chunk
            sent = len(chunks)
            if is_last_poll:
                return
            await asyncio.sleep(TICK_MS / 1000)

    async def execute(
        self, task_id: TaskId, attempt: int, argv: tuple[str, ...], timeout_ms: int
    ) -> ExecResult:
        """Simulate running a command in the task.

        `say TEXT CODE` prints TEXT and exits with CODE, and `hang` times out. Any other command
        exits with FAKE_EXEC_EXIT_CODE.
        """
        observation = await self.inspect(task_id, attempt)
        if observation.state is not RunState.RUNNING:
            raise DriverFailed("not_running", f"task {task_id} does not run", transient=False)
        env = self._host.attempts[self._node_id, task_id].launch.env
        match argv:
            case ("say", text, code):
                return ExecResult(int(code), text.encode()[:EXEC_BYTES_MAX])
            case ("hang",):
                await asyncio.sleep(timeout_ms / 1000)
                return ExecResult(None, b"")
            case _:
                return ExecResult(int(env.get("FAKE_EXEC_EXIT_CODE", "0")), b"")

    async def stats(self, task_id: TaskId, attempt: int) -> TaskStats:
        """Report a tenth of a core, FAKE_MEMORY_BYTES of memory (default 1 MiB) and three processes."""
        observation = await self.inspect(task_id, attempt)
        if observation.state is not RunState.RUNNING:
            raise DriverFailed("not_running", f"task {task_id} does not run", transient=False)
        env = self._host.attempts[self._node_id, task_id].launch.env
        now_ms = self._clock.now_ms()
        return TaskStats(
            at_ms=now_ms,
            cpu_ms=(now_ms - observation.started_at_ms) // 10,
            memory_bytes=int(env.get("FAKE_MEMORY_BYTES", 1 << 20)),
            pids=3,
        )

    async def open_exec(self, task_id: TaskId, attempt: int, order: ExecOrder) -> FakeSession:
        seen = await self.inspect(task_id, attempt)
        if seen.state is not RunState.RUNNING:
            raise DriverFailed("not_running", f"task {task_id} does not run", transient=False)
        known = self._host.attempts[self._node_id, task_id]
        code = int(known.launch.env.get("FAKE_EXEC_EXIT_CODE", "0"))
        return FakeSession(order, known.over, code)

    def _attempt(self, task_id: TaskId) -> FakeAttempt | None:
        return self._host.attempts.get((self._node_id, task_id))

    def _check_engine(self) -> None:
        if self._host.engine_down:
            raise DriverFailed("engine_down", "the fake engine is down", transient=True)

    def _end(self, task_id: TaskId, exit_code: int, is_oom: bool) -> None:
        self._host.end(self._node_id, task_id, exit_code, self._clock.now_ms(), oom_killed=is_oom)

    def _later(self, attempt: FakeAttempt, delay_ms: int, act: Callable[[], None]) -> None:
        timer = asyncio.get_running_loop().call_later(delay_ms / 1000, act)
        attempt.timers.append(timer)

    def _tick(self, attempt: FakeAttempt) -> None:
        attempt.timers[:] = [t for t in attempt.timers if not _is_spent(t)]
        self._host.write(
            self._node_id,
            attempt.launch.task_id,
            "stdout",
            attempt.launch.env["FAKE_TICK"] + "\n",
            self._clock.now_ms(),
        )
        self._later(attempt, TICK_MS, lambda: self._tick(attempt))

    async def _misbehave(self, launch: Launch, step: str) -> None:
        block_ms = int(launch.env.get(f"FAKE_{step}_BLOCK_MS", "0"))
        if block_ms:
            await asyncio.sleep(block_ms / 1000)
        if error := launch.env.get(f"FAKE_{step}_ERROR"):
            code, _, kind = error.partition(":")
            raise DriverFailed(
                code, f"the launch asked for {error!r}", transient=kind == "transient"
            )


def _is_spent(timer: asyncio.TimerHandle) -> bool:
    return timer.cancelled() or timer.when() <= asyncio.get_running_loop().time()
