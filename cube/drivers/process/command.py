"""How a process becomes a task's command, or one beside it: its user, its limits, its directory, then exec.

Runs in the process that will be the command, with the standard library alone (see supervisor.py).
"""

from __future__ import annotations

import _signal as signal  # type: ignore[import-not-found]  # see supervisor.py
import ctypes
import errno
import os

from cube.drivers.process.wire import Order, first, ignoring, write_file

PR_SET_PDEATHSIG = 1
PR_SET_NO_NEW_PRIVS = 38
# The system call's number, for which the C library has no name.
KEYCTL = {
    "x86_64": 250,
    "aarch64": 219,
    "riscv64": 219,
    "ppc64le": 271,
    "s390x": 280,
    "armv7l": 311,
}
KEYCTL_JOIN_SESSION_KEYRING = 1
NEVER_STARTED = 127
ENDING = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)  # by which a supervisor does not end
STDIN_FD = 3  # where a command that somebody talks to finds its input
OOM_SCORE_ADJ_OF_TASKS = b"0"


def become(order: Order) -> tuple[str, str, bool]:
    """Exec the command of this order. Return only if that failed: a code, a message, and True if it may
    work later."""
    argv, cwd = order["argv"], first(order, "cwd")
    env = dict(e.partition(b"=")[::2] for e in order.get("env", []))
    for number in (signal.SIGPIPE, signal.SIGXFSZ, *ENDING):
        signal.signal(number, signal.SIG_DFL)
    os.umask(0o022)
    set_oom_score_adj(OOM_SCORE_ADJ_OF_TASKS)
    if "oom_score_adj" in order:
        set_oom_score_adj(order["oom_score_adj"][0])
    # The task's own directory may be in one that is root's alone. Any other one is entered by its account.
    is_own = cwd == os.path.dirname(os.path.dirname(first(order, "dir"))) + "/work"
    if is_own and (failure := enter(cwd)):
        return "working_dir_missing", failure, False
    for limit in order.get("rlimit", []):  # while it is still root, if it was
        failure = set_limit(limit)
        if failure:
            return "limits_not_set", failure, False
    try:
        if order.get("uid"):
            os.setgroups([int(g) for g in order.get("group", [])])
            os.setgid(int(order["gid"][0]))
            os.setuid(int(order["uid"][0]))
            leave_keyring()
    except OSError as error:
        return "user_not_allowed", f"cannot switch to the user: {error.strerror}", False
    if order.get("no_new_privileges"):
        prctl(PR_SET_NO_NEW_PRIVS, 1)
    if not is_own and (failure := enter(cwd)):
        return "working_dir_missing", failure, False
    if (
        first(order, "mode") != "supervise"
    ):  # beside a task; another user than before has it no more
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    return execute(argv, env)


def enter(cwd: str) -> str:
    """Enter the directory. Return why that failed, or ""."""
    try:
        os.chdir(cwd)
    except OSError as error:
        return f"cannot enter working_dir {cwd}: {error.strerror}"
    return ""


def set_limit(limit: bytes) -> str:
    """Set the limit of this process. Return why that failed, or ""."""
    import resource  # a supervisor does without, and without its 70 KB

    number, soft, hard, name = limit.decode().split(" ")
    try:
        resource.setrlimit(int(number), (int(soft), int(hard)))
    except (OSError, ValueError) as error:
        have = resource.getrlimit(int(number))[1]
        return (
            f"cannot set ulimits.{name} to {soft} (hard: {hard}), the agent's own hard limit is {have}: "
            f"{error}"
        )
    return ""


def execute(argv: list[bytes], env: dict[bytes, bytes]) -> tuple[str, str, bool]:
    """Exec the command, as a shell finds it. Return only if that failed, as become() does."""
    name = os.fsdecode(argv[0])
    folders = [b""] if b"/" in argv[0] else env.get(b"PATH", os.defpath.encode()).split(b":")
    denied, absent = "", f"no {name} in PATH ({os.fsdecode(b':'.join(folders))})"
    for folder in folders:
        path = os.path.join(folder, argv[0])
        try:
            os.execve(path, argv, env)
        except (FileNotFoundError, NotADirectoryError):
            if os.path.exists(path):
                absent = (
                    f"{os.fsdecode(path)} has an interpreter in its first line that does not exist"
                )
            elif folder == b"":
                absent = f"{name} does not exist"
        except PermissionError:
            if folder and not os.path.exists(path):
                continue  # a folder of PATH that this user may not look into
            denied = f"{os.fsdecode(path)} is not executable; check the permissions of its path"
        except OSError as error:
            may_pass = error.errno in (errno.ENOMEM, errno.EAGAIN, errno.EMFILE, errno.ENFILE)
            code = "argv_too_long" if error.errno == errno.E2BIG else "command_not_executable"
            return code, f"cannot run {os.fsdecode(path)}: {error.strerror}", may_pass
    if denied:
        return "command_not_executable", denied, False
    return "command_not_found", absent, False


def become_beside(order: Order) -> None:
    """Become a command where a running task is: same cgroups, user, directory, environment."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for directory in order.get("cgroup", []):
        with ignoring(OSError):
            write_file(os.fsdecode(directory) + "/cgroup.procs", b"0")
    _, message, _ = become(order)
    os.write(2, message.encode("utf-8", "replace") + b"\n")
    os._exit(NEVER_STARTED)


def prctl(option: int, value: int) -> None:
    """Best effort: without it, daemons are found by cgroup alone."""
    with ignoring(OSError, AttributeError):
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def leave_keyring() -> None:
    """What the kernel keeps for who started the agent (keys of file systems, tickets) is not handed on: who
    inherits a session's keyring may read it, whoever he is now. Best effort: a container may forbid it."""
    number = KEYCTL.get(os.uname().machine)
    if number is not None:
        with ignoring(OSError, AttributeError):
            ctypes.CDLL(None).syscall(number, KEYCTL_JOIN_SESSION_KEYRING, None)


def set_oom_score_adj(value: bytes) -> None:
    """Best effort: who is not root may not make itself a less likely victim than others."""
    with ignoring(OSError):
        write_file("/proc/self/oom_score_adj", value)
