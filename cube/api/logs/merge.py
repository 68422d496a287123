"""Merge lines from several sources, with past lines in time order and new lines as they arrive.

A source is a task or a whole node. If a source fails, one notice is emitted and reading resumes
from the last position.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from itertools import accumulate

import aiohttp
import msgspec

from cube.api.errors import Problem
from cube.api.logs.lines import TimeOrder, memory_bytes
from cube.api.logs.task_logs import Batch, LogQuery, read_since_ms
from cube.model.errors import CubeError
from cube.model.views.tasks import LogLine

BATCHES_WAITING_MAX = 16  # when the queue is full, all sources pause
# After queuing a batch larger than this, a source waits until the batch has been consumed. This
# bounds memory use to one large batch per source.
SMALL_BATCH_BYTES = 8 * 1024
LINES_PER_CHUNK = 500  # small batches are combined into chunks of up to this many lines
# Maximum number of lines with the same timestamp that are remembered. Any further lines are sent
# again after a reconnect.
REMEMBERED_LINES_MAX = 5_000
RETRY_S = 1.0
RETRY_S_MAX = 15.0

Source = Callable[[LogQuery], AsyncGenerator[Batch]]
# a source's name, its lines, and the event that resumes the source if it is paused
_Entry = tuple[str, Batch, asyncio.Event | None]


class MergedLines:
    """A merger that reads each source in its own asyncio task and feeds one short queue.

    Because the queue is short, a slow consumer slows down all sources. `make_notice` builds a
    notice line from a node's name and a message.
    """

    def __init__(self, make_notice: Callable[[str, str], LogLine]) -> None:
        self._make_notice = make_notice
        self._queue: asyncio.Queue[_Entry] = asyncio.Queue(BATCHES_WAITING_MAX)
        self._reading: dict[str, asyncio.Task[None]] = {}
        # maps each source that has not delivered all its past lines to its node's name
        self._behind: dict[str, str] = {}
        # sources that are paused until their batch of past lines has been merged
        self._paused: dict[str, asyncio.Event] = {}
        self._retries = True
        self._is_live = asyncio.Event()  # set once the past lines have been sent
        self._notices: list[LogLine] = []  # notices that have not been delivered yet
        # maps each failing source to the (node, message) pair that was reported for it
        self._failing: dict[str, tuple[str, str]] = {}
        self._bug: BaseException | None = None

    def add(self, name: str, node: str, source: Source, ask: LogQuery) -> None:
        if not self._is_live.is_set():
            self._behind[name] = node
        self.run(name, self._read(name, node, source, ask))

    def run(self, name: str, work: Coroutine[object, object, None]) -> None:
        """Run `work` in the background, and keep the stream open until it finishes."""
        task = self._reading[name] = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._on_done(name, task))

    def _on_done(self, name: str, task: asyncio.Task[None]) -> None:
        del self._reading[name]
        if not task.cancelled():
            self._bug = self._bug or task.exception()
        self._wake()

    def is_reading(self, name: str) -> bool:
        return name in self._reading

    def add_notice(self, node: str, text: str) -> None:
        self._notices.append(self._make_notice(node, text))
        self._wake()

    def _wake(self) -> None:
        # If the queue is full, the consumer is not blocked and does not need to be woken.
        with contextlib.suppress(asyncio.QueueFull):
            self._queue.put_nowait(("", [], None))

    async def past(self, timeout_s: float) -> AsyncGenerator[list[LogLine]]:
        """Yield the past lines of all sources in time order, buffering one batch per source.

        If a source sends nothing for `timeout_s`, a notice is emitted and its lines are delivered
        later.
        """
        order = TimeOrder()
        while self._behind:
            await self._refill(order, timeout_s)
            if lines := order.take(self._behind):
                yield lines

    async def _refill(self, order: TimeOrder, timeout_s: float) -> None:
        """Wait until each source has added lines to `order` or has no more past output."""
        for name in [name for name in self._paused if not order.holds(name)]:
            self._paused.pop(name).set()
        awaited = {name for name in self._behind if not order.holds(name)}
        try:
            async with asyncio.timeout(timeout_s):
                while awaited:
                    name, lines, merged = await self._take()
                    awaited.discard(name)
                    if lines is None:
                        self._behind.pop(name, None)
                    elif merged is not None:
                        order.add(name, lines)
                        self._paused[name] = merged
        except TimeoutError:
            for name in awaited:
                text = f"no response within {timeout_s:g}s; older lines may come later"
                self._report_failure(name, self._behind.pop(name), text)

    def go_on(self) -> None:
        """Let the sources continue with live output, now that the past lines have been sent."""
        self._is_live.set()
        while self._paused:
            self._paused.popitem()[1].set()

    def stop_retrying(self) -> None:
        """Stop reconnecting to failed sources, so that the stream can end."""
        self._retries = False

    async def next(self) -> list[LogLine] | None:
        """Return the next available lines, or None once all sources have finished."""
        found: list[LogLine] = []
        is_large = False
        while not is_large and len(found) < LINES_PER_CHUNK:
            if self._queue.empty() and (found or self._notices or not self._reading):
                break
            _, lines, merged = await self._take()
            if merged is not None:
                merged.set()
                is_large = True
            found += lines or ()
        self._raise_bug()
        found += self._notices
        self._notices.clear()
        return found or None

    async def _take(self) -> _Entry:
        taken = await self._queue.get()
        self._raise_bug()
        return taken

    def _raise_bug(self) -> None:
        if self._bug is not None:
            raise self._bug

    async def close(self) -> None:
        reading = list(self._reading.values())
        for task in reading:
            task.cancel()
        if reading:
            await asyncio.wait(reading)

    async def _read(self, name: str, node: str, source: Source, log_query: LogQuery) -> None:
        # Read in a separate method, so that the source's position and last batch are freed before
        # waiting for a stalled consumer.
        await self._read_to_end(name, node, source, log_query)
        await self._put(name, None)

    async def _read_to_end(self, name: str, node: str, source: Source, log_query: LogQuery) -> None:
        """Read a source into the queue. When following, reconnect after a failure.

        A failure is reported only if the retry also fails, because a restarted agent comes back
        quickly and the second error is more informative.
        """
        position = Place()
        pause_s = RETRY_S
        is_over = False
        is_healthy = False
        while not is_over:
            try:
                async with contextlib.aclosing(source(log_query)) as batches:
                    async for lines in batches:
                        self._failing.pop(name, None)
                        pause_s = RETRY_S
                        is_healthy = True
                        await self._put(name, lines and position.fresh(lines))
                is_over = True
            except (CubeError, Problem, aiohttp.ClientError) as error:
                is_over = not (log_query.follow and self._retries)
                if is_over or not is_healthy:
                    self._report_failure(name, node, str(error) or type(error).__name__)
                is_healthy = False
            if not is_over:
                await self._put(name, None)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, RETRY_S_MAX)
                if since := position.resume():
                    log_query = msgspec.structs.replace(
                        log_query, tail=None, since_ms=read_since_ms(since, 0)
                    )

    async def _put(self, name: str, lines: Batch) -> None:
        must_pause = lines is not None and (not self._is_live.is_set() or _is_large(lines))
        merged = asyncio.Event() if must_pause else None
        await self._queue.put((name, lines, merged))
        await (merged or self._is_live).wait()

    def _report_failure(self, name: str, node: str, text: str) -> None:
        """Report a source's failure, unless the same failure has already been reported.

        An engine failure is reported only once, not once per task. If a source recovers and then
        fails again, the new failure is reported.
        """
        if name in self._failing:
            return
        if (node, text) not in self._failing.values():
            self.add_notice(node, text)
        self._failing[name] = (node, text)


def _is_large(lines: list[LogLine]) -> bool:
    return any(size > SMALL_BATCH_BYTES for size in accumulate(map(memory_bytes, lines)))


class Place:
    """A source's read position, including the lines that were read at its latest timestamp.

    A resumed source repeats those lines, so they must be filtered out.
    """

    def __init__(self) -> None:
        self._at = ""
        # Count lines by their hash instead of storing them, because each line can be up to 64 KiB
        # long.
        self._delivered: Counter[int] = Counter()
        self._expected_repeats: Counter[int] = Counter()

    def resume(self) -> str:
        """Return the timestamp to resume from, or "" if no line has been read yet."""
        self._expected_repeats = Counter(self._delivered)
        return self._at

    def fresh(self, lines: Sequence[LogLine]) -> list[LogLine]:
        """Return the lines that were not delivered before, and advance the position."""
        found = (
            [line for line in lines if not self._is_repeat(line)]
            if self._expected_repeats
            else list(lines)
        )
        latest = max((line.at or "" for line in found), default="")
        if latest > self._at:
            self._at = latest
            self._delivered = Counter()
        if len(self._delivered) < REMEMBERED_LINES_MAX:
            self._delivered.update(hash(line) for line in found if line.at == self._at)
        return found

    def _is_repeat(self, line: LogLine) -> bool:
        if not self._expected_repeats[hash(line)]:
            return False
        self._expected_repeats[hash(line)] -= 1
        return True
