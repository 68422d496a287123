"""Run sshd on loopback, as an SFTP server or as a host to log in to. Requires root."""

import base64
import contextlib
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.e2e.harness import wait_for
from tests.support.ports import free_ports

SSHD = Path("/usr/sbin/sshd")


@dataclass(frozen=True)
class SftpServer:
    """An SFTP server whose SSH keys are stored in the directory `home`.

    `host` is the server's key, `client` is an authorised key, and `stranger` is an untrusted key.
    """

    home: Path
    port: int

    @property
    def address(self) -> str:
        return f"sftp://root@127.0.0.1:{self.port}/{self.home}/repository"

    def credentials(self, client: str = "client", host: str = "host") -> str:
        private = base64.b64encode((self.home / client).read_bytes()).decode()
        public = (self.home / f"{host}.pub").read_text()
        return f"SSH_PRIVATE_KEY={private}\nSSH_HOST_KEY=[127.0.0.1]:{self.port} {public}"


def make_keys(home: Path) -> None:
    """Create the keys `host`, `client` and `stranger`."""
    if not SSHD.exists():
        pytest.skip("needs openssh-server")
    for name in ("host", "client", "stranger"):
        subprocess.run(
            ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / name], check=True
        )


@dataclass(frozen=True)
class Sshd:
    process: subprocess.Popen[bytes]
    port: int
    log: Path

    def sessions(self) -> list[psutil.Process]:
        """Return the processes that serve the open connections."""
        return psutil.Process(self.process.pid).children(recursive=True)

    def drop_connections(self) -> None:
        for session in self.sessions():
            with contextlib.suppress(psutil.NoSuchProcess):
                session.kill()

    def logins(self) -> int:
        return self.log.read_text().count("Accepted publickey")


@contextlib.contextmanager
def _sshd(home: Path, settings: str, through: Sequence[str] = ()) -> Iterator[Sshd]:
    Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    port = free_ports(1)[0]
    config, log = home / f"sshd-{port}.conf", home / f"sshd-{port}.log"
    config.write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {home}/host\nPidFile none\nStrictModes no\n"
        f"AuthenticationMethods publickey\n{settings}"
    )
    log.touch()
    with subprocess.Popen([*through, SSHD, "-D", "-f", config, "-E", log]) as process:
        server = Sshd(process, port, log)
        try:
            wait_for("sshd listens", lambda: "Server listening" in log.read_text())
            yield server
        finally:
            server.drop_connections()
            process.kill()


@contextlib.contextmanager
def sftp_server(home: Path) -> Iterator[SftpServer]:
    make_keys(home)
    settings = (
        f"AuthorizedKeysFile {home}/client.pub\nUsePAM yes\n"
        "Subsystem sftp internal-sftp\nForceCommand internal-sftp\n"
    )
    with _sshd(home, settings) as server:
        yield SftpServer(home, server.port)


_ACCOUNTS = """\
root:*:0:0::/:/bin/sh
sshd:*:100:65534::/run/sshd:/usr/sbin/nologin
admin:*:61001:65534::/:/bin/sh
guest:*:61002:65534::/:/bin/sh
tunnel:*:61003:65534::/:/usr/sbin/nologin
"""
_OVERLAYS = """
for top in etc usr/local/bin; do
  mount -t overlay overlay -o "lowerdir=$0/$top:/$top" "/$top" || exit
done
exec "$@"
"""


@contextlib.contextmanager
def login_host(
    home: Path, name: str, files: Mapping[str, str], settings: str = ""
) -> Iterator[Sshd]:
    """Run an sshd that accepts the key `client` from `make_keys`, and yield it.

    Its accounts are `root`, `admin` (with sudo), `guest` (without) and `tunnel` (without a shell).
    Only its sessions see them, and `files`, which lie in etc/ or usr/local/bin/.
    """
    own = {
        "etc/passwd": _ACCOUNTS,
        "etc/systemd/system/cube.service": "",  # this machine may run a real agent
        "etc/ssh/client.pub": (home / "client.pub").read_text(),
        "etc/sudoers": "Defaults secure_path=/usr/bin:/bin\nadmin ALL=(ALL) NOPASSWD: ALL\n",
    }
    (home / name / "usr/local/bin").mkdir(parents=True)
    for path, text in (own | dict(files)).items():
        file = home / name / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755 if path.startswith("usr/") else 0o644)
    through = ("unshare", "-m", "sh", "-c", _OVERLAYS, str(home / name))
    with _sshd(home, f"AuthorizedKeysFile /etc/ssh/client.pub\n{settings}", through) as server:
        yield server


def ssh_wrapper(directory: Path, config: str) -> None:
    """Write a program named ssh that uses `config` in place of the user's own configuration.

    Put `directory` first on PATH. ssh finds ~/.ssh through /etc/passwd, so HOME has no effect. Each
    command line is appended to the file `calls`.
    """
    (directory / "config").write_text(config)
    place = shlex.quote(str(directory))
    (directory / "ssh").write_text(
        f'#!/bin/sh\necho "$*" >>{place}/calls\nexec {shutil.which("ssh")} -F {place}/config "$@"\n'
    )
    (directory / "ssh").chmod(0o755)
