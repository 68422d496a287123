"""Space a standby's rounds so that they freeze its tasks for only a small share of the time.

Each freeze adds to a debt, which is repaid as the tasks run. A round normally waits until the debt
is zero. After an unusually long freeze, waiting would let the copy get older than `max_loss`, so
rounds continue and the debt is repaid gradually. If even the usual freeze is too long, the budget
takes precedence over `max_loss`, and the user is warned.

That warning must not come and go with the load of the machine. It therefore rests on the set's
*busy file*, whose figures rise at once, but fall only once they have been much lower for a while.
"""

import statistics

from msgspec.structs import replace

from cube.data.protection.failovers import age_budget_ms
from cube.data.protection.set_plans import protection_of
from cube.data.volumes.sets import VolumeSet
from cube.model.cluster import ClusterState
from cube.model.storage.standbys import PATH_CHARS_MAX, BusyFile, Freezes, Standby, StandbyCopy

BUDGET_PERCENT = 2
FROZEN_PERCENT_MAX = 20  # limits the rounds that do not wait for the budget
DEBT_MS_MAX = 36_000  # the budget of half an hour, which is more than the default pause_max
RECENT_FREEZES_MAX = 5
BUSY_FILE_HOLD_MS = 1_800_000
SIMILAR_PERCENT = 75  # a pause of this share of the busy file's confirms it
NOTICEABLE_PAUSE_MS = 700  # single freezes then exceed a second


def after_round(
    standby: Standby, copy: StandbyCopy, lag_ms: int, busy: BusyFile | None = None
) -> Freezes:
    """Return the standby's freezes once `copy` is recorded. The state machine uses this rule."""
    before = standby.freezes
    passed_ms = max(0, copy.at_ms - (standby.copy or copy).at_ms)
    owed_ms = max(0, before.debt_ms - passed_ms * BUDGET_PERCENT // 100)
    after = Freezes(
        recent_ms=(*before.recent_ms, copy.freeze_ms)[-RECENT_FREEZES_MAX:],
        # Requested rounds, such as a backup's, do not wait for the budget, so the debt is capped.
        debt_ms=min(owed_ms, DEBT_MS_MAX) + copy.freeze_ms,
        lag_ms=lag_ms,
    )
    if busy is not None:
        pause_ms = max(busy.pause_ms, usual_freeze_ms(after))
        busy = BusyFile(busy.path[-PATH_CHARS_MAX:], busy.size_bytes, pause_ms, lag_ms)
    return replace(after, busy_file=_held(before.busy_file, busy, passed_ms))


def _held(old: BusyFile | None, new: BusyFile | None, passed_ms: int) -> BusyFile | None:
    if old is None or (new and new.pause_ms > old.pause_ms):
        return new
    if new and new.pause_ms >= old.pause_ms * SIMILAR_PERCENT // 100:
        return replace(old, age_ms=0)
    age_ms = old.age_ms + passed_ms
    return replace(old, age_ms=age_ms) if age_ms <= BUSY_FILE_HOLD_MS else new


def usual_freeze_ms(freezes: Freezes) -> int:
    """Return the median of the recent freezes. Rounds that have yet to run count as 0."""
    missing = (0,) * (RECENT_FREEZES_MAX - len(freezes.recent_ms))
    return statistics.median_low((*missing, *freezes.recent_ms))


def round_period_ms(state: ClusterState, volume_set: VolumeSet, standby: Standby) -> int:
    """Return the time from the start of the last successful round to that of the next."""
    protection = protection_of(state, volume_set)
    last_ms = 0 if standby.copy is None else standby.copy.freeze_ms
    debt_ms = standby.freezes.debt_ms
    # Debt may stretch the period to half of max_loss, and to three quarters at the largest debt.
    budget_ms = age_budget_ms(state, volume_set)
    slack_ms = budget_ms * min(debt_ms, DEBT_MS_MAX) // DEBT_MS_MAX // 4
    for_debt_ms = min(_repaid_after_ms(debt_ms), budget_ms // 2 + slack_ms)
    for_usual_freeze_ms = _repaid_after_ms(min(last_ms, usual_freeze_ms(standby.freezes)))
    for_excess_debt_ms = _repaid_after_ms(debt_ms - DEBT_MS_MAX)
    return max(protection.interval_ms, for_debt_ms, for_usual_freeze_ms, for_excess_debt_ms)


def forced_age_ms(state: ClusterState, volume_set: VolumeSet, standby: Standby) -> int:
    """Return the age that the copy reaches if long freezes push it past `max_loss`, or else 0."""
    freezes = standby.freezes
    busy = freezes.busy_file
    usual_ms = max(usual_freeze_ms(freezes), busy.pause_ms if busy else 0)
    lag_ms = busy.lag_ms if busy else freezes.lag_ms
    period_ms = _repaid_after_ms(max(usual_ms, freezes.debt_ms - DEBT_MS_MAX))
    age_ms = period_ms + lag_ms
    is_main_cause = period_ms > lag_ms
    is_beyond = is_main_cause and 0 < age_budget_ms(state, volume_set) < age_ms
    return age_ms if is_beyond else 0


def _repaid_after_ms(debt_ms: int) -> int:
    return debt_ms * 100 // BUDGET_PERCENT
