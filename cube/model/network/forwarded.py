"""Find the client of a request that has passed through proxies.

Allow lists apply the same rule inside the proxy; see client_routes in cube.sites.core.access_config.
"""

import functools
import ipaddress
import re

ADDRESSES_CACHED_MAX = 1_024
_WITH_PORT = re.compile(r"([0-9.]+):[0-9]+")  # some load balancers append the client's port


def forwarded_client(forwarded_for: str, trusted_proxies: tuple[str, ...]) -> str:
    """Return the last address in an X-Forwarded-For list that is not a trusted proxy.

    The list must end with the request's real sender. The client can forge the entries before its
    own. The search ends at an entry that is not an address, and returns the entry after it, or "".
    """
    client = ""
    for entry in reversed(forwarded_for.split(",")):
        address, is_trusted = _read_entry(entry.strip(), trusted_proxies)
        client = address or client
        if not is_trusted:
            break
    return client


@functools.lru_cache(maxsize=ADDRESSES_CACHED_MAX)
def _read_entry(entry: str, trusted_proxies: tuple[str, ...]) -> tuple[str, bool]:
    """Return the entry's address, or "" if it has none, and whether that is a trusted proxy."""
    with_port = _WITH_PORT.fullmatch(entry)
    try:
        address = ipaddress.ip_address(with_port[1] if with_port else entry.partition("%")[0])
    except ValueError:
        return "", False
    return str(address), any(address in network for network in _networks(trusted_proxies))


@functools.lru_cache(maxsize=1)
def _networks(ranges: tuple[str, ...]) -> list[ipaddress.IPv4Network | ipaddress.IPv6Network]:
    return [ipaddress.ip_network(text, strict=False) for text in ranges]
