"""Find out what a host is and what it has, without changing it."""

import json
import tomllib
from collections import defaultdict
from pathlib import Path
from typing import Any

import msgspec

from cube.cli.commands.hosts import remote
from cube.cli.exits import USAGE, CommandError
from cube.client.ssh import Destination, dialled_address
from cube.model.parsing.addresses import is_host_ipv4, split_address
from cube.onefile.executables import Architecture

GLIBC_MIN = (2, 28)
ARCHITECTURES: dict[str, Architecture] = {"x86_64": "amd64", "aarch64": "arm64"}
SUPPORTED = "use a current Linux, such as Debian 12 or 13, on x86-64 or 64-bit ARM"


class Member(msgspec.Struct, frozen=True):
    """The node that a host is, and its advertised address."""

    node_id: str
    cluster_id: str
    cluster_name: str
    address: str


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a host.

    `dialled` is the IPv4 address that ssh connects to, or empty if other hosts cannot use it. `own`
    lists the host's IPv4 addresses, starting with that of its default route. `boot` changes with
    each boot. `has` holds the programs that the host does not lack, and the other flags of
    survey.sh. `program` is the path of Cube's executable, whose `sha256` is empty if it is missing.
    """

    destination: Destination
    system: str = ""
    family: str = ""
    architecture: Architecture = "amd64"
    machine_id: str = ""
    boot: str = ""
    has: frozenset[str] = frozenset()
    firewall: str = ""
    dialled: str = ""
    own: tuple[str, ...] = ()
    busy_ports: frozenset[tuple[str, int]] = frozenset()
    program: str = ""
    sha256: str = ""
    service: str = "inactive"  # systemd's ActiveState
    config: dict[str, Any] = {}
    member: Member | None = None

    def __str__(self) -> str:
        return str(self.destination)

    @property
    def runs_agent(self) -> bool:
        return self.service in ("active", "activating", "reloading")

    def setting(self, section: str, key: str, default: Any = None) -> Any:
        """Return a value from the host's configuration file."""
        table = self.config.get(section)
        return table.get(key, default) if isinstance(table, dict) else default


def survey(destination: Destination, timeout_s: float = remote.TIMEOUT_S) -> Host:
    """Return the facts about a host. Raise CommandError if Cube cannot reach or use it."""
    script = Path(__file__).with_name("survey.sh").read_text()
    # Send the script as input, to keep it out of sudo's log.
    output = remote.run(
        destination, "inspect the system", 'eval "$(cat)"', script.encode(), timeout_s
    )
    return parse(destination, output, dialled_address(destination))


def parse(destination: Destination, output: str, dialled: str) -> Host:
    """Return the host that survey.sh describes. Raise CommandError if Cube cannot run there."""
    facts: dict[str, list[str]] = defaultdict(list)
    for line in output.splitlines():
        name, _, value = line.partition(" ")
        facts[name].append(value)
    one = defaultdict(str, {name: values[-1] for name, values in facts.items()})
    if why := _why_unsupported(one, "systemd" in facts["has"]):
        system = one["system"] or one["kernel"]
        raise CommandError(USAGE, f"Cube cannot run on {destination} ({system})", why, SUPPORTED)
    try:
        config = tomllib.loads("\n".join(facts["config"]))
        member = _member(json.loads("\n".join(facts["record"]) or "{}"))
    except (ValueError, KeyError, AttributeError) as error:
        what = f"Cube's configuration or node.json is damaged on {destination}"
        raise CommandError(USAGE, what, str(error), "cube agent install    on that host") from None
    return Host(
        destination=destination,
        system=one["system"],
        family=one["family"],
        architecture=ARCHITECTURES[one["machine"]],
        machine_id=one["machine_id"],
        boot=one["boot"],
        has=frozenset(facts["has"]),
        firewall=one["firewall"],
        dialled=dialled,
        own=tuple(dict.fromkeys(ip for ip in facts["address"] if is_host_ipv4(ip))),
        busy_ports=frozenset((kind, int(n, 16)) for kind in ("tcp", "udp") for n in facts[kind]),
        program=one["program"],
        sha256=one["sha256"],
        service=one["service"],
        config=config,
        member=member,
    )


def _why_unsupported(facts: dict[str, str], has_systemd: bool) -> str:
    if facts["kernel"] != "Linux":
        return "the host does not run Linux"
    if facts["machine"] not in ARCHITECTURES:
        return f"the {facts['machine']} architecture is not supported"
    numbers = facts["libc"].removeprefix("glibc ").split(".")[:2]
    if not all(map(str.isdecimal, numbers)):
        return "the host does not use glibc"
    if tuple(map(int, numbers)) < GLIBC_MIN:
        return f"the host has {facts['libc']}, but Cube requires {GLIBC_MIN[0]}.{GLIBC_MIN[1]}"
    return "" if has_systemd else "the host does not run systemd"


def _member(record: dict[str, Any]) -> Member | None:
    if not record.get("cluster_id"):
        return None
    address = split_address(record["raft_address"])[0]
    return Member(record["node_id"], record["cluster_id"], record.get("cluster_name", ""), address)
