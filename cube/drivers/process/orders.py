"""From a Launch to the order a supervisor gets: everything looked up, nothing left to decide."""

from __future__ import annotations

import os
import resource
from collections.abc import Sequence
from pathlib import Path

from cube.drivers.process.failures import permanent
from cube.drivers.process.records import SAFE_ID, TaskPaths
from cube.drivers.process.settings import ProcessSettings
from cube.drivers.process.users import User, user_of
from cube.drivers.process.wire import pack
from cube.host import oom_score
from cube.model.job import Ulimit
from cube.model.launch import Launch
from cube.model.parsing import signals

INHERITED = ("PATH", "HOME", "LANG")  # of the agent's environment; nothing else
# Of a task's order, what holds for a command beside it.
BESIDE = (
    "dir", "cwd", "env", "cgroup", "rlimit", "uid", "gid", "group", "no_new_privileges", "oom_score_adj",
)  # fmt: skip
Fields = list[tuple[str, bytes]]


def check(launch: Launch, settings: ProcessSettings) -> None:
    """Raises DriverFailed for what a process can never be given."""
    if not SAFE_ID.fullmatch(launch.task_id) or launch.attempt < 1:
        raise permanent("bad_id", f"not a task's identity: {launch.task_id!r}.{launch.attempt}")
    argv = launch.entrypoint + launch.command
    if not argv or not argv[0]:
        raise permanent("command_missing", 'a process requires a command: set command = ["…"]')
    texts = (*argv, *launch.env, *launch.env.values(), launch.working_dir)
    if any("\0" in text for text in texts) or any("=" in name or not name for name in launch.env):
        raise permanent(
            "bad_launch", "a NUL in the command, or = in an environment variable's name"
        )
    if launch.mounts:
        raise permanent(
            "mounts_not_supported",
            "the process driver does not support mounts; the process already sees the host's files",
        )
    for limit in launch.ulimits:
        if not hasattr(resource, rlimit_name(limit.name)):
            raise permanent(
                "ulimit_unknown", f"this host does not support the limit {limit.name!r}"
            )
    user_of(launch, settings)  # whether working_dir is there, the task's own account finds out


def environment(launch: Launch, user: User | None) -> dict[str, str]:
    """The launch's own, and of the agent's PATH, HOME and LANG; another user has another HOME."""
    inherited = {name: os.environ[name] for name in INHERITED if name in os.environ}
    if user is not None:
        inherited["HOME"] = user.home
    return inherited | launch.env


def order_fields(
    launch: Launch,
    user: User | None,
    paths: TaskPaths,
    cgroup: Sequence[str],
    settings: ProcessSettings,
    lease_file: Path,
    stop_signal: int,
) -> Fields:
    """What the supervisor is told. Some of it serves execute() again (beside_order)."""
    fields: Fields = [
        ("mode", b"supervise"),
        ("cluster_id", launch.cluster_id.encode()),
        ("node_id", launch.node_id.encode()),
        ("task_id", launch.task_id.encode()),
        ("attempt", str(launch.attempt).encode()),
        ("dir", os.fsencode(paths.attempt(launch.attempt))),
        ("logs", os.fsencode(paths.logs)),
        ("segment_bytes", str(settings.log_segment_bytes).encode()),
        ("segments", str(settings.log_segments).encode()),
        ("cwd", os.fsencode(_absolute(launch.working_dir) or paths.work)),
    ]
    fields.append(("oom_score_adj", str(oom_score.of_task(launch.memory_bytes)).encode()))
    if launch.memory_limit_bytes:
        fields.append(("memory_limit_bytes", str(launch.memory_limit_bytes).encode()))
    if launch.lease is not None:
        fields += [
            ("lease_file", os.fsencode(lease_file)),
            ("leased_from_ms", str(launch.lease.from_ms).encode()),
            ("lost_after_ms", str(launch.lease.lost_after_ms).encode()),
            ("stop_signal", str(stop_signal).encode()),
            ("stop_timeout_ms", str(launch.stop_timeout_ms).encode()),
        ]
    fields += [("argv", os.fsencode(word)) for word in launch.entrypoint + launch.command]
    env = environment(launch, user)
    fields += [("env", os.fsencode(f"{name}={value}")) for name, value in env.items()]
    fields += [("cgroup", os.fsencode(directory)) for directory in cgroup]
    if launch.disk_bytes:
        fields.append(("disk_bytes", str(launch.disk_bytes).encode()))
    fields += [("rlimit", rlimit(limit)) for limit in _ulimits(launch, settings)]
    if user is not None:
        fields += [("uid", str(user.uid).encode()), ("gid", str(user.gid).encode())]
        fields += [("group", str(group).encode()) for group in user.groups]
        if user.is_own:
            fields.append(("no_new_privileges", b"1"))
    return fields


def _ulimits(launch: Launch, settings: ProcessSettings) -> tuple[Ulimit, ...]:
    """The agent may open more files than what it starts is used to."""
    if not settings.files_max or any(limit.name == "nofile" for limit in launch.ulimits):
        return launch.ulimits
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return (*launch.ulimits, Ulimit("nofile", settings.files_max, hard))


def rlimit_name(name: str) -> str:
    return f"RLIMIT_{name.upper()}"


def rlimit(limit: Ulimit) -> bytes:
    """The kernel's number of it, soft, hard, and its name, which is for people."""
    number = getattr(resource, rlimit_name(limit.name))
    return f"{number} {limit.soft} {limit.hard} {limit.name}".encode()


def beside_order(
    order: dict[str, list[bytes]],
    argv: tuple[str, ...],
    mode: str = "beside",
    more: Sequence[tuple[str, bytes]] = (),
) -> bytes:
    """The order to become `argv` where the task of `order` is. Of `more`, an environment variable
    replaces the task's."""
    kept = [(key, value) for key in BESIDE for value in order.get(key, [])]
    words = [("argv", os.fsencode(word)) for word in argv]
    return pack([("mode", mode.encode()), *kept, *more, *words])


def _absolute(working_dir: str) -> str:
    """Relative ones are below the root, as in a container."""
    return os.path.join("/", working_dir) if working_dir else ""


def signal_number(name: str) -> int:
    """As cube.model.parsing.signals has it. Raises DriverFailed."""
    number = signals.signal_number(name)
    if number is None:
        raise permanent("bad_signal", f"unknown signal {name!r}")
    return number
