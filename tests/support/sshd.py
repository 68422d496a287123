"""Runs sshd on loopback as an SFTP server for backup tests. Requires root."""

from __future__ import annotations

import base64
import contextlib
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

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


@contextlib.contextmanager
def sftp_server(home: Path) -> Iterator[SftpServer]:
    if not SSHD.exists():
        pytest.skip("needs openssh-server")
    for name in ("host", "client", "stranger"):
        subprocess.run(
            ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / name], check=True
        )
    Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    port, log = free_ports(1)[0], home / "sshd.log"
    (home / "sshd_config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {home}/host\nPidFile none\n"
        f"AuthorizedKeysFile {home}/client.pub\nStrictModes no\nUsePAM yes\n"
        "AuthenticationMethods publickey\nSubsystem sftp internal-sftp\nForceCommand internal-sftp\n"
    )
    log.touch()
    with subprocess.Popen([SSHD, "-D", "-f", home / "sshd_config", "-E", log]) as process:
        try:
            wait_for("sshd listens", lambda: "Server listening" in log.read_text())
            yield SftpServer(home, port)
        finally:
            process.kill()
