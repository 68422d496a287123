"""Parse and format `host:port`, the only form in which Cube stores, sends and shows addresses.

IPv6 hosts are bracketed, as in `[::1]:7700`, so every address is also a valid URL authority.
"""

import ipaddress

from cube.model.units import whole_number

PORT_MAX = 65_535
# Private address ranges (RFC 1918, RFC 4193).
_PRIVATE = tuple(
    map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"))
)


def is_host_ipv4(text: str) -> bool:
    """Return True if the text is an IPv4 address that an interface can have."""
    try:
        address = ipaddress.IPv4Address(text)
    except ValueError:
        return False
    return not (address.is_unspecified or address.is_multicast or address.is_reserved)


def is_node_loopback(name_server: str) -> bool:
    """Return True if a job that names this server means a loopback address of its node.

    The exceptions stand for the container itself and for the engine's resolver.
    """
    return name_server.startswith("127.") and name_server not in ("127.0.0.1", "127.0.0.11")


def is_loopback(host: str) -> bool:
    """Return True if the host is a loopback address or `localhost`."""
    address = _ip(host)
    return host == "localhost" if address is None else address.is_loopback


def is_private(host: str) -> bool:
    """Return True if the host is an address in a range that is reserved for private networks."""
    address = _ip(host)
    return address is not None and any(address in network for network in _PRIVATE)


def is_unspecified(host: str) -> bool:
    """Return True if the host is a wildcard address, valid for listening but not connecting."""
    address = _ip(host)
    return address is not None and address.is_unspecified


def canonical_ip(host: str) -> str:
    """Return an IP address in its canonical form, or "" if the host is not an IP address."""
    return str(_ip(host) or "")


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        return None


def join_address(host: str, port: int) -> str:
    """Format an address such as `10.0.0.1:7700` or `[::1]:7700`. `host` may be bracketed."""
    bare = host.removeprefix("[").removesuffix("]")
    return f"[{bare}]:{port}" if ":" in bare else f"{bare}:{port}"


def with_host(address: str, host: str) -> str:
    """Return `host` with the port of `address`, or `address` itself if `host` is empty."""
    port = whole_number(address.rpartition(":")[2], 5)
    return join_address(host, port) if host and port else address


def split_address(address: str) -> tuple[str, int]:
    """Split an address into a host without brackets and a port from 1 to 65535.

    Raise ValueError if the address is malformed.
    """
    host, colon, port_text = address.rpartition(":")
    is_bracketed = host.startswith("[") and host.endswith("]")
    bare = host[1:-1] if is_bracketed else host
    if not colon or not bare or (":" in bare) is not is_bracketed or set(bare) & set("[]"):
        raise ValueError(f"expected host:port, got {address[:300]!r}")
    port = whole_number(port_text, 5)
    if port is None:
        raise ValueError(f"expected host:port, got {address[:300]!r}")
    if not 0 < port <= PORT_MAX:
        raise ValueError(f"port out of range: {address[:300]!r}")
    return bare, port
