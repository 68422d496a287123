"""Decide which volume backups have expired.

Deployers can change a volume's options and start backups, but must not be able to delete backups
that way. Each backup therefore records the retention policy in force when it was made, and the
*first* backup of each day, week or month is kept until it reaches a certain *age*. restic's own
policy keeps the *last* backup of each period, so new backups would displace existing ones.
"""

import datetime
from collections import Counter, defaultdict
from collections.abc import Sequence

from cube.data.recovery.volume_options import backup_options, has_options
from cube.data.volumes.sets import sets_on
from cube.model.cluster import ClusterState
from cube.model.job import VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.model.storage.clock_jumps import FAST_CLOCK_GRACE_MS
from cube.ports.volume_backups import Retention, StoredBackup
from cube.volumes.core.backup_schedule import series_of
from cube.volumes.core.owners import changed_owners

DAY_MS = 86_400_000
KEEP_ALL_MS = 2 * DAY_MS  # backups this close to the newest one are kept, whatever the retention
_PERIODS = (("%Y-%j", DAY_MS), ("%G-%V", 7 * DAY_MS), ("%Y-%m", 31 * DAY_MS))  # as in Retention


def retention_of(options: VolumeOptions) -> Retention:
    return Retention(options.keep_daily, options.keep_weekly, options.keep_monthly)


def settled_backups(backups: Sequence[StoredBackup], now_ms: int) -> list[StoredBackup]:
    """Return the backups that are old enough for retention to consider.

    Ages are relative to the newest of them, so one from a fast clock would expire all the others.
    """
    return [one for one in backups if one.snapshot.at_ms <= now_ms - FAST_CLOCK_GRACE_MS]


def expired_backups(state: ClusterState, backups: Sequence[StoredBackup]) -> list[str]:
    """Return the ids of the backups that may be deleted. `backups` is sorted oldest first.

    A volume set's backups never expire while its node is not ready or no job mounts it, because
    they may then be the only data. Neither do backups that were made for another application.
    A volume's last backup is kept whatever its date. The parts of a project's backup expire together.
    """
    by_series: dict[frozenset[tuple[str, str]], list[StoredBackup]] = defaultdict(list)
    for backup in backups:
        if not changed_owners(state, backup.snapshot, backup.snapshot.series):
            by_series[frozenset(backup.snapshot.series.items())].append(backup)
    in_use = {
        pair: retention_of(backup_options(state, volume_set))
        for node_id, node in state.nodes.items()
        if node.status is NodeStatus.READY
        for volume_set in sets_on(state, node_id)
        if has_options(state, volume_set)
        for pair in series_of(state, volume_set).items()
    }
    parts = Counter(backup.snapshot.batch for backup in backups if backup.snapshot.batch)
    ids = []
    for series, group in by_series.items():
        if series <= in_use.keys():
            retention = _longest(*(in_use[pair] for pair in series))
            # A backup of a single set must not displace the period's first project backup.
            whole = [backup for backup in group[:-1] if parts[backup.snapshot.batch] > 1]
            needed = {backup.snapshot.id for backup in whole}
            needed.difference_update(expired([*whole, group[-1]], retention))
            ids += [id_ for id_ in expired(group, retention) if id_ not in needed]
    last = {data.backup.snapshot for data in state.storage.data.values() if data.backup}
    ids = [id_ for id_ in ids if id_ not in last]
    batches = {backup.snapshot.id: backup.snapshot.batch for backup in backups}
    kept = {batches[id_] for id_ in batches.keys() - ids} - {""}
    return [id_ for id_ in ids if batches[id_] not in kept]


def expired(backups: Sequence[StoredBackup], present: Retention) -> list[str]:
    """Return the ids of a volume set's expired backups. Ages are relative to the newest backup.

    Each backup is subject to the longest of these retention policies: its own, those of later
    backups, and `present`. The last backup made under each policy is kept as if it were the first
    of its day, week and month, because earlier backups depend on the policy that it records.
    Periods without backups do not count, so that a jump of the clocks expires nothing.
    """
    first = {period: backup for backup in reversed(backups) for period in _periods_of(backup)}
    last = {backup.retention: backup for backup in backups}
    retention = present
    ids = []
    newer: list[set[str]] = [set() for _ in _PERIODS]  # the periods of this and all later backups
    for backup in reversed(backups):
        retention = _longest(retention, backup.retention)
        is_counted = False
        for count, seen, period in zip(retention, newer, _periods_of(backup), strict=True):
            seen.add(period)
            is_counted |= backup is first[period] and len(seen) <= count
        if is_counted:
            continue
        lifetimes_ms = [
            count * length_ms
            for count, (_, length_ms), period in zip(
                retention, _PERIODS, _periods_of(backup), strict=True
            )
            if backup is first[period] or backup is last[backup.retention]
        ]
        if backups[-1].snapshot.at_ms - backup.snapshot.at_ms > max([KEEP_ALL_MS, *lifetimes_ms]):
            ids.append(backup.snapshot.id)
    return ids


def _periods_of(backup: StoredBackup) -> list[str]:
    """Return distinct names for the day, the week and the month of a backup, in UTC."""
    at = datetime.datetime.fromtimestamp(backup.snapshot.at_ms // 1000, datetime.UTC)
    return [f"{length_ms} {at:{pattern}}" for pattern, length_ms in _PERIODS]


def _longest(*retentions: Retention) -> Retention:
    return Retention(*(max(counts) for counts in zip(*retentions, strict=True)))
