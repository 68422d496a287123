"""Tunable gossip settings, with the defaults that Cube is tested with.

Sources: SWIM (Das, Gupta, Motivala 2002) and Lifeguard (Dadgar, Phillips, Currey 2017). Names
follow hashicorp/memberlist's configuration where possible.
"""

from collections.abc import Callable

import msgspec

from cube.model.errors import BadConfig, ConfigError


class GossipSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Gossip timing settings, tuned for a LAN. check() verifies the constraints in RELATIONS."""

    probe_ms: int = 1_000  # length of a probe period; one member is probed in each period
    probe_timeout_ms: int = 500  # how long to wait before falling back to indirect probes
    indirect_probes: int = 3  # number of members that are asked to probe the target indirectly
    # multiplier in the minimum suspicion timeout: suspicion_mult × max(1, log10 n) × probe_ms
    suspicion_mult: float = 1.5
    # duration of an unconfirmed suspicion, as a multiple of the minimum timeout
    suspicion_max_mult: float = 6.0
    # number of additional accusers needed to reduce the suspicion timeout to its minimum
    confirmations: int = 2
    health_max: int = 8  # an unhealthy node slows its probes by a factor of up to health_max + 1
    gossip_ms: int = 200  # interval between gossip rounds while rumours are pending
    gossip_fanout: int = 3  # number of recipients per gossip round
    # each member forwards a rumour ceil(retransmit_mult × ln(n + 1)) times
    retransmit_mult: int = 3
    # like retransmit_mult, but for statistics; lower because statistics quickly become stale
    stats_retransmit_mult: int = 2
    sync_ms: int = 30_000  # interval between full state syncs with a random member
    reconnect_ms: int = 5_000  # interval between attempts to reach a dead member or a seed address
    exchange_timeout_ms: int = 3_000  # timeout for one full state sync
    # how long gossip is still sent to dead members, in case they are actually alive
    dead_gossip_ms: int = 30_000
    reap_ms: int = 24 * 3_600_000  # time until dead and departed members are forgotten
    pause_ms: int = 1_000  # if a timer tick is this late, this node itself must have been paused
    tick_ms: int = 100  # minimum interval between timer checks

    def check(self) -> GossipSettings:
        """Validate the settings and return them. Raise BadConfig listing all violated constraints."""
        errors = [
            ConfigError(f"gossip.{key}", problem)
            for key, problem, holds in RELATIONS
            if not holds(self)
        ]
        if errors:
            raise BadConfig(errors)
        return self


RELATIONS: tuple[tuple[str, str, Callable[[GossipSettings], bool]], ...] = (
    ("tick_ms", "must be at least 10ms", lambda s: s.tick_ms >= 10),
    (
        "probe_timeout_ms",
        "must be at least tick",
        lambda s: s.probe_timeout_ms >= s.tick_ms,
    ),
    (
        # The rest of the probe period is reserved for indirect probes.
        "probe_timeout_ms",
        "must be at most two thirds of probe",
        lambda s: s.probe_timeout_ms * 3 <= s.probe_ms * 2,
    ),
    (
        # A suspect needs time to learn of the suspicion and refute it.
        "suspicion_mult",
        "multiplied by probe must be at least five times gossip",
        lambda s: s.suspicion_mult * s.probe_ms >= 5 * s.gossip_ms,
    ),
    ("suspicion_max_mult", "must be at least 1", lambda s: s.suspicion_max_mult >= 1),
    ("confirmations", "must be between 0 and 10", lambda s: 0 <= s.confirmations <= 10),
    ("indirect_probes", "must be between 0 and 10", lambda s: 0 <= s.indirect_probes <= 10),
    ("health_max", "must be between 0 and 16", lambda s: 0 <= s.health_max <= 16),
    ("gossip_ms", "must be at least tick", lambda s: s.gossip_ms >= s.tick_ms),
    ("gossip_fanout", "must be between 1 and 10", lambda s: 1 <= s.gossip_fanout <= 10),
    ("retransmit_mult", "must be between 1 and 10", lambda s: 1 <= s.retransmit_mult <= 10),
    (
        "stats_retransmit_mult",
        "must be between 1 and 10",
        lambda s: 1 <= s.stats_retransmit_mult <= 10,
    ),
    ("sync_ms", "must be at least probe", lambda s: s.sync_ms >= s.probe_ms),
    ("reconnect_ms", "must be at least probe", lambda s: s.reconnect_ms >= s.probe_ms),
    ("exchange_timeout_ms", "must be positive", lambda s: s.exchange_timeout_ms > 0),
    ("dead_gossip_ms", "must not be negative", lambda s: s.dead_gossip_ms >= 0),
    (
        # If members were forgotten sooner, a delayed "alive" rumour could revive a forgotten
        # member.
        "reap_ms",
        "must be greater than dead_gossip and ten times sync",
        lambda s: s.reap_ms > max(s.dead_gossip_ms, 10 * s.sync_ms),
    ),
    ("pause_ms", "must be at least twice tick", lambda s: s.pause_ms >= 2 * s.tick_ms),
)
