"""Which addresses this host uses already: a range of the cluster's own must not hide them."""

from __future__ import annotations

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
)  # addresses are in the table `local`

Network = ipaddress.IPv4Network


def free_range(interface: str, name_servers: Iterable[str]) -> str:
    """The first of RANGES that is free here; the first of all where each is taken or nobody can tell."""
    taken = list(_taken(interface, name_servers))
    return next((one for one in RANGES if not _is_in(one, taken)), RANGES[0])


def is_taken(range_: str, interface: str, name_servers: Iterable[str]) -> str:
    """What this host has there; empty: nothing."""
    return _is_in(range_, list(_taken(interface, name_servers)))


def _is_in(range_: str, taken: list[tuple[Network, str]]) -> str:
    whole = Network(range_)
    return next((what for network, what in taken if network.overlaps(whole)), "")


def _taken(interface: str, name_servers: Iterable[str]) -> Iterator[tuple[Network, str]]:
    """Networks and what they are, but for our own and the way to everywhere else."""
    for address in name_servers:
        if ":" not in address:
            yield Network(address), f"the name server {address}"
    try:
        told = attempt(*ROUTES).stdout
    except Unavailable:
        return
    ours = re.compile(rf"{re.escape(interface)}[0-9]+[a-z]?")
    for route in json.loads(told or "[]"):
        to, device = str(route.get("dst", "default")), str(route.get("dev", ""))
        if to == "default" or ours.fullmatch(device):
            continue
        network = Network(to, strict=False)
        if network.prefixlen > 1:  # halves of everything, as VPNs write it, are a default route too
            yield network, f"{to} on {device}" if device else to
