"""What `cube agent install` has to know of this host, and what it makes there."""

from __future__ import annotations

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

from cube.agent.addresses import SystemHost, find_place, read_home
from cube.cli.exits import CONFLICT, FAILED, USAGE, CommandError
from cube.cli.install.systemd import BOOTED
from cube.config import Config, build
from cube.model.errors import BadConfig
from cube.model.parsing.tree_text import toml_tree
from cube.model.paths import LOCK_FILE, default_data_dir

ENGINE_GROUP = "docker"  # whose members may use the engine's socket
PROGRAM = "CUBE_PROGRAM"  # the one file says where it is: what runs is what it has unpacked


def check_host(action: str) -> None:
    """Raises CommandError where systemd does not run, or the user is not root."""
    if not BOOTED.is_dir():
        raise CommandError(
            FAILED, "systemd does not run on this host",
            f"`cube agent {action}` is for services of systemd",
            "cube agent    runs the agent; start it with the host's own service manager",
        )  # fmt: skip
    if os.geteuid() != 0:
        asks = (
            "    asks for the join token, as sudo drops CUBE_JOIN_TOKEN"
            if action == "install"
            else ""
        )
        raise CommandError(
            FAILED, f"`cube agent {action}` must run as root",
            hint=f"sudo {shlex.quote(find_program())} agent {action} …{asks}",
        )  # fmt: skip


def as_root() -> str:
    """How this user becomes root: what is typed before commands that only root can use."""
    return "sudo " if os.environ.get("SUDO_USER") else ""


def find_program() -> str:
    """The absolute path of what was typed as `cube`, which an upgrade replaces."""
    typed, beside = Path(sys.argv[0]), Path(sys.executable).with_name("cube")
    said = os.environ.get(PROGRAM) or (
        str(typed) if typed.name == "cube" and typed.exists() else ""
    )
    if not said and beside.exists():  # python -m cube
        said = str(beside)
    found = said or shutil.which("cube")
    if not found:
        raise CommandError(
            FAILED, "cannot find the program `cube`, which the service would start",
            hint="install it as /usr/local/bin/cube",
        )  # fmt: skip
    return os.path.abspath(found)


def read_config(text: str) -> Config:
    """As an agent that is root reads it. Raises CommandError with every mistake."""
    with _told():
        config = build(toml_tree(text.encode()), {}, {})
    if config.node.data_dir:
        return config
    node = replace(config.node, data_dir=default_data_dir({}, is_root=True))
    return replace(config, node=node)


def place(config: Config) -> Config:
    """With the addresses of this host's node. Raises CommandError for those that an agent would refuse."""
    with _told():
        return find_place(config, read_home(Path(config.node.data_dir)), SystemHost())


@contextlib.contextmanager
def _told() -> Iterator[None]:
    try:
        yield
    except BadConfig as bad:
        if len(bad.errors) > 1:
            told = "\n".join(map(str, bad.errors))
            raise CommandError(USAGE, f"{len(bad.errors)} errors", told) from None
        [error] = bad.errors
        raise CommandError(USAGE, f"{error.path}: {error.problem}", hint=error.hint) from None


def check_nobody_runs(data_dir: Path) -> None:
    """Raises CommandError while an agent that is no service has the data directory."""
    try:
        fd = os.open(data_dir / LOCK_FILE, os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        pid = _holder(os.fstat(fd).st_ino)
        raise CommandError(
            CONFLICT, f"an agent that was started manually is using {data_dir}",
            hint=f"kill {pid or 'PID'}    ends it, and its tasks keep running; then the same command",
        ) from None  # fmt: skip
    finally:
        os.close(fd)


def _holder(inode: int) -> str:
    """The process that has locked the file; empty: it is not to be seen from here."""
    for line in Path("/proc/locks").read_text().splitlines():
        words = line.split()  # 1: FLOCK ADVISORY WRITE 4101 08:01:1234 0 EOF
        if len(words) > 5 and words[5].endswith(f":{inode}") and words[1] == "FLOCK":
            return words[4]
    return ""


def groups_of(user: str) -> tuple[str, ...]:
    """Beside its own: that of the engine, if there is one."""
    with contextlib.suppress(KeyError):
        return (grp.getgrnam(ENGINE_GROUP).gr_name,) if user else ()
    return ()


def make_user(user: str, data_dir: Path) -> None:
    """The account is there, and nobody can log in to it."""
    with contextlib.suppress(KeyError):
        _ = pwd.getpwnam(user)
        return
    words = ["useradd", "--system", "--user-group", "--home-dir", str(data_dir), "--no-create-home",
             "--shell", "/usr/sbin/nologin", user]  # fmt: skip
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise CommandError(FAILED, f"cannot create user {user}", done.stderr.strip())


def write(path: str, text: str, mode: int, owner: str = "") -> bool:
    """The file is whole, or as it was. True: it was another. An existing one keeps its mode."""
    file = Path(path)
    if file.exists():
        if file.read_text() == text:
            return False
        mode = file.stat().st_mode & 0o777
    new = file.with_name(f".{file.name}.new")
    try:
        file.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            new.unlink()
        fd = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(fd, "w", encoding="utf-8") as written:
            written.write(text)
            if owner:
                account = pwd.getpwnam(owner)
                os.fchown(fd, account.pw_uid, account.pw_gid)
            os.fchmod(fd, mode)
        new.replace(file)
    except OSError as error:
        raise CommandError(FAILED, f"cannot write {path}: {error.strerror}") from None
    return True
