"""Read the output that this node keeps of failed attempts, as lines."""

import contextlib
from collections.abc import AsyncGenerator, Container, Sequence

import msgspec

from cube.api.call import Call
from cube.api.limits.shares import Lane
from cube.api.logs.lines import CUBE, Lines, split_chunk
from cube.api.logs.task_logs import Batch, LogQuery, from_driver, reserve
from cube.api.render import rfc3339
from cube.model.diagnostics.failures import Failure
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.task import Task
from cube.model.views.tasks import LogLine

SOURCES_MAX = 8  # per request; each holds the output of one attempt in memory
_NEVER_MS = 1 << 62


def by_source(failures: Sequence[Failure]) -> list[list[Failure]]:
    """Split failures into lists that can be read in sequence, because a slot runs one task at a time."""
    sources: dict[int, list[Failure]] = {}
    numbers: dict[str, int] = {}
    for failure in failures:
        number = numbers.setdefault(failure.name, len(numbers) % SOURCES_MAX)
        sources.setdefault(number, []).append(failure)
    return list(sources.values())


async def read_kept(
    call: Call, failures: Sequence[Failure], read_tasks: Container[TaskId], wanted: LogQuery
) -> AsyncGenerator[Batch]:
    """Yield each failure's output, and then a notice of how it ended. May raise Problem or Unavailable.

    The caller reads `read_tasks` from their drivers, so output that a driver still has is omitted.
    """
    cluster = call.api.cluster
    node = cluster.state().name_of_node(cluster.node_id())
    starts_ms: dict[TaskId, dict[str, int]] = {}
    with reserve(call, Lane.READERS):
        for failure in failures:
            chunks = await cluster.failures.output(
                failure, streams=wanted.streams, tail=wanted.tail, since_ms=wanted.since_ms
            )
            task = cluster.state().tasks.get(failure.task_id)
            if chunks and task is not None and task.id in read_tasks:
                if task.id not in starts_ms:
                    starts_ms[task.id] = await _starts_ms(call, task, wanted)
                start_ms = starts_ms[task.id]
                chunks = [one for one in chunks if one.at_ms < start_ms.get(one.stream, _NEVER_MS)]
            lines = Lines(failure.name, failure.task_id, node)
            for piece in (piece for chunk in chunks for piece in split_chunk(chunk)):
                if found := lines.of(piece):
                    yield found
            yield [*lines.end(), _ending(failure, node)]


async def _starts_ms(call: Call, task: Task, wanted: LogQuery) -> dict[str, int]:
    """Return the time of the oldest wanted output that the task's driver has, for each stream."""
    found = {}
    for stream in wanted.streams:
        oldest = msgspec.structs.replace(wanted, streams=(stream,), tail=None, follow=False)
        with contextlib.suppress(DriverFailed):
            async with contextlib.aclosing(from_driver(call, task, oldest)) as chunks:
                async for chunk in chunks:
                    if not chunk.deleted_until_ms:
                        found[stream] = chunk.at_ms
                        break
    return found


def _ending(failure: Failure, node: str) -> LogLine:
    text = f"attempt {failure.attempt} of v{failure.version} failed: {failure.message}"
    at = rfc3339(max(failure.at_ms, failure.output_until_ms))
    return LogLine(at, failure.name, failure.task_id, node, CUBE, text)
