"""Track the cluster time, so that elapsed times are correct even if the local clock is off."""

import datetime

from cube.model.units import whole_number

HEADER = "x-cube-time"
# maximum number of digits in a millisecond timestamp, which is sufficient until the year 5138
DIGITS_MAX = 14
# Clock offsets smaller than this are ignored, because they may be caused by network latency.
LATENCY_TOLERANCE = datetime.timedelta(seconds=2)

# a global variable is sufficient, because each process runs one command against one cluster
_offset = [datetime.timedelta()]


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
