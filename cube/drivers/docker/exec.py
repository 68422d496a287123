"""Run commands inside a task's container (exec).

The engine cannot kill an exec. At the deadline, the exec's processes are killed from the host or,
failing that, with `kill` inside the container. If an agent is killed, the next agent recognizes the
leftover execs by their detach keys and kills them.
"""

import asyncio
import base64
import contextlib
import json
import logging
import os
import re
import signal
import time
from collections.abc import Iterator, Set
from pathlib import Path
from typing import Any

import docker.errors
import msgspec
import psutil

from cube.asyncutil.background_tasks import cancel_all
from cube.drivers.docker import containers
from cube.drivers.docker.engine.connection import STREAM_ERRORS, open_stream
from cube.drivers.docker.engine.engine import Client, Engine, describe
from cube.drivers.docker.engine.failures import engine_down, refusal
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.labels import NodeLabels, Raw
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import Hook
from cube.model.launch import ExecResult
from cube.model.sessions import INTERRUPTIBLE

log = logging.getLogger(__name__)

OUTPUT_BYTES_MAX = 4096  # maximum amount of output kept in an ExecResult
ANSWER_S = 30.0  # time allowed for the engine to start the exec
KILL_S = 5.0  # time allowed for the engine to report the pid of an exec that must be killed
KILL_POLL_S = 0.1
TREE_MAX = 1_000  # maximum processes scanned
# Number of polls and polling interval while waiting for a process to stop. Stopping takes only
# microseconds of CPU time.
STOP_POLLS = 100
STOP_POLL_S = 0.005
PAUSE_POLL_S = 1.0  # how often to check whether a running command's container is frozen
PAUSE_POLLS_MAX = 120  # a freeze extends a command's deadline by at most this many polls
# A command with its arguments and redirections, but without substitutions or negation.
_COMMAND = r"""(?:[^;&|`(!\n'"\\]|(?<=>)&|\\.|'[^']*'|"(?:[^"`$\\]|\$(?!\()|\\.)*")+"""
# A script that does nothing more once its running command has died, as most health checks do:
# `A && B | C || exit 1`, in which all parts but one are optional.
_ENDS_ON_FAILURE = re.compile(
    rf"(?:{_COMMAND}&&)*{_COMMAND}(?:\|{_COMMAND})*(?:\|\| *exit(?: \d+)? *)?"
)

# All input must reach the command, so use detach keys that are never typed (the default is ^P ^Q).
# The engine reports the keys for each exec, so they also identify the execs that an agent started.
DETACH_KEYS = ",".join(["ctrl-^"] * 5)
_MARK = base64.b64encode(b"\x1e" * 5).decode()


class Prepared(msgspec.Struct, frozen=True):
    container_id: str
    exec_id: str


class Commands:
    """Runs hooks and health checks in the containers of one node."""

    def __init__(self, node_labels: NodeLabels) -> None:
        self._labels = node_labels
        # The attempt and the container of each task's last command. Inspecting the container for
        # every health check would cost a sixth of an otherwise idle agent's CPU time.
        self._containers: dict[TaskId, tuple[int, str]] = {}

    async def run(
        self, engine: Engine, task_id: TaskId, attempt: int, hook: Hook, timeout_ms: int
    ) -> ExecResult:
        """Run a hook or a plain command in the attempt.

        The timeout starts when the exec is created, and excludes the time for which the container
        is frozen.
        """

        def create(client: Client, container_id: str) -> Prepared:
            created: Any = client.exec_create(
                container_id,
                list(hook.command),
                user=hook.user,
                privileged=hook.privileged,
                workdir=hook.working_dir or None,
                environment=hook.env or None,
                detach_keys=DETACH_KEYS,
            )
            engine.commands.add(created["Id"])
            return Prepared(container_id, created["Id"])

        def prepare(client: Client) -> Prepared:
            if (known := self._containers.get(task_id)) and known[0] == attempt:
                with contextlib.suppress(docker.errors.APIError):  # the inspection tells why
                    return create(client, known[1])
            container_id = containers.running(client, self._labels, task_id, attempt)["Id"]
            self._containers[task_id] = (attempt, container_id)
            return create(client, container_id)

        prepared = await engine.call(prepare)
        try:
            async with engine.stream_slot():
                return await _run_with_deadline(engine, prepared, timeout_ms)
        finally:
            engine.commands.discard(prepared.exec_id)

    def forget(self, task_id: TaskId) -> None:
        self._containers.pop(task_id, None)


async def _run_with_deadline(engine: Engine, prepared: Prepared, timeout_ms: int) -> ExecResult:
    output = bytearray()
    # The request continues past the deadline, because kill_exec() waits for the exec to start.
    running = asyncio.create_task(_run(engine, prepared.exec_id, output), name="docker exec")
    try:
        async with asyncio.timeout(timeout_ms / 1000) as deadline:
            extensions = 0
            while not (await asyncio.wait([running], timeout=PAUSE_POLL_S))[0]:
                if extensions < PAUSE_POLLS_MAX and await _is_paused(engine, prepared):
                    extensions += 1
                    deadline.reschedule((deadline.when() or 0) + PAUSE_POLL_S)
            running.result()
            ended: Any = await engine.call(lambda client: client.exec_inspect(prepared.exec_id))
            return ExecResult(ended["ExitCode"], bytes(output))
    except TimeoutError:
        result = ExecResult(None, bytes(output))
        await kill_exec(engine, prepared)
        return result
    finally:
        await cancel_all(running)


async def _is_paused(engine: Engine, prepared: Prepared) -> bool:
    try:
        found: Any = await engine.call(
            lambda client: client.inspect_container(prepared.container_id)
        )
    except DriverFailed:
        return False
    return bool(found["State"]["Paused"])


async def _run(engine: Engine, exec_id: str, output: bytearray) -> None:
    """Start the exec and wait for it to exit, adding its first OUTPUT_BYTES_MAX bytes to `output`."""
    try:
        async with open_stream(
            engine,
            "POST",
            f"/exec/{exec_id}/start",
            headers={"Content-Type": "application/json"},
            body=json.dumps({"Detach": False, "Tty": False}).encode(),
            idle_timeout_s=ANSWER_S,
        ) as connection:
            if not connection.is_ok:
                raise refusal(connection.status, await connection.error_message())
            # from here on, only the caller's deadline limits the wait
            connection.idle_timeout_s = None
            async for entries in connection.entries(has_tty=False):
                for _, data in entries:
                    output += data[: OUTPUT_BYTES_MAX - len(output)]
    except STREAM_ERRORS as error:
        raise engine_down(f"lost the command's output: {describe(error)}") from None


async def kill_exec(engine: Engine, prepared: Prepared) -> None:
    """Kill an exec's processes from the host, or failing that, from inside the container.

    The engine has no API for killing an exec. If the engine has not started the exec yet, wait for
    it to start, because the command would otherwise run forever.
    """
    try:
        pid = await _pid_of(engine, prepared)
        if not _is_in(pid, prepared.container_id):
            if pid:  # the process is in another pid namespace and cannot be killed from here
                log.warning("docker_exec_left_running exec=%s reason=not_visible", prepared.exec_id)
            return
        with _open_pidfd(pid) as pidfd:
            # Check the pid again with the pidfd open, to rule out that it was reused by another
            # process.
            if pidfd is None or await _pid_of(engine, prepared) != pid:
                return
            try:
                # Send SIGSTOP first, because a stopped process cannot exit on its own.
                signal.pidfd_send_signal(pidfd, signal.SIGSTOP)
                await asyncio.to_thread(kill_tree, pid)
            except PermissionError:
                await _kill_inside(engine, prepared, pid)
            except ProcessLookupError:
                return
    except DriverFailed as failure:
        log.warning("docker_exec_left_running exec=%s reason=%s", prepared.exec_id, failure.code)


@contextlib.contextmanager
def _open_pidfd(pid: int) -> Iterator[int | None]:
    """Yield a pidfd for the process, or None if the process does not exist."""
    try:
        pidfd = os.pidfd_open(pid)
    except OSError:
        yield None
        return
    try:
        yield pidfd
    finally:
        os.close(pidfd)


def left_over(client: Client, inspected: Raw, known: Set[str]) -> list[Prepared]:
    """Return the container's running execs that a killed agent left behind.

    These execs have the agent's detach keys but are not in `known`. Manually started execs are
    ignored. This function blocks.
    """
    leftovers = []
    for exec_id in inspected.get("ExecIDs") or ():
        if exec_id in known:
            continue
        try:
            inspected_exec: Any = client.exec_inspect(exec_id)
        except docker.errors.NotFound:  # the exec has exited in the meantime
            continue
        except ContainerHung:
            break
        if (
            inspected_exec["Running"]
            and inspected_exec.get("Pid")
            and inspected_exec.get("DetachKeys") == _MARK
        ):
            leftovers.append(Prepared(inspected["Id"], exec_id))
    return leftovers


def is_over(inspected_exec: Any) -> bool:
    """Return True if an exec_inspect result shows that the exec has finished.

    An exec that has not started yet is also reported as not running, but it has no exit code.
    """
    return not inspected_exec["Running"] and inspected_exec["ExitCode"] is not None


async def _pid_of(engine: Engine, prepared: Prepared) -> int:
    """Wait for the exec to start and return its pid, or 0 if it has finished."""
    for _ in range(round(KILL_S / KILL_POLL_S)):
        try:
            inspected_exec: Any = await engine.call(
                lambda client: client.exec_inspect(prepared.exec_id)
            )
        except ContainerHung:
            engine.hangs.refuse_execs(prepared.container_id, prepared.exec_id)
            raise
        pid = int(inspected_exec["Pid"] or 0)
        if is_over(inspected_exec):
            return 0
        if pid:
            return pid
        await asyncio.sleep(KILL_POLL_S)
    raise DriverFailed("not_begun", "the engine has not started the command", transient=True)


def _is_in(pid: int, container_id: str) -> bool:
    """Return True if the local process with this pid belongs to the container.

    The pid may refer to an unrelated process if the engine is in another pid namespace.
    """
    try:
        return pid > 1 and container_id in Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return False


def kill_tree(pid: int) -> None:
    """Kill a process and all its descendants, including any that are being forked.

    Each process is stopped before its children are listed, because children cannot be found once
    their parent is dead. This function blocks and may raise PermissionError.
    """
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(pid)
        if any(script.startswith(INTERRUPTIBLE) for script in process.cmdline()[2:3]):
            _interrupt(process)
            return
    if _kill_descendants(pid):
        with contextlib.suppress(psutil.Error):
            _let_shell_reap(psutil.Process(pid))
        # A command may have succeeded just before it was killed, so the shell started the next.
        _kill_descendants(pid)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _interrupt(shell: psutil.Process) -> None:
    """End an INTERRUPTIBLE script from the leaves up, so that each parent reaps its own children.

    A command that is stuck on a disk may outlast this call. The shell then exits after it.
    """
    shell.send_signal(signal.SIGUSR1)
    deadline = time.monotonic() + KILL_S
    with contextlib.suppress(psutil.NoSuchProcess):
        while shell.status() != psutil.STATUS_ZOMBIE:
            for process in (*shell.children(recursive=True)[:TREE_MAX], shell):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.suspend()
                    _wait_stopped(process)
                    process.send_signal(signal.SIGCONT if process.children() else signal.SIGKILL)
            if time.monotonic() > deadline:
                return
            time.sleep(STOP_POLL_S)


def _kill_descendants(pid: int) -> bool:
    """Stop a process and kill its descendants. Return True if it had any."""
    tree = [pid]
    stopped = 0
    while stopped < min(len(tree), TREE_MAX):
        with contextlib.suppress(psutil.Error, ProcessLookupError):
            process = psutil.Process(tree[stopped])
            os.kill(process.pid, signal.SIGSTOP)
            _wait_stopped(process)
            tree += (child.pid for child in process.children())
        stopped += 1
    for victim in tree[1:]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(victim, signal.SIGKILL)
    return len(tree) > 1


def _let_shell_reap(process: psutil.Process) -> None:
    """Let a stopped shell collect its killed command and exit, if it has nothing else to run.

    Otherwise the container's first process inherits the command. If that process is PostgreSQL, it
    takes the command for a crashed backend, and drops all of its connections.
    """
    match process.cmdline():
        case [shell, "-c", script] if shell.endswith("sh") and _ENDS_ON_FAILURE.fullmatch(script):
            process.resume()
            for _ in range(STOP_POLLS):
                if process.status() == psutil.STATUS_ZOMBIE:
                    return
                time.sleep(STOP_POLL_S)
        case _:
            pass


def _wait_stopped(process: psutil.Process) -> None:
    """Wait until the process has stopped, so that a fork in progress completes first."""
    for _ in range(STOP_POLLS):
        if process.status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE):
            return
        time.sleep(STOP_POLL_S)


async def _kill_inside(engine: Engine, prepared: Prepared, pid: int) -> None:
    """Kill the exec with the image's `kill` command, if it has one. Used by non-root agents."""
    try:
        # A process chooses its own name, which need not be UTF-8.
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")
    except OSError:
        return
    inside = next(
        (line.split()[-1] for line in status.splitlines() if line.startswith("NSpid")), ""
    )
    if not inside.isdecimal():
        return

    def kill(client: Client) -> None:
        created: Any = client.exec_create(
            prepared.container_id, ["kill", "-9", inside], user="root"
        )
        client.exec_start(created["Id"], detach=True)

    await engine.call(kill, timeout_ms=int(KILL_S * 1000))


async def kill_leftovers(engine: Engine, leftovers: list[Prepared]) -> None:
    """Kill the exec processes of an earlier agent. Any that this pass misses are found later."""
    for leftover in leftovers:
        log.info(
            "docker_exec_left_over exec=%s container=%s", leftover.exec_id, leftover.container_id
        )
        await kill_exec(engine, leftover)
