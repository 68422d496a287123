"""The sentence about tasks that need more memory than there is for them."""

from __future__ import annotations

from cube.model.units import format_size


def kills_told(count: int, limit_bytes: int) -> str:
    """`33 processes killed at its memory limit of 64 MiB`. 0: it has no limit of its own."""
    killed = "1 process killed" if count == 1 else f"{count} processes killed"
    if limit_bytes:
        return f"{killed} at its memory limit of {format_size(limit_bytes)}"
    return f"{killed}: the node is out of memory"
