"""Parse and format durations, sizes and CPU amounts.

They are stored as integer milliseconds, bytes and millicores. Durations are written like `500ms 10s
5m 1h 1h30m`. Sizes are written like `64MiB 1GiB 100KB`, or in the style of Docker (`512m`) or
Kubernetes (`512Mi`). Plain numbers mean seconds, bytes or cores.
"""

import datetime
import math
import re
from collections.abc import Sequence

NUMBER = r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)"  # numeric part of a duration or size: 10, 1.5, .5
_DURATION_PART = re.compile(rf"{NUMBER}(ms|s|m|h|d)")
_DURATION_MS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_SIZE = re.compile(rf"{NUMBER} *([KMGT]i?B?|[kmgtbB])?")
_CORES = re.compile(r"[0-9.]{1,20}")
_SIZE_BYTES = {
    None: 1, "B": 1,
    "KiB": 1024, "MiB": 1024**2, "GiB": 1024**3, "TiB": 1024**4,
    "KB": 1000, "MB": 1000**2, "GB": 1000**3, "TB": 1000**4,
    "Ki": 1024, "Mi": 1024**2, "Gi": 1024**3, "Ti": 1024**4,
    "K": 1024, "M": 1024**2, "G": 1024**3, "T": 1024**4,
    "b": 1, "k": 1024, "m": 1024**2, "g": 1024**3, "t": 1024**4,
}  # fmt: skip

DURATION_MS_MAX = 10 * 365 * 86_400_000  # ten years; any longer duration is assumed to be a typo
SIZE_BYTES_MAX = 1 << 50  # 1 PiB
CPU_MILLI_MAX = 1_000_000  # a thousand cores
TEXT_CHARS_MAX = 64  # maximum length of a duration or size string


def whole_number(text: str, digits_max: int = 18) -> int | None:
    """Parse a string of ASCII digits, or return None.

    Python's isdigit() and int() are too lenient: they accept `²`, `٣` and text of any length.
    """
    is_number = text.isascii() and text.isdecimal() and len(text) <= digits_max
    return int(text) if is_number else None


def parse_duration_ms(value: object) -> int:
    """Parse a duration into milliseconds, or raise ValueError describing the accepted forms."""
    if isinstance(value, bool):
        raise ValueError("must be a duration such as '10s', not true or false")
    if isinstance(value, int | float):
        if isinstance(value, float) and not math.isfinite(value):
            raise ValueError("must be a finite number of seconds")
        # check the range first, because a value such as 10**400 would overflow a float
        if not 0 <= value <= DURATION_MS_MAX / 1000:
            raise ValueError("must be between 0 and ten years")
        ms = round(value * 1000)
    elif isinstance(value, str):
        text = value.strip(" ")
        if not text or len(text) > TEXT_CHARS_MAX:
            raise ValueError("must be a duration such as '500ms', '10s', '5m' or '1h'")
        total = 0.0
        position = 0
        for part in _DURATION_PART.finditer(text):
            if part.start() != position:
                break
            total += float(part[1]) * _DURATION_MS[part[2]]
            position = part.end()
        if position != len(text):
            raise ValueError(
                f"{value!r} is not a duration; use a value such as '500ms', '10s', '5m' or '1h'"
            )
        ms = round(total)
    else:
        raise ValueError("must be a duration such as '10s', or a number of seconds")
    if not 0 <= ms <= DURATION_MS_MAX:
        raise ValueError("must be between 0 and ten years")
    return ms


def parse_size_bytes(value: object) -> int:
    """Parse a size into bytes, or raise ValueError describing the accepted forms."""
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise ValueError("must be a size such as '64MiB', or a number of bytes")
    if isinstance(value, str):
        match = _SIZE.fullmatch(value.strip(" ")) if len(value) <= TEXT_CHARS_MAX else None
        if match is None:
            raise ValueError(
                f"{value[:40]!r} is not a size; use bytes or a value such as '64MiB' or '1GiB'"
            )
        number = float(match[1]) * _SIZE_BYTES[match[2]]
    else:
        number = value
    if not 0 <= number <= SIZE_BYTES_MAX:
        raise ValueError("must be between 0 and 1 PiB")
    return round(number)


def parse_cpu_milli(value: object) -> int:
    """Parse cores (0.25, '0.25' or '250m') into millicores, or raise ValueError."""
    if isinstance(value, str) and re.fullmatch(r"[0-9]{1,7}m", value):
        milli = int(value[:-1])
    elif isinstance(value, bool) or not isinstance(value, int | float | str):
        raise ValueError("must be a number of cores such as 0.25")
    else:
        try:
            # float() alone would accept strings such as "1_0" and full-width digits
            if isinstance(value, str) and not _CORES.fullmatch(value):
                raise ValueError
            cores = float(value)
        except ValueError, OverflowError:
            raise ValueError(
                f"{str(value)[:40]!r} is not a number of cores; use a value such as 0.25"
            ) from None
        if not 0 <= cores <= CPU_MILLI_MAX / 1000:
            raise ValueError("must be between 0 and 1000 cores")
        milli = round(cores * 1000)
    if not 0 <= milli <= CPU_MILLI_MAX:
        raise ValueError("must be between 0 and 1000 cores")
    return milli


def format_duration(ms: int) -> str:
    """Format a duration for display with at most two units, as in `500ms`, `4m38s` or `3d4h`."""
    if ms < 1000:
        return f"{ms}ms"
    seconds = ms // 1000
    for unit, size, small, small_size in (
        ("d", 86400, "h", 3600),
        ("h", 3600, "m", 60),
        ("m", 60, "s", 1),
    ):
        if seconds >= size:
            rest = seconds % size // small_size
            return f"{seconds // size}{unit}{rest}{small}" if rest else f"{seconds // size}{unit}"
    return f"{seconds}s"


def format_time(at_ms: int) -> str:
    """Format a time for display, rounded down to the second, as in `2026-01-31 14:02:17 UTC`."""
    return f"{datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC):%Y-%m-%d %H:%M:%S} UTC"


def format_size(size_bytes: int) -> str:
    """Format a size for display, as in `512 MiB` or `1.5 GiB`."""
    for unit, size in (("TiB", 1024**4), ("GiB", 1024**3), ("MiB", 1024**2), ("KiB", 1024)):
        if size_bytes >= size:
            text = f"{size_bytes / size:.1f}".removesuffix(".0")
            return f"{text} {unit}"
    return f"{size_bytes} B"


def exact_duration(ms: int) -> str:
    """Format a duration for a file, in the largest unit that represents it exactly."""
    for unit, size in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)):
        if ms and ms % size == 0:
            return f"{ms // size}{unit}"
    return f"{ms}ms" if ms else "0s"


def exact_size(size_bytes: int) -> str:
    """Format a size for a file, in the largest unit that represents it exactly."""
    for unit, size in (("TiB", 1024**4), ("GiB", 1024**3), ("MiB", 1024**2), ("KiB", 1024)):
        if size_bytes and size_bytes % size == 0:
            return f"{size_bytes // size}{unit}"
    return str(size_bytes)


def plural(count: int, noun: str) -> str:
    """Format a count with its noun, as in `1 task` or `3 tasks`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def listed(names: Sequence[str], limit: int) -> str:
    """Join up to `limit` names and summarize the rest as a count, as in `a, b and 3 more`."""
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more


def format_cores(cpu_milli: int) -> str:
    """Format millicores as cores for display, as in `0.25` or `4`."""
    return f"{cpu_milli / 1000:.3f}".rstrip("0").rstrip(".")
