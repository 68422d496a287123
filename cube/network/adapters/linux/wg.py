"""Generate the WireGuard configuration for `wg syncconf`."""

from collections.abc import Mapping

from cube.model.network.addressing import node_network
from cube.network.adapters.linux.links import UNRESOLVED, remote
from cube.network.core.values import NodeNetwork

KEEPALIVE_S = 25  # keeps nodes behind NAT reachable, since routers drop idle mappings after 30 s


def endpoints(wanted: NodeNetwork) -> dict[str, str]:
    """Return a mapping from each peer's public key to its advertised `host:port`."""
    by_key = {}
    for peer in remote(wanted):
        if peer.public_key and peer.address != UNRESOLVED:
            host = f"[{peer.address}]" if ":" in peer.address else peer.address
            by_key[peer.public_key] = f"{host}:{peer.port}"
    return by_key


def configuration(
    wanted: NodeNetwork, private_key: str, port: int, written: Mapping[str, str]
) -> str:
    """Return the configuration for `wg syncconf`.

    `written` is the previous result of endpoints(). Unchanged endpoints are omitted, because
    WireGuard tracks a peer's address changes by itself. Writing the old address again would
    disconnect that peer.
    """
    lines = ["[Interface]", f"PrivateKey = {private_key}", f"ListenPort = {port}"]
    current = endpoints(wanted)
    for peer in remote(wanted):
        if peer.public_key:
            lines += ["[Peer]", f"PublicKey = {peer.public_key}"]
            lines.append(f"AllowedIPs = {node_network(wanted.range, peer.number)}")
            lines.append(f"PersistentKeepalive = {KEEPALIVE_S}")
            endpoint = current.get(peer.public_key)
            if endpoint is not None and written.get(peer.public_key) != endpoint:
                lines.append(f"Endpoint = {endpoint}")
    return "\n".join(lines) + "\n"
