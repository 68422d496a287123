"""Keep containers away from the destinations in cube.model.network.egress.

The same chain is in two tables. A node's own table covers the cluster's network. The table of node
number 0, which all nodes of a host share, covers Cube's containers on the engine's bridges.

The kernel notes the MAC address of each container that it refuses, so nothing needs to be polled.
"""

import asyncio
import contextlib
import re
from collections.abc import Callable, Collection, Iterable, Iterator

from cube.model.ids import TaskId
from cube.model.network.egress import BRIDGE_MAC_PREFIX, METADATA_IPV4, METADATA_IPV6, Refused
from cube.network.adapters.linux import host
from cube.network.adapters.linux.identity import TaskIdentities
from cube.network.adapters.linux.names import Names
from cube.network.adapters.linux.sets import NftSet
from cube.network.adapters.linux.tools import OWN_PIDS, attempt, run
from cube.network.adapters.linux.watch import Watch
from cube.network.core.values import AgentPort
from cube.ports.disk import Disk

TABLE_FILE = "egress-table"  # exists if this node has loaded the table for the engine's bridges
REFUSALS_MAX = 4_096  # containers that are remembered for each kind of refusal
REFUSAL_KEPT = "1h"
_MAC = re.compile(r"(?:[0-9a-f]{2}:){5}[0-9a-f]{2}")


def hook(name: str, *senders: str) -> str:
    """Return a chain that applies the egress chain at a hook, to packets that match a sender."""
    jumps = "\n    ".join(f"{sender} goto egress" for sender in senders)
    return f"""
  chain egress_{name} {{ type filter hook {name} priority filter - 15;
    {jumps}
  }}
"""


def chains() -> str:
    """Return the egress chain, which either refuses a packet or returns, and its subchains.

    Replies pass, because clouds check a host's health from these addresses. Clouds also serve DNS
    and NTP there. The original destination counts, in case the host redirects it to a proxy.
    """
    ipv4, ipv6 = ", ".join(METADATA_IPV4), ", ".join(METADATA_IPV6)
    return f"""
  chain egress {{
    ct direction reply return
    meta l4proto . th dport @own_agents fib daddr type local goto to_agents
    ip daddr . meta l4proto . th dport @agents goto to_agents
    ip6 daddr . meta l4proto . th dport @agents6 goto to_agents
    ct original ip daddr {{ {ipv4} }} goto to_metadata
    ip daddr {{ {ipv4} }} goto to_metadata
    ip6 daddr {{ {ipv6} }} goto to_metadata
  }}
  chain to_agents {{
    update @refused_{Refused.AGENTS} {{ ether saddr }}
    goto refuse
  }}
  chain to_metadata {{
    meta l4proto . th dport {{ tcp . 53, udp . 53, udp . 123 }} return
    ether saddr @metadata_users return
    update @refused_{Refused.METADATA} {{ ether saddr }}
    goto refuse
  }}
  chain refuse {{
    meta l4proto tcp reject with tcp reset
    reject
  }}
"""


def sets(agents: Collection[AgentPort], metadata_users: Iterable[str]) -> Iterator[NftSet]:
    """Yield the chain's sets. `agents` comes from resolved(), and the users are MAC addresses."""
    port = "inet_proto . inet_service"
    own = {f"{one.protocol} . {one.port}" for one in agents if one.is_here}
    yield NftSet("set", "own_agents", f"type {port}", sorted(own))
    for name, kind in (("agents", "ipv4_addr"), ("agents6", "ipv6_addr")):
        found = {
            f"{one.address} . {one.protocol} . {one.port}"
            for one in agents
            if one.address and (":" in one.address) == (kind == "ipv6_addr")
        }
        yield NftSet("set", name, f"type {kind} . {port}", sorted(found))
    yield NftSet("set", "metadata_users", "type ether_addr", sorted(metadata_users))
    noted = f"type ether_addr; size {REFUSALS_MAX}; flags dynamic,timeout; timeout {REFUSAL_KEPT}"
    for refused in Refused:
        yield NftSet("set", f"refused_{refused}", noted, [])


def resolved(agents: Collection[AgentPort]) -> tuple[AgentPort, ...]:
    """Return the ports with IP addresses in place of host names, or "" for unknown names."""
    found = {name: host.ip_of(name).partition("%")[0] for name in {one.address for one in agents}}
    return tuple(one._replace(address=found[one.address]) for one in agents)


class LinuxEgress:
    """The Linux implementation of cube.network.core.host_interface.Egress."""

    def __init__(self, disk: Disk, interface: str, identities: TaskIdentities) -> None:
        self._disk = disk
        self._names = Names(interface, 0)
        self._identities = identities

    def mac_address(self, task_id: TaskId) -> str:
        secret = self._identities.mac_address(task_id)
        return BRIDGE_MAC_PREFIX + secret[len(BRIDGE_MAC_PREFIX) :]

    async def apply(self, agents: Collection[AgentPort], metadata_users: Iterable[TaskId]) -> None:
        await asyncio.to_thread(self._apply, agents, list(map(self.mac_address, metadata_users)))

    def _apply(self, agents: Collection[AgentPort], metadata_users: list[str]) -> None:
        if self._disk.read(TABLE_FILE) is None:
            self._disk.replace(TABLE_FILE, b"")
        declared = "".join(one.declared() for one in sets(resolved(agents), metadata_users))
        is_marked = f"ether saddr & ff:ff:ff:00:00:00 == {BRIDGE_MAC_PREFIX}:00:00:00"
        senders = ('iifname "cbr-*"', is_marked)
        rules = hook("forward", *senders) + hook("input", *senders) + chains()
        table = f"table inet {self._names.gateway} {{\n{declared}{rules}}}\n"
        run("nft", "-f", "-", text=self._deletion() + table)

    def _deletion(self) -> str:
        return f"table inet {self._names.gateway}\ndelete table inet {self._names.gateway}\n"

    async def is_applied(self) -> bool:
        command = ("nft", "list", "chain", "inet", self._names.gateway, "egress")
        return "to_metadata" in (await asyncio.to_thread(attempt, *command)).stdout

    def watch(self, call: Callable[[], None]) -> contextlib.AbstractContextManager[object]:
        return contextlib.closing(Watch(call, lambda: self._names, OWN_PIDS))

    async def take_down(self) -> None:
        """Remove the table if this node has loaded it. Other nodes that need it restore it."""
        if self._disk.read(TABLE_FILE) is not None:
            await asyncio.to_thread(run, "nft", "-f", "-", text=self._deletion())
            self._disk.delete(TABLE_FILE)

    async def refusals(self, number: int, tasks: Iterable[TaskId]) -> set[tuple[TaskId, Refused]]:
        owners = {
            mac_address: task_id
            for task_id in tasks
            for mac_address in (self._identities.mac_address(task_id), self.mac_address(task_id))
        }
        found: set[tuple[TaskId, Refused]] = set()
        for table in {self._names.gateway, self._names.sibling(number).gateway}:
            for refused in Refused:
                command = ("nft", "list", "set", "inet", table, f"refused_{refused}")
                listed = _MAC.findall((await asyncio.to_thread(attempt, *command)).stdout)
                found.update((owners[one], refused) for one in listed if one in owners)
        return found
