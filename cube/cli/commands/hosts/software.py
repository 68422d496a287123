"""Install Docker, the packages that Cube needs, and Cube's executable on a host."""

import functools
import hashlib
import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from cube.cli.commands.hosts import remote
from cube.cli.commands.hosts.survey import Host
from cube.cli.exits import USAGE, CommandError
from cube.cli.output import note
from cube.model.units import format_size
from cube.onefile.executables import Architecture, executable_for

TIMEOUT_S = 3600.0  # for downloads and uploads over a slow link
APT_UPDATE_TRIES = 30  # five seconds apart; a new host often runs apt by itself
HEADER_BYTES_MAX = 4096
_VERSION = re.compile(rb"^name=([\w.+]+)-[0-9a-f]{12} ", re.MULTILINE)
# Maps each program to its package for apt and for dnf.
PACKAGES = {
    "dockerd": ("docker.io", "moby-engine"),
    "apparmor_parser": ("apparmor", "apparmor-parser"),
    "wg": ("wireguard-tools", "wireguard-tools"),
    "wireguard-go": ("wireguard-go", "wireguard-go"),
    "nft": ("nftables", "nftables"),
    "iptables": ("iptables", "iptables-nft"),
    "ip": ("iproute2", "iproute"),
    "conntrack": ("conntrack", "conntrack-tools"),
    "rsync": ("rsync", "rsync"),
    "tar": ("tar", "tar"),
    "gzip": ("gzip", "gzip"),
}
# Recommended packages are left out, because those of wireguard-tools can include another kernel.
# Debian 13 only recommends Docker's command line.
_APT = f"""\
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_MODE=l
for try in $(seq {APT_UPDATE_TRIES}); do
  updated=$(apt-get -q update 2>&1) && break
  case $updated in *"get lock"*) sleep 5 ;; *) break ;; esac
done
case " $* " in *" docker.io "*)
  set -- "$@" ca-certificates $(apt-cache show docker-cli 2>/dev/null | sed -n '1s/^Package: //p') ;;
esac
dpkg --configure --pending >/dev/null 2>&1 || true
quietly apt-get -qy -o DPkg::Lock::Timeout=600 --no-install-recommends --no-remove install "$@"
"""
# A package manager must not write to the connection, which may close while it works.
_QUIETLY = 'quietly() { said=$("$@" 2>&1) || { echo "$updated"; echo "$said"; exit 1; }; }\n'


class Program(NamedTuple):
    data: bytes
    sha256: str

    @property
    def version(self) -> str:
        """Return the version in the executable's header, or "" if it is another kind of file."""
        found = _VERSION.search(self.data, 0, HEADER_BYTES_MAX)
        return found[1].decode() if found else ""


def missing_packages(host: Host) -> list[str]:
    """Return the packages that the host lacks. Raise CommandError if Cube cannot install them."""
    programs = [name for name in PACKAGES if name not in host.has]
    if not programs or "apt-get" in host.has:
        return [PACKAGES[name][0] for name in programs]
    if "dnf" not in host.has:
        why = f"{host.system} has neither apt-get nor dnf"
        hint = f"install these programs on the host first: {', '.join(programs)}"
        raise CommandError(USAGE, f"cannot install packages on {host}", why, hint)
    if "dockerd" in programs and host.family not in ("fedora", "amzn"):
        why = f"{host.system} has no Docker package"
        hint = "install Docker on the host first: https://docs.docker.com/engine/install/"
        raise CommandError(USAGE, f"cannot install Docker on {host}", why, hint)
    renamed = {"moby-engine": "docker"} if host.family == "amzn" else {}
    return [renamed.get(PACKAGES[name][1], PACKAGES[name][1]) for name in programs]


def install_packages(host: Host) -> None:
    """Install the missing packages, and start Docker unless it is running."""
    script = remote.EXCLUSIVELY + _QUIETLY
    if packages := missing_packages(host):
        note(f"{host}: installing {', '.join(packages)}")
        script += f"set -- {shlex.join(packages)}\n"
        script += _APT if "apt-get" in host.has else 'quietly dnf -y install "$@"\n'
    if "running-docker" not in host.has:
        script += "quietly systemctl enable --now docker\n"
    if packages and host.member and host.runs_agent:
        script += "systemctl restart --no-block cube\n"  # an agent looks for tools when it starts
    if packages or "running-docker" not in host.has:
        remote.run(host.destination, "install Docker and the packages", script, b"", TIMEOUT_S)


def check_program(path: Path | None, hosts: Sequence[Host]) -> None:
    """Raise CommandError if the file that --program names cannot serve all the hosts."""
    if path is not None and len({host.architecture for host in hosts}) > 1:
        why = "some hosts are x86-64 and others are ARM"
        raise CommandError(USAGE, f"{path} cannot run on all hosts", why, "omit --program")
    if path is not None and not _read(path).data.startswith(b"#!"):
        raise CommandError(USAGE, f"{path} is not a Cube executable", hint="scripts/build")


def program_for(architecture: Architecture, path: Path | None) -> Program:
    """Return the file at `path`, or else this Cube's executable for the architecture."""
    return _read(path or executable_for(architecture, note))


@functools.cache
def _read(path: Path) -> Program:
    try:
        data = path.read_bytes()
    except OSError as error:
        raise CommandError(USAGE, f"cannot read {path}: {error.strerror}") from None
    return Program(data, hashlib.sha256(data).hexdigest())


def upload(host: Host, program: Program, path: str) -> None:
    """Copy the program to `path` on the host, provided that it arrives whole and runs there."""
    note(f"{host}: copying Cube ({format_size(len(program.data))})")
    script = f"""{remote.EXCLUSIVELY}set -e
path={shlex.quote(path)}; part=${{path%/*}}/.cube.part
trap 'rm -f "$part"' EXIT
mkdir -p "${{path%/*}}"; rm -f "$part"; cat >"$part"
sha256sum <"$part" | grep -q {program.sha256} || {{ echo the file arrived incomplete; exit 1; }}
chmod 755 "$part"; "$part" version; sync "$part"; mv "$part" "$path"
"""
    remote.run(host.destination, "install Cube's executable", script, program.data, TIMEOUT_S)
