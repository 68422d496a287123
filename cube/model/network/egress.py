"""The destinations that containers may not reach: a cloud's metadata, and the agents' own ports.

A container's traffic has its host's address, so clouds and firewalls take it for the host's. The
metadata holds the host's credentials and its user data, which may include a join token.
"""

import enum

METADATA_IPV4 = (
    "169.254.0.0/16",  # link-local, which most clouds use
    "100.100.100.200",  # Alibaba Cloud
    "168.63.129.16",  # Azure's WireServer
    "192.0.0.192",  # Oracle Cloud Classic
)
METADATA_IPV6 = (
    "fd00:42::42",  # Scaleway
    "fd00:c1::a9fe:a9fe",  # Oracle Cloud
    "fd00:ec2::/64",  # AWS
    "fd00:a9fe:a9fe::1",  # Akamai
    "fd20:ce::254",  # Google Cloud
    "fe80::a9fe:a9fe",  # OpenStack
)
# The start of the MAC addresses that tell Cube's containers from others on an engine's bridge.
BRIDGE_MAC_PREFIX = "06:c0:be"


class Refused(enum.StrEnum):
    """The kind of destination that a container was kept from."""

    METADATA = "metadata"
    AGENTS = "agents"  # the nodes' Raft and gossip ports
