"""Replicated records of join tokens, and the rules for admitting a node with one.

The tokens' secrets are handled in cube.model.security.trust.
"""

from collections.abc import Iterable

import msgspec

from cube.model.cluster_warnings import WarningText
from cube.model.ids import NodeId
from cube.model.prose import Prose

# maximum number of join tokens per cluster; by default, a token is valid for one hour and admits
# one host
JOIN_TOKENS_MAX = 100
# The state stores one node id per use. To add more nodes, use a token with unlimited uses ("any").
JOIN_USES_MAX = 250
JOIN_LIFETIME_MS = 3_600_000  # default token lifetime; long enough to set up the next host

ARRIVAL_MS = 300_000  # a node normally registers within seconds of its enrolment


class Enrolled(msgspec.Struct, frozen=True):
    """A host that has received the cluster's keys, but has not registered as a node."""

    node_id: NodeId
    at_ms: int


class JoinTokenRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A join token without its secret. The manager writes it, using the leader's clock.

    `used_by` has no duplicates and holds at most `uses` ids, and never more than JOIN_USES_MAX. For
    a token with unlimited uses, the oldest ids are dropped.
    """

    hash: bytes  # SHA-256 of the secret
    created_at_ms: int = 0
    expires_at_ms: int | None = None  # None if the token never expires
    uses: int | None = None  # number of nodes that may join; None means unlimited
    used_by: tuple[NodeId, ...] = ()  # nodes that used the token, oldest first
    made_by: str = ""  # actor that created the token
    description: Prose = ""
    awaited: tuple[Enrolled, ...] = ()  # oldest first, and at most JOIN_USES_MAX

    def __repr__(self) -> str:
        return f"JoinTokenRecord({self.id})"

    @property
    def id(self) -> str:
        """Return 8 hex digits that identify the token but cannot be used to authenticate."""
        return join_token_id(self.hash)

    def is_expired(self, now_ms: int) -> bool:
        return self.expires_at_ms is not None and now_ms >= self.expires_at_ms

    @property
    def is_used_up(self) -> bool:
        """Return True if the token has no uses left. Nodes that already used it are still admitted."""
        return self.uses is not None and len(self.used_by) >= self.uses

    def refusal(self, node_id: NodeId, now_ms: int) -> str:
        """Return the reason why this token cannot admit the node, or an empty string if it can."""
        if self.is_expired(now_ms):
            return "this join token has expired"
        if self.is_used_up and node_id not in self.used_by:
            count = "another node" if self.uses == 1 else f"{self.uses} nodes"
            return f"this join token has already been used by {count}"
        return ""


def endless_token_warnings(tokens: Iterable[JoinTokenRecord]) -> list[WarningText]:
    """Return a warning for each token that admits nodes for ever."""
    return [
        WarningText(
            f"join token {token.id} never expires",
            "anyone who has it can obtain the cluster's keys, so "
            f"remove it when you no longer need it: cube cluster join-token rm {token.id}",
        )
        for token in tokens
        if token.expires_at_ms is None and not token.is_used_up
    ]


def enrolment_warnings(tokens: Iterable[JoinTokenRecord], now_ms: int) -> list[WarningText]:
    """Return a warning for each token with which someone took the keys, and added no node."""
    return [
        WarningText(
            f"a host obtained the cluster's keys with join token {token.id}, but no node joined",
            f"if it was yours, run cube cluster join-token rm {token.id}; otherwise, run cube cluster "
            "rotate-ca --revoke-tokens",
        )
        for token in tokens
        if any(now_ms - one.at_ms >= ARRIVAL_MS for one in token.awaited)
    ]


def join_command(address: str, token: str, *, is_service: bool = False) -> str:
    """Return the shell command that joins a new host to the cluster.

    The token is passed in the environment, because command-line arguments are visible to every user
    on the host.
    """
    return f"CUBE_JOIN_TOKEN={token} cube agent {'install ' if is_service else ''}--join {address}"


def join_token_id(hash_: bytes) -> str:
    """Return the id of the token whose secret has the given hash."""
    return hash_[:4].hex()
