"""Convert a launch spec to a launch order, the instructions that a supervisor executes.

All lookups and decisions are made here, not in the supervisor.
"""

import os
import resource
from collections.abc import Sequence
from pathlib import Path

from cube.drivers.process.failures import permanent
from cube.drivers.process.records import SAFE_ID, TaskPaths
from cube.drivers.process.settings import ProcessSettings
from cube.drivers.process.users import User, user_of
from cube.drivers.process.wire import pack
from cube.model.job import Ulimit
from cube.model.launch import Launch
from cube.model.parsing import signals

# the only environment variables that tasks inherit from the agent
INHERITED = ("PATH", "HOME", "LANG")
# The fields of a task's launch order that also apply to exec commands run in the task.
EXEC_FIELDS = (
    "dir",
    "cwd",
    "env",
    "cgroup",
    "rlimit",
    "uid",
    "gid",
    "group",
    "no_new_privileges",
)
Fields = list[tuple[str, bytes]]


def check(launch: Launch, settings: ProcessSettings) -> None:
    """Raise DriverFailed if the launch spec is invalid or the process driver cannot run it."""
    if not SAFE_ID.fullmatch(launch.task_id) or launch.attempt < 1:
        raise permanent(
            "bad_id", f"invalid task id or attempt: {launch.task_id!r}.{launch.attempt}"
        )
    argv = launch.entrypoint + launch.command
    if not argv or not argv[0]:
        raise permanent("command_missing", 'a process requires a command: set command = ["…"]')
    texts = (*argv, *launch.env, *launch.env.values(), launch.working_dir)
    if any("\0" in text for text in texts) or any("=" in name or not name for name in launch.env):
        raise permanent(
            "bad_launch", "the command contains a NUL byte, or an environment variable is invalid"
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
    user_of(launch, settings)  # working_dir is checked later, as the task's user


def environment(launch: Launch, user: User | None) -> dict[str, str]:
    """Return the task's environment, using the agent's PATH, HOME and LANG as defaults.

    A task that runs as another user gets that user's HOME.
    """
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
    """Return the fields of a launch order, which tells a supervisor how to run a task.

    exec_order() reuses some of these fields for exec commands.
    """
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
    if launch.memory_limit_bytes:
        fields.append(("memory_limit_bytes", str(launch.memory_limit_bytes).encode()))
    if launch.lease is not None:
        fields += [
            ("lease_file", os.fsencode(lease_file)),
            ("leased_from_ms", str(launch.lease.from_ms).encode()),
            ("lost_after_ms", str(launch.lease.lost_after_ms).encode()),
            ("stop_signal", str(stop_signal).encode()),
            ("stop_timeout_ms", str(launch.lease.stop_timeout_ms).encode()),
        ]
    fields += [("argv", os.fsencode(argument)) for argument in launch.entrypoint + launch.command]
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
    """Return the ulimits in the launch spec, adding a default for `nofile`.

    The default is needed because the agent's own limit on open files may be higher than programs
    expect.
    """
    if not settings.files_max or any(limit.name == "nofile" for limit in launch.ulimits):
        return launch.ulimits
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return (*launch.ulimits, Ulimit("nofile", settings.files_max, hard))


def rlimit_name(name: str) -> str:
    return f"RLIMIT_{name.upper()}"


def rlimit(limit: Ulimit) -> bytes:
    """Encode a resource limit as its number, soft value, hard value and name.

    The name is used in error messages.
    """
    number = getattr(resource, rlimit_name(limit.name))
    return f"{number} {limit.soft} {limit.hard} {limit.name}".encode()


def exec_order(
    order: dict[str, list[bytes]],
    argv: tuple[str, ...],
    mode: str = "beside",
    more: Sequence[tuple[str, bytes]] = (),
) -> bytes:
    """Return a launch order that runs `argv` in the context of the task that `order` describes.

    `more` holds additional fields for the launch order, such as `env` or `tty`.
    """
    inherited = [(key, value) for key in EXEC_FIELDS for value in order.get(key, [])]
    argv_fields = [("argv", os.fsencode(argument)) for argument in argv]
    return pack([("mode", mode.encode()), *inherited, *more, *argv_fields])


def _absolute(working_dir: str) -> str:
    """Resolve a relative working directory against the root directory, as containers do."""
    return os.path.join("/", working_dir) if working_dir else ""


def signal_number(name: str) -> int:
    """Return a signal's number, or raise DriverFailed. See cube.model.parsing.signals."""
    number = signals.signal_number(name)
    if number is None:
        raise permanent("bad_signal", f"unknown signal {name!r}")
    return number
