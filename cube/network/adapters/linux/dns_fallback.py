"""Generate the nftables table that forwards DNS queries while the local resolver is down.

Each query goes to several nodes at once, because the kernel cannot know which other agents are also
down. Queries keep the client's source address, since the answers depend on it. Replies are
rewritten so that they appear to come from this node. This module does no I/O.
"""

from cube.model.network.addressing import gateway
from cube.network.adapters.linux.names import Names
from cube.network.core.values import NodeNetwork

NAMES_PORT = 53  # the resolver's port on the gateway address
# Matches the agent's resolver, which sets IP_TRANSPARENT. A container in the host's network can
# bind the port while the agent is stopped, but cannot set that option without NET_RAW or NET_ADMIN.
IS_RESOLVER = "socket wildcard 0 socket transparent 1"
QUERY_COPIES_MAX = 3  # maximum number of nodes that receive a copy of each DNS query


def fallback_table(wanted: NodeNetwork, names: Names) -> str:
    """Return the table that forwards UDP queries to other nodes, or "" if no peer is up.

    TCP queries are redirected like any other connection. If no peer is up, queries are dropped
    instead of rejected, so that clients retry.
    """
    live = [gateway(wanted.range, peer.number) for peer in wanted.peers if peer.is_up]
    if not live:
        return ""
    gate = gateway(wanted.range, wanted.number)
    lines = []
    for index in range(min(QUERY_COPIES_MAX, len(live))):
        # the subsets are disjoint, so no node is queried twice
        subset = live[index::QUERY_COPIES_MAX]
        choice = ", ".join(f"{slot} : {address}" for slot, address in enumerate(subset))
        lines.append(f"ip daddr set numgen random mod {len(subset)} map {{ {choice} }}")
    copied = "\n    ".join([*(f"{line} dup to ip daddr" for line in lines[:-1]), lines[-1]])
    return f"""table ip {names.gateway} {{
  chain questions {{ type filter hook prerouting priority raw;
    iifname {names.gateway} ip daddr {gate} udp dport {NAMES_PORT} goto elsewhere
  }}
  chain elsewhere {{
    {IS_RESOLVER} accept
    notrack
    {copied}
  }}
  chain answers {{ type filter hook postrouting priority srcnat + 5;
    oifname {names.gateway} ip saddr {{ {", ".join(live)} }} udp sport {NAMES_PORT} ip saddr set {gate}
  }}
}}
"""
