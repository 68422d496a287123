"""Empty Debian servers with sshd behind 1:1 NAT, and a laptop that reaches them as over the internet.

Host N has the public address 10.99.0.N. Nothing can reach the real internet.
"""

import contextlib
import os
import pty
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from cube.onefile.downloads import cache_directory
from cube.onefile.executables import executable_for
from tests.faults.networks import Hosts
from tests.support.hosts.debian_server import make_key, server_tree, write_files
from tests.support.hosts.systemd_host import CUBE, PATH, SystemdHost

PROGRAMS = ("mmdebstrap", "apt-get", "ssh", "ssh-keygen", "ip", "nft", "nsenter")
COMMAND_TIMEOUT_S = 600
OPEN_PORTS = {f"{port}/tcp" for port in (22, 80, 443, 7700, 7701, 7702)} | {"7702/udp", "7703/udp"}
# ssh finds its configuration in the account's home, whatever $HOME is.
_SSH = '#!/bin/sh\necho "$*" >>{home}/ssh.log\nexec {ssh} -F {home}/.ssh/config "$@"\n'
_SSH_CONFIG = "IdentityFile {key}\nUserKnownHostsFile {home}/.ssh/known_hosts\n"
_CLOSE_API = """table ip internet {
    chain in { type filter hook input priority filter; tcp sport 7700-7702 drop; }
}"""


class Laptop:
    """A user's computer, with this checkout's `cube` and an SSH key for the hosts.

    The API's port is closed to it. `ssh_log` lists the arguments of each `ssh` that it has run.
    """

    def __init__(self, home: Path, network: Hosts, key: Path) -> None:
        self.home, self._network = home, network
        self.known_hosts, self.ssh_log = home / ".ssh/known_hosts", home / "ssh.log"
        names = {"home": home, "key": key, "ssh": shutil.which("ssh")}
        files = {"bin/ssh": _SSH.format(**names), ".ssh/config": _SSH_CONFIG.format(**names)}
        write_files(home, files)
        (home / "bin/ssh").chmod(0o755)
        self.environment = {
            "PATH": f"{home}/bin:{Path(CUBE).parent}:{PATH}",
            "HOME": str(home),
            "XDG_RUNTIME_DIR": str(home),  # for shared SSH connections
            "XDG_CACHE_HOME": str(cache_directory().parent),
            "CUBE_DATA_DIR": str(home / "none"),
        }
        with network.outside():
            subprocess.run(["nft", _CLOSE_API], check=True)

    def start(self, *args: str | Path, **variables: str) -> subprocess.Popen[str]:
        """Start a cube command in its own process group, without a terminal."""
        print(f"$ cube {' '.join(map(str, args))}")
        with self._network.outside():
            return subprocess.Popen(
                [CUBE, *args],
                cwd=self.home,
                env=self.environment | variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                start_new_session=True,
            )

    def cube(self, *args: str | Path, code: int = 0, **variables: str) -> str:
        """Run a cube command, check its exit code, and return its combined stdout and stderr."""
        with self.start(*args, **variables) as process:
            try:
                output = process.communicate(timeout=COMMAND_TIMEOUT_S)[0]
            finally:
                process.kill()
        print(output)
        assert process.returncode == code, output
        return output

    def shell(self, line: str, directory: Path) -> subprocess.CompletedProcess[str]:
        """Run a shell line on a terminal, and answer yes if it asks. `stdout` includes stderr."""
        print(f"$ {line}")
        keyboard, terminal = pty.openpty()
        with (
            open(keyboard, "wb", 0) as keys,
            open(terminal, "rb") as stdin,
            self._network.outside(),
        ):
            keys.write(b"y\n" * 3)  # cube volume salvage has three questions
            done = subprocess.run(
                ["bash", "-o", "pipefail", "-c", line],
                cwd=directory,
                env=self.environment,
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=COMMAND_TIMEOUT_S,
                check=False,
            )
        print(done.stdout)
        return done


class Bed(NamedTuple):
    laptop: Laptop
    hosts: list[SystemdHost]
    network: Hosts


@contextlib.contextmanager
def rented_hosts(count: int, *, has_disks: bool = False) -> Iterator[Bed]:
    """Yield a laptop, the booted hosts h1, h2, … whose keys it knows, and their network."""
    tree = server_tree()
    executable_for("amd64")  # the laptop could not download its parts
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(contextlib.closing(Hosts(count, nat=True)))
        # The path must be short enough for a socket.
        home = stack.enter_context(tempfile.TemporaryDirectory(prefix="laptop-", dir="/tmp"))
        laptop, hosts = Laptop(Path(home), network, tree.with_name("key")), []
        for number in range(1, count + 1):
            name = f"h{number}"
            host = stack.enter_context(
                contextlib.closing(
                    SystemdHost(name, network.space(number), tree, has_disk=has_disks)
                )
            )
            with laptop.known_hosts.open("a") as known:
                known.write(f"{network.address(number)} {_enable_sshd(host)}")
            write_files(host.changes, {"etc/hosts": f"127.0.0.1 localhost {name}\n"})
            host.boot()
            hosts.append(host)
        yield Bed(laptop, hosts, network)


def _enable_sshd(host: SystemdHost) -> str:
    """Make sshd start at boot with a key of its own, and return the public key."""
    (host.units / "multi-user.target.wants").mkdir()
    os.symlink(
        "/lib/systemd/system/ssh.service", host.units / "multi-user.target.wants/ssh.service"
    )
    (host.changes / "etc/ssh").mkdir(parents=True)
    return make_key(host.changes / "etc/ssh/ssh_host_ed25519_key")
