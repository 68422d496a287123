"""Names and packet marks for a node's interfaces, rules and routes on its host.

Every name and mark includes the node's number, so that several nodes of a cluster can share a host.
"""

from dataclasses import dataclass

# Cube's packet and connection marks have the top two bits set. The node's number starts at bit 20,
# and the peer's number starts at bit 0. The bits that Kubernetes and Tailscale use are left as 0.
MARKS = 0xC0000000
NODE_MASK = 0xFFF00000
# Marks packets that Cube's rules accept, so that the host's iptables accept them regardless of
# policy.
ACCEPTED = 0xE0000000
DOOMED = ACCEPTED + 1  # marks a connection that has lost one end (see resets.py)


@dataclass(frozen=True)
class Names:
    """The interface names and marks of one node. `interface` is the configured name prefix."""

    interface: str
    number: int

    @property
    def gateway(self) -> str:
        """Return the name of the interface between the host and its tasks.

        The nftables table has the same name.
        """
        return f"{self.interface}{self.number}"

    @property
    def parent(self) -> str:
        """Return the name of the parent interface of the containers' interfaces."""
        return f"{self.gateway}p"

    @property
    def tunnel(self) -> str:
        """Return the name of the tunnel interface to other hosts."""
        return f"{self.gateway}w"

    @property
    def inbound(self) -> str:
        """Return the name of the interface that carries external traffic to tasks on other nodes."""
        return f"{self.gateway}i"

    @property
    def marks(self) -> int:
        """Return the mark for this node's connections.

        The mark is also the number of the node's routing table.
        """
        return MARKS | self.number << 20

    def mark(self, peer: int) -> int:
        """Return the mark of external connections forwarded between this node and the peer.

        It is also the number of the routing table that leads to the peer.
        """
        return self.marks | peer

    def sibling(self, number: int) -> Names:
        """Return the interface names and marks of another node on this host."""
        return Names(self.interface, number)


def mac(number: int, link: int = 0) -> str:
    """Return the MAC address of a node's end of the VXLAN tunnels, or of another `link`."""
    return f"02:00:00:{link:02x}:{number >> 8:02x}:{number & 255:02x}"
