"""What WireGuard is told, for `wg syncconf`. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from cube.model.network.addressing import node_network
from cube.network.adapters.linux.links import NOWHERE, remote
from cube.network.core.values import NodeNetwork

KEEPALIVE_S = 25  # a node behind NAT stays reachable: routers forget a silent way after 30 s


def endpoints(wanted: NodeNetwork) -> dict[str, str]:
    """By public key: where each peer listens, as its node says."""
    found = {}
    for peer in remote(wanted):
        if peer.public_key and peer.address != NOWHERE:
            host = f"[{peer.address}]" if ":" in peer.address else peer.address
            found[peer.public_key] = f"{host}:{peer.port}"
    return found


def configuration(
    wanted: NodeNetwork, private_key: str, port: int, written: Mapping[str, str]
) -> str:
    """`written`: endpoints() of the last time. One that is the same is left out: WireGuard itself follows a
    peer that moves, and writing the old address would cut it off."""
    lines = ["[Interface]", f"PrivateKey = {private_key}", f"ListenPort = {port}"]
    where = endpoints(wanted)
    for peer in remote(wanted):
        if peer.public_key:
            lines += ["[Peer]", f"PublicKey = {peer.public_key}"]
            lines.append(f"AllowedIPs = {node_network(wanted.range, peer.number)}")
            lines.append(f"PersistentKeepalive = {KEEPALIVE_S}")
            there = where.get(peer.public_key)
            if there is not None and written.get(peer.public_key) != there:
                lines.append(f"Endpoint = {there}")
    return "\n".join(lines) + "\n"
