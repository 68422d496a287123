"""Record finished failovers, and update them when they are acknowledged or lose a volume."""

from collections import Counter

import msgspec

from cube.data.specs.project_files import FILE_VOLUME_SUFFIX
from cube.model.storage.operations import Abandonment, SetAsideCopy, VolumeData, VolumeOperation
from cube.model.storage.requests import OperationKind
from cube.model.storage.standbys import ACKNOWLEDGED_FAILOVERS_MAX, FAILOVERS_MAX, Failover
from cube.statemachine.actors import announce
from cube.statemachine.draft import Draft


def add_failover(draft: Draft, failover: Failover) -> None:
    earlier = list(draft.storage.failovers)
    if len(earlier) >= FAILOVERS_MAX:
        counts = Counter(one.names for one in earlier)
        earlier.remove(max(earlier, key=lambda one: counts[one.names]))
    draft.storage = msgspec.structs.replace(draft.storage, failovers=(*earlier, failover))
    if failover.is_lossless:
        acknowledge(draft, failover)  # nothing was lost, so there is nothing to report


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


def abandonment(draft: Draft, operation: VolumeOperation, old: VolumeData) -> Abandonment | None:
    """Return a record for the copy that the operation sets aside, if a failover abandons it."""
    if operation.request.kind is not OperationKind.FAILOVER:
        return None
    failover = draft.storage.failovers[-1]
    if old.name in failover.in_sync or old.lost:
        return None
    if failover.had_last_copy or old.name.endswith(FILE_VOLUME_SUFFIX):
        return Abandonment(failover.good_until_ms, files=0, is_closed=True)
    return Abandonment(failover.good_until_ms)


def set_abandoned(draft: Draft, copy: SetAsideCopy, abandoned: Abandonment | None) -> None:
    changed = msgspec.structs.replace(copy, abandoned=abandoned)
    copies = tuple(changed if one is copy else one for one in draft.storage.set_aside)
    draft.storage = msgspec.structs.replace(draft.storage, set_aside=copies)


def follow_series(draft: Draft, before: VolumeData) -> None:
    """Let a volume keep its failovers and abandoned copies when it begins a new series of backups."""
    series = draft.storage.data_of(before.node_id, before.name).series
    if series == before.series:
        return
    volume = before.name, before.series
    copies = tuple(
        msgspec.structs.replace(copy, series=series)
        if copy.abandoned and (copy.name, copy.series) == volume
        else copy
        for copy in draft.storage.set_aside
    )
    failovers = tuple(_with_series(one, volume, series) for one in draft.storage.failovers)
    draft.storage = msgspec.structs.replace(draft.storage, set_aside=copies, failovers=failovers)


def _with_series(failover: Failover, volume: tuple[str, str], series: str) -> Failover:
    volumes = zip(failover.names, failover.series, strict=False)
    changed = tuple(series if other == volume else other[1] for other in volumes)
    return msgspec.structs.replace(failover, series=changed)


def detach_volume(draft: Draft, name: str, series: str) -> None:
    """Detach a deleted volume from its failovers, and acknowledge those that have no volume left.

    A new volume with the same name can get the same series, and must not inherit them.
    """
    for copy in draft.storage.set_aside:
        if copy.abandoned and (copy.name, copy.series) == (name, series):
            set_abandoned(draft, copy, None)
    before = draft.storage.failovers
    after = tuple(_with_series(failover, (name, series), "") for failover in before)
    if after == before:
        return
    draft.storage = msgspec.structs.replace(draft.storage, failovers=after)
    for old, new in zip(before, after, strict=True):
        if new != old and not any(new.series) and not new.is_acknowledged:
            acknowledge(draft, new)
