"""Parse the output of `ip -json` into a snapshot of a node's links, routes and rules."""

import json
import re
from typing import Any

from cube.network.adapters.linux.links import ROUTE_PROTOCOL, HostState
from cube.network.adapters.linux.names import NODE_MASK, Names

# -N prints numbers instead of the names defined in the host's /etc/iproute2.
LINKS = ("ip", "-json", "-details", "link", "show")
ROUTES = ("ip", "-json", "-N", "-4", "route", "show", "table", "all", "proto", f"{ROUTE_PROTOCOL}")
RULES = ("ip", "-json", "-N", "-4", "rule", "show")


def parse_state(names: Names, links: str, routes: str, rules: str) -> HostState:
    """Return this node's links, routes and rules, selected by link name and table number."""
    own_names = {names.gateway, names.parent, names.tunnel, names.inbound}
    own_links = [entry for entry in _items(links) if entry.get("ifname") in own_names]
    return HostState(
        links={entry["ifname"]: _kind(entry) for entry in own_links},
        macs={entry["ifname"]: entry["address"] for entry in own_links if "address" in entry},
        routes=frozenset(
            (_table(entry), entry["dst"]) for entry in _items(routes) if _is_own_table(names, entry)
        ),
        rules=frozenset(_rule(entry) for entry in _items(rules) if _is_own_table(names, entry)),
    )


def nodes_owned_by(owner: str, interface: str, links: str) -> list[int]:
    """Return the numbers of the nodes whose gateway interface has `owner` as its alias."""
    own_names = re.compile(rf"{re.escape(interface)}([0-9]+)")
    owned_links = [entry for entry in _items(links) if entry.get("ifalias") == owner]
    return sorted(
        int(name[1]) for entry in owned_links if (name := own_names.fullmatch(entry["ifname"]))
    )


def _items(text: str) -> list[dict[str, Any]]:
    return [entry for entry in json.loads(text or "[]") if entry]


def _kind(link: dict[str, Any]) -> str:
    link_info = link.get("linkinfo", {})
    port = link_info.get("info_data", {}).get("port")
    return (
        f"{link_info.get('info_kind', '')} {port}" if port else str(link_info.get("info_kind", ""))
    )


def _table(entry: dict[str, Any]) -> int:
    table = str(entry.get("table", ""))
    return int(table) if table.isdigit() else 0


def _is_own_table(names: Names, entry: dict[str, Any]) -> bool:
    return _table(entry) & NODE_MASK == names.marks


def _rule(entry: dict[str, Any]) -> str:
    """Format a routing rule the same way as links.py does."""
    parts = [f"pref {entry['priority']}"]
    if entry.get("src", "all") != "all":
        parts.append(f"from {_prefix(entry, 'src')}")
    if "dst" in entry:
        parts.append(f"to {_prefix(entry, 'dst')}")
    if "fwmark" in entry:
        parts.append(f"fwmark {entry['fwmark']}")
    return f"{' '.join(parts)} lookup {entry['table']} protocol {entry.get('protocol', 0)}"


def _prefix(entry: dict[str, Any], key: str) -> str:
    length = entry.get(f"{key}len")
    return f"{entry[key]}/{length}" if length is not None else str(entry[key])
