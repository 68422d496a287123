"""Inspect the host and create the users and files that `cube agent install` needs."""

import contextlib
import fcntl
import grp
import os
import pwd
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from cube.agent.addresses import SystemHost, read_saved_addresses, resolve_addresses
from cube.cli.exits import CONFLICT, FAILED, USAGE, CommandError
from cube.cli.install.systemd import BOOTED
from cube.config import Config, build
from cube.host.file_disk import write_atomically
from cube.model.errors import BadConfig
from cube.model.parsing.tree_text import toml_tree
from cube.model.paths import LOCK_FILE, default_data_dir

ENGINE_GROUP = "docker"  # members of this group may use the Docker socket
# The single-file executable sets this variable to its own path, because the code runs from an
# unpacked copy.
PROGRAM = "CUBE_PROGRAM"


def check_host(action: str) -> None:
    """Raise CommandError if systemd is not running or the user is not root."""
    if not BOOTED.is_dir():
        raise CommandError(
            FAILED,
            "systemd is not running on this host",
            f"`cube agent {action}` manages a systemd service",
            "cube agent    runs the agent; start it with the host's own service manager",
        )
    if os.geteuid() != 0:
        token_hint = (
            "    prompts for the join token, because sudo drops CUBE_JOIN_TOKEN"
            if action == "install"
            else ""
        )
        raise CommandError(
            FAILED,
            f"`cube agent {action}` must run as root",
            hint=f"sudo {shlex.quote(find_program())} agent {action} …{token_hint}",
        )


def sudo_prefix() -> str:
    """Return "sudo " if this command was run with sudo, as a prefix for suggested commands."""
    return "sudo " if os.environ.get("SUDO_USER") else ""


def find_program() -> str:
    """Return the absolute path of the `cube` executable. Upgrades replace this file."""
    invoked = Path(sys.argv[0])
    sibling = Path(sys.executable).with_name("cube")
    path = os.environ.get(PROGRAM) or (
        str(invoked) if invoked.name == "cube" and invoked.exists() else ""
    )
    if not path and sibling.exists():  # the program was started as `python -m cube`
        path = str(sibling)
    program = path or shutil.which("cube")
    if not program:
        raise CommandError(
            FAILED,
            "cannot find the program `cube`, which the service would start",
            hint="install it as /usr/local/bin/cube",
        )
    return os.path.abspath(program)


def read_config(text: str) -> Config:
    """Parse a configuration in the same way as an agent that runs as root.

    If the configuration is invalid, raise a CommandError that lists all errors.
    """
    with _reporting_config_errors():
        config = build(toml_tree(text.encode()), {}, {})
    if config.node.data_dir:
        return config
    node = replace(config.node, data_dir=default_data_dir({}, is_root=True))
    return replace(config, node=node)


def place(config: Config) -> Config:
    """Return the configuration with this node's addresses filled in.

    Raise CommandError for addresses that an agent would reject.
    """
    with _reporting_config_errors():
        return resolve_addresses(
            config, read_saved_addresses(Path(config.node.data_dir)), SystemHost()
        )


@contextlib.contextmanager
def _reporting_config_errors() -> Iterator[None]:
    try:
        yield
    except BadConfig as bad:
        if len(bad.errors) > 1:
            details = "\n".join(map(str, bad.errors))
            raise CommandError(USAGE, f"{len(bad.errors)} errors", details) from None
        [error] = bad.errors
        raise CommandError(USAGE, f"{error.path}: {error.problem}", hint=error.hint) from None


def check_data_dir_unused(data_dir: Path) -> None:
    """Raise CommandError if a manually started agent is using the data directory."""
    try:
        fd = os.open(data_dir / LOCK_FILE, os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        pid = _lock_holder(os.fstat(fd).st_ino)
        raise CommandError(
            CONFLICT,
            f"an agent that was started manually is using {data_dir}",
            hint=f"kill {pid or 'PID'}    stops the agent but not its tasks; then run this command again",
        ) from None
    finally:
        os.close(fd)


def _lock_holder(inode: int) -> str:
    """Return the pid of the process that has locked the inode, or "" if it is not visible."""
    for line in Path("/proc/locks").read_text().splitlines():
        fields = line.split()  # e.g. "1: FLOCK ADVISORY WRITE 4101 08:01:1234 0 EOF"
        if len(fields) > 5 and fields[5].endswith(f":{inode}") and fields[1] == "FLOCK":
            return fields[4]
    return ""


def groups_of(user: str) -> tuple[str, ...]:
    """Return the service user's supplementary groups.

    The result contains only the docker group, and is empty if that group does not exist.
    """
    with contextlib.suppress(KeyError):
        return (grp.getgrnam(ENGINE_GROUP).gr_name,) if user else ()
    return ()


def make_user(user: str, data_dir: Path) -> None:
    """Create a system account without a login shell, unless the account already exists."""
    with contextlib.suppress(KeyError):
        _ = pwd.getpwnam(user)
        return
    argv = [
        "useradd",
        "--system",
        "--user-group",
        "--home-dir",
        str(data_dir),
        "--no-create-home",
        "--shell",
        "/usr/sbin/nologin",
        user,
    ]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    if done.returncode:
        raise CommandError(FAILED, f"cannot create user {user}", done.stderr.strip())


def write(path: str, text: str, mode: int, owner: str = "") -> bool:
    """Write a file atomically and return True if its contents changed.

    An existing file keeps its mode.
    """
    file = Path(path)
    if file.exists():
        if file.read_text() == text:
            return False
        mode = file.stat().st_mode & 0o777
    account = pwd.getpwnam(owner) if owner else None
    try:
        file.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        ids = (account.pw_uid, account.pw_gid) if account else None
        write_atomically(file, text.encode(), mode, ids)
    except OSError as error:
        raise CommandError(FAILED, f"cannot write {path}: {error.strerror}") from None
    return True
