"""Update the records of finished failovers when they are acknowledged or lose a volume."""

from __future__ import annotations

import msgspec

from cube.model.storage.standbys import ACKNOWLEDGED_FAILOVERS_MAX, Failover
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft


def acknowledge(draft: Draft, failover: Failover) -> None:
    """Mark the failover as acknowledged, and drop the oldest such records beyond the limit."""
    earlier = [one.id for one in draft.storage.failovers if one.is_acknowledged]
    dropped = [*earlier, failover.id][:-ACKNOWLEDGED_FAILOVERS_MAX]
    kept = tuple(
        msgspec.structs.replace(one, is_acknowledged=True) if one.id == failover.id else one
        for one in draft.storage.failovers
        if one.id not in dropped
    )
    draft.storage = msgspec.structs.replace(draft.storage, failovers=kept)
    if not failover.is_lossless:
        announce(draft, "volume_failover_acknowledged", ", ".join(failover.names))


def detach_volume(draft: Draft, name: str, series: str) -> None:
    """Detach a deleted volume from its failovers, and acknowledge those that have no volume left.

    A new volume with the same name can get the same series, and must not inherit them.
    """

    def detached(failover: Failover) -> Failover:
        volumes = zip(failover.names, failover.series, strict=False)
        kept = tuple("" if volume == (name, series) else volume[1] for volume in volumes)
        return msgspec.structs.replace(failover, series=kept)

    before = draft.storage.failovers
    after = tuple(map(detached, before))
    if after == before:
        return
    draft.storage = msgspec.structs.replace(draft.storage, failovers=after)
    for old, new in zip(before, after, strict=True):
        if new != old and not any(new.series) and not new.is_acknowledged:
            acknowledge(draft, new)
