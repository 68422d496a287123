"""Track the cluster's clock, so that ages are correct even if the local clock is wrong."""

from __future__ import annotations

import datetime

from cube.model.units import whole_number

HEADER = "x-cube-time"
DIGITS_MAX = 14  # digits of a millisecond timestamp, enough until the year 5138
# Smaller clock offsets are ignored, because they may just be network latency.
LATENCY_TOLERANCE = datetime.timedelta(seconds=2)

_offset = [datetime.timedelta()]  # global, because a process runs one command against one cluster


def update_clock_offset(text: str) -> None:
    """Update the clock offset from a response's time header, ignoring invalid values.

    `text` is the cluster's time in milliseconds since the epoch.
    """
    at_ms = whole_number(text, DIGITS_MAX)
    if at_ms is not None:
        cluster_time = datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC)
        offset = cluster_time - _local_now()
        _offset[0] = offset if abs(offset) > LATENCY_TOLERANCE else datetime.timedelta()


def now() -> datetime.datetime:
    return _local_now() + _offset[0]


def now_ms() -> int:
    return round(now().timestamp() * 1000)


def _local_now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)  # noqa: TID251 - clients use the local clock
