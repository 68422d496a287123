"""The end of a task's output, as drivers that have it in chunks find it."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from cube.model.launch import LogChunk


def last_lines(chunks: Sequence[LogChunk], count: int) -> list[LogChunk]:
    """The last `count` lines of them together, oldest first. A line is counted where it ends: at its
    newline, or at the end of its stream. Only a newline ends one: a progress bar is one line."""
    kept: list[LogChunk] = []
    ended: set[str] = set()
    for chunk in reversed(chunks):
        if chunk.stream not in ended:
            ended.add(chunk.stream)
            count -= not chunk.data.endswith(b"\n")
        if count < 0:
            break
        ends = chunk.data.count(b"\n")
        if ends > count:
            rest = chunk.data.split(b"\n", ends - count)[-1]
            if rest:
                kept.append(msgspec.structs.replace(chunk, data=rest))
            break
        count -= ends
        kept.append(chunk)
    return kept[::-1]
