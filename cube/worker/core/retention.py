"""Decide which failed attempts a node keeps.

Failures are kept until they expire or exceed the disk budget. Over the budget, the repeats of crash
loops go first. Within each of the two classes, the application that uses the most space pays, so
one application cannot push out the failures of another that uses less.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from cube.model.diagnostics.failures import Failure, least_useful_first
from cube.model.ids import JobId
from cube.model.launch import LogChunk

FAILURES_MAX = 2_000  # per node; the record of each stays in memory
OUTPUT_LINES_MAX = 2_000  # per attempt
OUTPUT_BYTES_MAX = 256 << 10  # per attempt
CHUNK_BYTES = 32  # upper bound on the space that a chunk takes in addition to its data
FILE_BYTES = 4_096  # the same for a failure's record and the unused part of its last block
LOOP_GAP_MS = 3_600_000  # equal failures belong to one crash loop unless they are this far apart
# The budget of a node whose disk is nearly full. It is not 0, because a full disk causes crashes.
LOW_DISK_BYTES = 8 << 20


class Retention(msgspec.Struct, frozen=True, kw_only=True):
    """The limits from the [gc] section. If `for_ms` or `size_bytes` is 0, nothing is kept."""

    for_ms: int
    size_bytes: int
    free_min_bytes: int = 0

    @property
    def keeps_any(self) -> bool:
        return self.for_ms > 0 and self.size_bytes > 0

    def budget_bytes(self, used_bytes: int, free_bytes: int | None) -> int:
        """Return the space that failures may take, which shrinks to keep `free_min_bytes` free."""
        if free_bytes is None:
            return self.size_bytes
        spare_bytes = used_bytes + free_bytes - self.free_min_bytes
        return min(self.size_bytes, max(spare_bytes, LOW_DISK_BYTES))


def disk_bytes(failure: Failure) -> int:
    return failure.size_bytes + FILE_BYTES


def last_bytes(chunks: Sequence[LogChunk]) -> list[LogChunk]:
    """Return the end of the output that fits into OUTPUT_BYTES_MAX."""
    kept: list[LogChunk] = []
    room_bytes = OUTPUT_BYTES_MAX
    for chunk in reversed(chunks):
        room_bytes -= CHUNK_BYTES
        if room_bytes <= 0:
            break
        kept.append(LogChunk(chunk.stream, chunk.data[-room_bytes:], chunk.at_ms))
        room_bytes -= len(chunk.data)
    return kept[::-1]


def completed(failure: Failure, output: Sequence[LogChunk], kept: Iterable[Failure]) -> Failure:
    """Return the failure with the facts about its output and its position in a crash loop."""
    same = (
        other.earlier + 1
        for other in kept
        if failure.at_ms - other.at_ms < LOOP_GAP_MS and _loop_of(other) == _loop_of(failure)
    )
    return msgspec.structs.replace(
        failure,
        earlier=max(same, default=0),
        output_until_ms=max((chunk.at_ms for chunk in output), default=0),
        size_bytes=sum(len(chunk.data) + CHUNK_BYTES for chunk in output),
    )


def _loop_of(one: Failure) -> tuple[object, ...]:
    return one.job_id, one.group, one.slot, one.version, one.reason, one.exit_code


def surplus(
    failures: Iterable[Failure], owners: Mapping[JobId, str], oldest_ms: int, budget_bytes: int
) -> list[Failure]:
    """Return the failures to delete.

    `owners` maps each job that still exists to its application, or to a name of its own.
    """
    doomed: list[Failure] = []
    by_job: dict[JobId, list[Failure]] = {}
    for failure in failures:
        if failure.job_id in owners and failure.at_ms > oldest_ms:
            by_job.setdefault(failure.job_id, []).append(failure)
        else:
            doomed.append(failure)

    def cost_bytes(failure: Failure) -> int:
        # The minimum cost makes the budget limit the number of failures too.
        return max(disk_bytes(failure), budget_bytes // FAILURES_MAX)

    of_job = {job_id: sum(map(cost_bytes, own)) for job_id, own in by_job.items()}
    of_owner = Counter[str]()
    for job_id, size_bytes in of_job.items():
        of_owner[owners[job_id]] += size_bytes
    if of_owner.total() <= budget_bytes:
        return doomed
    queues = {job_id: deque(least_useful_first(own)) for job_id, own in by_job.items()}

    def pays_first(job_id: JobId) -> tuple[bool, int, int, int]:
        queue = queues[job_id]
        has_repeat = len(queue) > 1 and queue[0].is_repeat
        return has_repeat, of_owner[owners[job_id]], of_job[job_id], -queue[0].at_ms

    while of_owner.total() > budget_bytes:
        job_id = max(queues, key=pays_first)
        doomed.append(queues[job_id].popleft())
        of_job[job_id] -= cost_bytes(doomed[-1])
        of_owner[owners[job_id]] -= cost_bytes(doomed[-1])
        if not queues[job_id]:
            del queues[job_id]
    return doomed
