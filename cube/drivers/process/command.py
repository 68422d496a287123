"""Set the user, limits and working directory for a command, and then execute the command.

The command is either a task's main command or an exec. This code runs in the process that becomes
the command, and uses only the standard library (see supervisor.py).
"""

# see supervisor.py for why the private _signal module is imported
import _signal as signal  # type: ignore[import-not-found]
import ctypes
import errno
import os
import sys

from cube.drivers.process.wire import Order, first, ignoring, write_file

PR_SET_PDEATHSIG = 1
PR_SET_NO_NEW_PRIVS = 38
# The keyctl system call's number by architecture. The C library has no wrapper for it.
KEYCTL = {
    "x86_64": 250,
    "aarch64": 219,
    "riscv64": 219,
    "ppc64le": 271,
    "s390x": 280,
    "armv7l": 311,
}
KEYCTL_JOIN_SESSION_KEYRING = 1
# Landlock's system calls have the same numbers on all of these architectures.
LANDLOCK_CREATE_RULESET = 444
LANDLOCK_ADD_RULE = 445
LANDLOCK_RESTRICT_SELF = 446
LANDLOCK_RULE_PATH_BENEATH = 1
LANDLOCK_ACCESS_FS_WRITE_FILE = 1 << 1
LANDLOCK_ACCESS_FS_READ_FILE = 1 << 2
LANDLOCK_ACCESS_FS_REFER = 1 << 13  # moving and linking files between directories; Linux 5.19
LANDLOCK_GET_VERSION = 1  # LANDLOCK_CREATE_RULESET_VERSION in the kernel's headers
LANDLOCK_VERSION_MIN = 2  # the first version with LANDLOCK_ACCESS_FS_REFER
NEVER_STARTED = 127
# termination signals that do not kill a supervisor process
ENDING = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
STDIN_FD = 3  # input descriptor of an interactive command
OOM_SCORE_ADJ_OF_TASKS = b"0"


def exec_command(order: Order) -> tuple[str, str, bool]:
    """Replace this process with the command in `order`.

    On failure, return (code, message, is_transient).
    """
    argv = order["argv"]
    cwd = first(order, "cwd")
    env = dict(e.partition(b"=")[::2] for e in order.get("env", []))
    for number in (signal.SIGPIPE, signal.SIGXFSZ, *ENDING):
        signal.signal(number, signal.SIG_DFL)
    os.umask(0o022)
    set_oom_score_adj(OOM_SCORE_ADJ_OF_TASKS)
    # The task's own directory may be inside a root-only directory, so enter it before switching
    # users. Enter any other directory as the task's user.
    is_own = cwd == os.path.dirname(os.path.dirname(first(order, "dir"))) + "/work"
    if is_own and (failure := enter(cwd)):
        return "working_dir_missing", failure, False
    for limit in order.get("rlimit", []):  # set the limits before dropping root privileges
        failure = set_limit(limit)
        if failure:
            return "limits_not_set", failure, False
    try:
        if order.get("uid"):
            if int(order["uid"][0]):
                isolate_from_other_processes()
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
    ):  # Execs must set the parent-death signal again, because switching users cleared it.
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    return execute(argv, env)


def enter(cwd: str) -> str:
    """Change to the directory. Return an error message, or "" on success."""
    try:
        os.chdir(cwd)
    except OSError as error:
        return f"cannot enter working_dir {cwd}: {error.strerror}"
    return ""


def set_limit(limit: bytes) -> str:
    """Apply a resource limit to this process. Return an error message, or "" on success."""
    import resource  # imported lazily to save 70 KB in each supervisor

    number, soft, hard, name = limit.decode().split(" ")
    try:
        resource.setrlimit(int(number), (int(soft), int(hard)))
    except (OSError, ValueError) as error:
        hard_limit = resource.getrlimit(int(number))[1]
        return (
            f"cannot set ulimits.{name} to {soft} (hard: {hard}) with the agent's hard limit of "
            f"{hard_limit}: "
            f"{error}"
        )
    return ""


def execute(argv: list[bytes], env: dict[bytes, bytes]) -> tuple[str, str, bool]:
    """Execute the command, searching PATH as a shell would.

    This function returns only on failure, with the same result as exec_command().
    """
    name = os.fsdecode(argv[0])
    folders = [b""] if b"/" in argv[0] else env.get(b"PATH", os.defpath.encode()).split(b":")
    denied = ""
    absent = f"{name} not found in PATH ({os.fsdecode(b':'.join(folders))})"
    for folder in folders:
        path = os.path.join(folder, argv[0])
        try:
            os.execve(path, argv, env)
        except FileNotFoundError, NotADirectoryError:
            if os.path.exists(path):
                absent = (
                    f"the interpreter named on the first line of {os.fsdecode(path)} does not exist"
                )
            elif folder == b"":
                absent = f"{name} does not exist"
        except PermissionError:
            if folder and not os.path.exists(path):
                continue  # this user lacks permission to search this PATH directory
            denied = (
                f"{os.fsdecode(path)} is not executable; check its file and directory permissions"
            )
        except OSError as error:
            is_transient = error.errno in (errno.ENOMEM, errno.EAGAIN, errno.EMFILE, errno.ENFILE)
            code = "argv_too_long" if error.errno == errno.E2BIG else "command_not_executable"
            return code, f"cannot run {os.fsdecode(path)}: {error.strerror}", is_transient
    if denied:
        return "command_not_executable", denied, False
    return "command_not_found", absent, False


def exec_in_task(order: Order) -> None:
    """Execute a command with a running task's cgroups, user, directory and environment."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for directory in order.get("cgroup", []):
        with ignoring(OSError):
            write_file(os.fsdecode(directory) + "/cgroup.procs", b"0")
    _, message, _ = exec_command(order)
    os.write(2, message.encode("utf-8", "replace") + b"\n")
    os._exit(NEVER_STARTED)


def prctl(option: int, value: int) -> None:
    """Call prctl(2), ignoring errors."""
    with ignoring(OSError, AttributeError):
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def has_landlock() -> bool:
    """Return True if `isolate_from_other_processes` can take effect on this host."""
    syscall = ctypes.CDLL(None).syscall
    version: int = syscall(LANDLOCK_CREATE_RULESET, None, ctypes.c_size_t(0), LANDLOCK_GET_VERSION)
    return version >= LANDLOCK_VERSION_MIN


def isolate_from_other_processes() -> None:
    """Deny this process and its children access to the memory and files of all other processes.

    A container can switch to a task's uid and create a device file for the host's disk. The task
    could open that file through /proc/PID/root, because the container's device limits do not apply
    to it. Any Landlock ruleset closes that path. The container could also send a descriptor through
    a socket, so this ruleset allows opening files only below the host's root directory. Landlock
    also forbids mounting.

    Do nothing if Landlock is unavailable. Raise OSError if it is available but fails.
    """
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    rights = LANDLOCK_ACCESS_FS_READ_FILE | LANDLOCK_ACCESS_FS_WRITE_FILE | LANDLOCK_ACCESS_FS_REFER
    access = rights.to_bytes(8, sys.byteorder)
    ruleset = syscall(LANDLOCK_CREATE_RULESET, access, ctypes.c_size_t(len(access)), 0)
    if ruleset < 0:
        # The kernel is too old, Landlock is switched off, or a seccomp filter rejects the call.
        if ctypes.get_errno() in (errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP, errno.EPERM):
            return
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    # Both descriptors are closed on exec.
    rule = access + os.open("/", os.O_PATH).to_bytes(4, sys.byteorder)
    if syscall(LANDLOCK_ADD_RULE, ruleset, LANDLOCK_RULE_PATH_BENEATH, rule, 0) == 0:
        if syscall(LANDLOCK_RESTRICT_SELF, ruleset, 0) == 0:
            return
        # Without CAP_SYS_ADMIN, as for an agent in a container, the kernel requires this flag.
        prctl(PR_SET_NO_NEW_PRIVS, 1)
        if syscall(LANDLOCK_RESTRICT_SELF, ruleset, 0) == 0:
            return
    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def leave_keyring() -> None:
    """Join a new session keyring, so that the task cannot read the agent's keys.

    A process that inherits a session keyring can read the file system keys and tickets in that
    keyring, even after switching users. Errors are ignored, because a container may forbid the
    call.
    """
    number = KEYCTL.get(os.uname().machine)
    if number is not None:
        with ignoring(OSError, AttributeError):
            ctypes.CDLL(None).syscall(number, KEYCTL_JOIN_SESSION_KEYRING, None)


def set_oom_score_adj(value: bytes) -> None:
    """Set this process's OOM score. Errors are ignored, because only root may lower the score."""
    with ignoring(OSError):
        write_file("/proc/self/oom_score_adj", value)
