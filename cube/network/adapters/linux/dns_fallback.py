"""Who answers for names while nobody here does: a second table, for `nft -f -`. Pure.

A question goes to several nodes at once, for the kernel cannot know whose agent is away as well. It keeps
the address of who asks, since names depend on it; each answer gets this node's address.
"""

from __future__ import annotations

from cube.model.network.addressing import gateway
from cube.network.adapters.linux.names import Names
from cube.network.core.values import NodeNetwork

NAMES_PORT = 53  # where the resolver listens, at the gateway's address
ASKED_MAX = 3  # nodes at once


def elsewhere(wanted: NodeNetwork, names: Names) -> str:
    """Of UDP; TCP is led there like other connections. With no other node questions are dropped, not
    refused: whoever asks tries again then."""
    live = [gateway(wanted.range, peer.number) for peer in wanted.peers if peer.is_up]
    if not live:
        return ""
    gate = gateway(wanted.range, wanted.number)
    lines = []
    for turn in range(min(ASKED_MAX, len(live))):
        some = live[turn::ASKED_MAX]  # no node is asked twice
        choice = ", ".join(f"{slot} : {there}" for slot, there in enumerate(some))
        lines.append(f"ip daddr set numgen random mod {len(some)} map {{ {choice} }}")
    copied = "\n    ".join([*(f"{line} dup to ip daddr" for line in lines[:-1]), lines[-1]])
    return f"""table ip {names.gateway} {{
  chain questions {{ type filter hook prerouting priority raw;
    iifname {names.gateway} ip daddr {gate} udp dport {NAMES_PORT} goto elsewhere
  }}
  chain elsewhere {{
    socket wildcard 0 accept
    notrack
    {copied}
  }}
  chain answers {{ type filter hook postrouting priority srcnat + 5;
    oifname {names.gateway} ip saddr {{ {", ".join(live)} }} udp sport {NAMES_PORT} ip saddr set {gate}
  }}
}}
"""
