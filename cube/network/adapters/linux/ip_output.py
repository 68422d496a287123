"""What `ip -json` says, as links.Seen. Pure."""

from __future__ import annotations

import json
import re
from typing import Any

from cube.network.adapters.linux.links import ROUTE_PROTOCOL, Seen
from cube.network.adapters.linux.names import NODE_MASK, Names

# -N: numbers, whatever names the host's /etc/iproute2 has for them.
LINKS = ("ip", "-json", "-details", "link", "show")
ROUTES = ("ip", "-json", "-N", "-4", "route", "show", "table", "all", "proto", f"{ROUTE_PROTOCOL}")
RULES = ("ip", "-json", "-N", "-4", "rule", "show")


def seen(names: Names, links: str, routes: str, rules: str) -> Seen:
    """Of all that the host has, what is this node's: by the names of links and the numbers of tables."""
    ours = {names.gateway, names.parent, names.tunnel, names.inbound}
    return Seen(
        links={one["ifname"]: _kind(one) for one in _items(links) if one.get("ifname") in ours},
        routes=frozenset(
            (_table(one), one["dst"]) for one in _items(routes) if _is_ours(names, one)
        ),
        rules=frozenset(_rule(one) for one in _items(rules) if _is_ours(names, one)),
    )


def made_by(owner: str, interface: str, links: str) -> list[int]:
    """Numbers of the nodes whose gateways say that this owner made them."""
    ours = re.compile(rf"{re.escape(interface)}([0-9]+)")
    found = [one for one in _items(links) if one.get("ifalias") == owner]
    return sorted(int(name[1]) for one in found if (name := ours.fullmatch(one["ifname"])))


def _items(text: str) -> list[dict[str, Any]]:
    return [one for one in json.loads(text or "[]") if one]


def _kind(link: dict[str, Any]) -> str:
    about = link.get("linkinfo", {})
    port = about.get("info_data", {}).get("port")
    return f"{about.get('info_kind', '')} {port}" if port else str(about.get("info_kind", ""))


def _table(one: dict[str, Any]) -> int:
    table = str(one.get("table", ""))
    return int(table) if table.isdigit() else 0


def _is_ours(names: Names, one: dict[str, Any]) -> bool:
    return _table(one) & NODE_MASK == names.marks


def _rule(one: dict[str, Any]) -> str:
    """As links.py writes it."""
    words = [f"pref {one['priority']}"]
    if one.get("src", "all") != "all":
        words.append(f"from {_prefix(one, 'src')}")
    if "dst" in one:
        words.append(f"to {_prefix(one, 'dst')}")
    if "fwmark" in one:
        words.append(f"fwmark {one['fwmark']}")
    return f"{' '.join(words)} lookup {one['table']} protocol {one.get('protocol', 0)}"


def _prefix(one: dict[str, Any], which: str) -> str:
    length = one.get(f"{which}len")
    return f"{one[which]}/{length}" if length is not None else str(one[which])
