"""Decide whether a join token admits a node. EnrolmentService checks this before issuing a certificate.

Each use of a token is a log entry, so two nodes that handle requests concurrently cannot both grant
the token's last use.
"""

from collections import OrderedDict
from typing import Protocol

from cube.model.cluster import ClusterState
from cube.model.commands import Body, UseJoinToken
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.outcome import Rejected, RejectReason
from cube.model.security.join_tokens import JoinTokenRecord
from cube.model.security.trust import secret_matches
from cube.ports.clock import Clock
from cube.ports.cluster import Proposed
from cube.ports.trust import EnrolRefusal, RefusalCode

# maximum number of consecutive wrong secrets from one host; allows for a few copy-and-paste errors
WRONG_MAX = 5
WRONG_FORGET_MS = 10_000  # time after which one failed attempt no longer counts towards the limit
HOSTS_MAX = 1_024  # maximum number of hosts tracked; the least recently seen host is dropped first
# Timeout for each of the two requests to the leader. Together they must take less than the joining
# node's timeout (see http_join).
LEADER_TIMEOUT_MS = 2_000

_NEW_TOKEN_HINT = "create a new one with `cube cluster join-token`"


class Consensus(Protocol):
    """The subset of ports.cluster.Cluster that is needed to admit new nodes."""

    def state(self) -> ClusterState: ...

    async def propose(self, body: Body, *, actor: str, timeout_ms: int | None = None) -> Proposed:
        """Propose a command to the cluster. May raise Unavailable or OutcomeUnknown."""
        ...

    async def barrier(self, timeout_ms: int) -> int:
        """Wait until the local state has caught up with the leader. May raise Unavailable."""
        ...


class WrongSecretLimiter:
    """A per-host rate limiter (a leaky bucket) for wrong join secrets.

    A host over the limit must wait even if its next secret is right. Only wrong secrets count, so
    any number of hosts can join from behind one address.
    """

    def __init__(self) -> None:
        # bucket level and time of last update, by host
        self._hosts: OrderedDict[str, tuple[float, int]] = OrderedDict()

    def _level(self, host: str, now_ms: int) -> float:
        level, at_ms = self._hosts.get(host, (0.0, now_ms))
        return max(0.0, level - max(0, now_ms - at_ms) / WRONG_FORGET_MS)

    def must_wait(self, host: str, now_ms: int) -> bool:
        return self._level(host, now_ms) > WRONG_MAX - 1

    def note(self, host: str, now_ms: int, count: int = 1) -> None:
        """Count a wrong secret from the host. Pass -1 as `count` to undo an earlier call."""
        if host not in self._hosts and len(self._hosts) >= HOSTS_MAX:
            self._hosts.popitem(last=False)
        self._hosts[host] = (max(0.0, self._level(host, now_ms) + count), now_ms)
        self._hosts.move_to_end(host)


class Admission:
    """A join token validator that consults the local state first and then the leader."""

    def __init__(self, cluster: Consensus, actor: str, clock: Clock) -> None:
        """Create the validator. `actor` identifies this node in the cluster's history."""
        self._cluster = cluster
        self._actor = actor
        self._clock = clock
        self._wrong_secrets = WrongSecretLimiter()

    async def check(self, host: str, secret: bytes, node_id: NodeId) -> EnrolRefusal | None:
        """Return None if the secret belongs to a token that admits the node, or a rejection otherwise.

        This does not count as a use of the token.
        """
        now_ms = self._clock.monotonic_ms()
        if self._wrong_secrets.must_wait(host, now_ms):
            return EnrolRefusal(
                RefusalCode.LIMITED, "too many invalid tokens from this host; wait a minute"
            )
        token = self._find(secret)
        if token is None:
            # Count the failed attempt before waiting, so that concurrent requests from this host
            # are limited too.
            self._wrong_secrets.note(host, now_ms)
            try:
                # The token may have been created a moment ago.
                await self._cluster.barrier(LEADER_TIMEOUT_MS)
            except Unavailable as error:
                return _not_ready(error)
            token = self._find(secret)
            if token is None:
                return _wrong_secret(f"the join token is invalid or has expired; {_NEW_TOKEN_HINT}")
            self._wrong_secrets.note(host, now_ms, -1)
        refusal = token.refusal(node_id, self._cluster.state().now_ms)
        return _wrong_secret(f"{refusal}; {_NEW_TOKEN_HINT}") if refusal else None

    async def count(self, hash_: bytes, node_id: NodeId) -> EnrolRefusal | None:
        """Record a use of the token in the log. Return None on success, or a rejection on failure."""
        use = UseJoinToken(hash_, node_id)
        try:
            proposed = await self._cluster.propose(
                use, actor=self._actor, timeout_ms=LEADER_TIMEOUT_MS
            )
        except (Unavailable, OutcomeUnknown) as error:
            # A retry is safe. Even if the token's use was recorded despite the error, it was
            # recorded for this node, so the retry will succeed.
            return _not_ready(error)
        outcome = proposed.outcome
        if not isinstance(outcome, Rejected):
            return None
        if outcome.reason in (RejectReason.REFUSED, RejectReason.NOT_FOUND):
            return _wrong_secret(f"{outcome.message}; {_NEW_TOKEN_HINT}")
        return EnrolRefusal(RefusalCode.NOT_READY, outcome.message)

    def _find(self, secret: bytes) -> JoinTokenRecord | None:
        tokens = self._cluster.state().trust.join_tokens
        return next((token for token in tokens if secret_matches(secret, token.hash)), None)


def _wrong_secret(message: str) -> EnrolRefusal:
    return EnrolRefusal(RefusalCode.WRONG_SECRET, message)


def _not_ready(error: Exception) -> EnrolRefusal:
    return EnrolRefusal(RefusalCode.NOT_READY, f"cannot check join tokens at the moment: {error}")
