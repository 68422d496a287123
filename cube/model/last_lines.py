"""Find the last lines of a task's output when it is stored in chunks."""

from collections.abc import Sequence

import msgspec

from cube.model.launch import LogChunk

TAIL_BYTES_MAX = 8 << 20  # how much output is searched for the last lines; older lines are dropped
# memory overhead per chunk, which is counted so that many small writes also reach the limit
CHUNK_COST_BYTES = 128


def last_lines(chunks: Sequence[LogChunk], count: int) -> list[LogChunk]:
    """Return the last `count` lines of the chunks, oldest first.

    A line is counted where it ends, at a newline or at the end of its stream. Carriage returns do
    not end a line, so a progress bar counts as one line.
    """
    kept: list[LogChunk] = []
    ended: set[str] = set()
    for chunk in reversed(chunks):
        if chunk.stream not in ended:
            ended.add(chunk.stream)
            count -= not chunk.data.endswith(b"\n")
        if count < 0:
            break
        newlines = chunk.data.count(b"\n")
        if newlines > count:
            rest = chunk.data.split(b"\n", newlines - count)[-1]
            if rest:
                kept.append(msgspec.structs.replace(chunk, data=rest))
            break
        count -= newlines
        kept.append(chunk)
    return kept[::-1]
