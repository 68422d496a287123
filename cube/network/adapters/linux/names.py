"""What one node's interfaces, rules and routes are called on its host.

Each has the node's number in it, so that several nodes of a cluster may share a host.
"""

from __future__ import annotations

from dataclasses import dataclass

# Marks of packets and connections are ours when their highest two bits are set. Below are the node's
# number (from bit 20) and the peer's (from bit 0): bits that Kubernetes and Tailscale look at stay 0.
MARKS = 0xC0000000
NODE_MASK = 0xFFF00000
# What we let through: the host's iptables accept it by this mark, whatever their policy is.
ACCEPTED = 0xE0000000


@dataclass(frozen=True)
class Names:
    """Of the node with this number. `interface`: what all of them begin with, from the configuration."""

    interface: str
    number: int

    @property
    def gateway(self) -> str:
        """The host's end of the way to its tasks. The nftables table has the same name."""
        return f"{self.interface}{self.number}"

    @property
    def parent(self) -> str:
        """What the interfaces of containers hang on."""
        return f"{self.gateway}p"

    @property
    def tunnel(self) -> str:
        """To other hosts."""
        return f"{self.gateway}w"

    @property
    def inbound(self) -> str:
        """What came in from outside for tasks of other nodes goes there through this one."""
        return f"{self.gateway}i"

    @property
    def marks(self) -> int:
        """Of this node's connections; and the number of its routing table."""
        return MARKS | self.number << 20

    def mark(self, peer: int) -> int:
        """Of connections that came in from outside at this node for a task of the peer, or the other way
        round; and the number of the routing table that leads there."""
        return self.marks | peer

    def sibling(self, number: int) -> Names:
        """Those of another node on this host."""
        return Names(self.interface, number)


def mac(number: int) -> str:
    """Of a node's end of the tunnels that carry frames."""
    return f"02:00:00:00:{number >> 8:02x}:{number & 255:02x}"
