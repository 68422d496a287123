"""What the log keeps of join tokens, and when one lets a node in. Their secret is in
cube.model.security.trust."""

from __future__ import annotations

import msgspec

from cube.model.ids import NodeId

JOIN_TOKENS_MAX = 100  # per cluster: one is for an hour and a host, unless somebody wants more
JOIN_USES_MAX = (
    250  # that are counted: the state keeps an id for each; a larger rollout takes "any"
)
JOIN_LIFETIME_MS = 3_600_000  # unless told otherwise: time to walk to the next host

PERMANENT = "of [cluster] secret_file, or made by an older version"  # its description


class JoinTokenRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A join token without its secret. Times are the leader's clock. Writer: manager.

    Invariant: `used_by` has no id twice, at most `uses` of them, and never more than JOIN_USES_MAX:
    where any number may join, the oldest ids are dropped.
    """

    hash: bytes  # SHA-256 of the secret
    created_at_ms: int = 0
    expires_at_ms: int | None = None  # None: never
    uses: int | None = None  # nodes that it lets in; None: any number
    used_by: tuple[NodeId, ...] = ()  # the newest last
    made_by: str = ""  # the command's actor
    description: str = ""

    def __repr__(self) -> str:
        return f"JoinTokenRecord({self.id})"

    @property
    def id(self) -> str:
        """8 hex digits that say which token, and prove nothing."""
        return join_token_id(self.hash)

    def is_expired(self, now_ms: int) -> bool:
        return self.expires_at_ms is not None and now_ms >= self.expires_at_ms

    @property
    def is_used_up(self) -> bool:
        """Only nodes that used it before may use it again."""
        return self.uses is not None and len(self.used_by) >= self.uses

    def refusal(self, node_id: NodeId, now_ms: int) -> str:
        """Why the token does not let the node in; empty when it does."""
        if self.is_expired(now_ms):
            return "this join token has expired"
        if self.is_used_up and node_id not in self.used_by:
            count = "another node" if self.uses == 1 else f"{self.uses} nodes"
            return f"this join token was used by {count} already"
        return ""


def join_command(address: str, token: str, *, is_service: bool = False) -> str:
    """What to type on the next host, as it is. The token is in the environment: arguments are shown to
    every account of a host while the agent runs."""
    return f"CUBE_JOIN_TOKEN={token} cube agent {'install ' if is_service else ''}--join {address}"


def join_token_id(hash_: bytes) -> str:
    """Of the token whose secret has this hash."""
    return hash_[:4].hex()
