"""Whether a join token lets a node in, as the whole cluster sees it: what EnrolDesk asks first.

A use is an entry of the log: two nodes that are asked at once cannot both give away the last one.
"""

from __future__ import annotations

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

WRONG_MAX = 5  # secrets in a row from one host: a person pastes wrong twice
WRONG_FORGET_MS = 10_000  # one wrong secret is forgotten in so long
HOSTS_MAX = 1_024  # remembered; the one longest silent is forgotten
# Each of the two questions to the leader: together less than the joiner waits (http_join).
ASK_LEADER_MS = 2_000

_AGAIN = "`cube cluster join-token` creates a new one"


class Consensus(Protocol):
    """The part of ports.cluster.Cluster that is needed here."""

    def state(self) -> ClusterState: ...

    async def propose(self, body: Body, *, actor: str, timeout_ms: int | None = None) -> Proposed:
        """Raises Unavailable, OutcomeUnknown."""
        ...

    async def barrier(self, timeout_ms: int) -> int:
        """Raises Unavailable."""
        ...


class WrongSecrets:
    """Who guesses is told to wait, whether the next guess is right or not. A leaky bucket per host,
    of wrong secrets only: any number of hosts may join from behind one address."""

    def __init__(self) -> None:
        self._hosts: OrderedDict[str, tuple[float, int]] = OrderedDict()  # level, when

    def _level(self, host: str, now_ms: int) -> float:
        level, at_ms = self._hosts.get(host, (0.0, now_ms))
        return max(0.0, level - max(0, now_ms - at_ms) / WRONG_FORGET_MS)

    def must_wait(self, host: str, now_ms: int) -> bool:
        return self._level(host, now_ms) > WRONG_MAX - 1

    def note(self, host: str, now_ms: int, count: int = 1) -> None:
        """`count` -1: one that was noted was not wrong."""
        if host not in self._hosts and len(self._hosts) >= HOSTS_MAX:
            self._hosts.popitem(last=False)
        self._hosts[host] = (max(0.0, self._level(host, now_ms) + count), now_ms)
        self._hosts.move_to_end(host)


class Admission:
    """One node's door: what it knows of the tokens itself, and then what the leader says."""

    def __init__(self, cluster: Consensus, actor: str, clock: Clock) -> None:
        """`actor`: this node, for the cluster's history."""
        self._cluster = cluster
        self._actor = actor
        self._clock = clock
        self._wrong = WrongSecrets()

    async def check(self, host: str, secret: bytes, node_id: NodeId) -> EnrolRefusal | None:
        """None: the secret is a join token's that would let the node in. Nothing is counted yet."""
        now_ms = self._clock.monotonic_ms()
        if self._wrong.must_wait(host, now_ms):
            return EnrolRefusal(
                RefusalCode.LIMITED, "too many invalid tokens from this host; wait a minute"
            )
        token = self._find(secret)
        if token is None:
            self._wrong.note(host, now_ms)  # before others of this host are heard
            try:
                await self._cluster.barrier(ASK_LEADER_MS)  # made a moment ago, perhaps
            except Unavailable as error:
                return _later(error)
            token = self._find(secret)
            if token is None:
                return _wrong(f"the join token is invalid or has expired; {_AGAIN}")
            self._wrong.note(host, now_ms, -1)
        refusal = token.refusal(node_id, self._cluster.state().now_ms)
        return _wrong(f"{refusal}; {_AGAIN}") if refusal else None

    async def count(self, hash_: bytes, node_id: NodeId) -> EnrolRefusal | None:
        """None: the cluster has agreed that the token lets this node in."""
        use = UseJoinToken(hash_, node_id)
        try:
            proposed = await self._cluster.propose(use, actor=self._actor, timeout_ms=ASK_LEADER_MS)
        except (Unavailable, OutcomeUnknown) as error:
            return _later(error)  # a use that was counted all the same is this node's
        outcome = proposed.outcome
        if not isinstance(outcome, Rejected):
            return None
        if outcome.reason in (RejectReason.REFUSED, RejectReason.NOT_FOUND):
            return _wrong(f"{outcome.message}; {_AGAIN}")
        return EnrolRefusal(RefusalCode.NOT_READY, outcome.message)

    def _find(self, secret: bytes) -> JoinTokenRecord | None:
        tokens = self._cluster.state().trust.all_join_tokens()
        return next((token for token in tokens if secret_matches(secret, token.hash)), None)


def _wrong(message: str) -> EnrolRefusal:
    return EnrolRefusal(RefusalCode.WRONG_SECRET, message)


def _later(error: Exception) -> EnrolRefusal:
    return EnrolRefusal(RefusalCode.NOT_READY, f"cannot check join tokens at the moment: {error}")
