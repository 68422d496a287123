"""Find the addresses that this host already uses, so that the cluster can avoid them."""

import ipaddress
import json
import re
from collections.abc import Iterable, Iterator

from cube.model.errors import Unavailable
from cube.model.network.addressing import RANGES
from cube.network.adapters.linux.tools import attempt

ROUTES = (
    "ip",
    "-json",
    "-4",
    "route",
    "show",
    "table",
    "all",
)  # includes the host's own addresses, which are in table `local`

Network = ipaddress.IPv4Network


def free_range(interface: str, name_servers: Iterable[str]) -> str:
    """Return the first range in RANGES that appears to be free, or RANGES[0] if all are in use."""
    taken = list(_used_networks(interface, name_servers))
    return next(
        (candidate for candidate in RANGES if not _find_overlap(candidate, taken)), RANGES[0]
    )


def is_taken(range_: str, interface: str, name_servers: Iterable[str]) -> str:
    """Describe a route or name server that overlaps the address range.

    Return an empty string if there is no overlap.
    """
    return _find_overlap(range_, list(_used_networks(interface, name_servers)))


def _find_overlap(range_: str, taken: list[tuple[Network, str]]) -> str:
    whole = Network(range_)
    return next((description for network, description in taken if network.overlaps(whole)), "")


def _used_networks(interface: str, name_servers: Iterable[str]) -> Iterator[tuple[Network, str]]:
    """Yield each network in use with a description, skipping Cube's routes and default routes."""
    for address in name_servers:
        if ":" not in address:
            yield Network(address), f"the name server {address}"
    try:
        output = attempt(*ROUTES).stdout
    except Unavailable:
        return
    own_devices = re.compile(rf"{re.escape(interface)}[0-9]+[a-z]?")
    for route in json.loads(output or "[]"):
        destination, device = str(route.get("dst", "default")), str(route.get("dev", ""))
        if destination == "default" or own_devices.fullmatch(device):
            continue
        network = Network(destination, strict=False)
        if network.prefixlen > 1:  # VPNs split the default route into two /1 routes
            yield network, f"{destination} on {device}" if device else destination
