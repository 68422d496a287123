"""A node whose state differs from most voters' loads the leader's. A leader hands over first.

Tasks are not touched: their node acts by the state that it has, as after any snapshot.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec

from cube.cluster.state_digests import StateDigests
from cube.cluster.state_feed import Replaced, StateFeed
from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import read_whole
from cube.model.errors import BadPacket, OutcomeUnknown, Unavailable
from cube.model.launch import STATE_FACT
from cube.ports.clock import Clock
from cube.ports.disk import Disk
from cube.ports.log import Log
from cube.ports.remote import Redirected, RemoteNodes
from cube.statemachine.divergence import Judged, Verdict
from cube.statemachine.snapshot import differences

LOOK_S = 1.0  # heartbeats carry digests, once a second
RETRY_MS = 30_000  # after a failure: a state may be large
# A bug that makes the state differ does so again: it costs a state's transfer a day, and is told as long.
REPLACE_EVERY_MS = 24 * 3_600_000
CATCH_UP_MS = 10_000  # for this node to apply what the leader had applied
RECORD = "replaced.json"

_log = logging.getLogger(__name__)


class Record(msgspec.Struct, frozen=True):
    """Of the last replacement; at 0: none yet. `differed`: the states did, and not only their bytes."""

    index: int = 0
    at_ms: int = 0
    differed: bool = True


@dataclass(frozen=True)
class Surroundings:
    """What exists only once this node is part of a cluster. `hand_over`: another voter leads; raises
    Unavailable, OutcomeUnknown. `compact`: the log's snapshot on this disk is made again. `on_told`:
    attributes() may say something else."""

    log: Log
    remote: RemoteNodes
    hand_over: Callable[[], Awaitable[None]]
    compact: Callable[[], Awaitable[None]]
    on_told: Callable[[], None]


class StateRepair:
    """Has `digests` computed, too."""

    def __init__(
        self,
        digests: StateDigests,
        feed: StateFeed,
        clock: Clock,
        disk: Disk,
        keep: Callable[[ClusterState], str],
    ) -> None:
        """`keep` puts a state into a file, in place of the one before, and returns its path; on a thread.
        Raises Unavailable. Raises Unavailable when the disk cannot be read."""
        self._feed = feed
        self._clock = clock
        self._disk = disk
        self.digests = digests
        self._keep = keep
        self._last = _read(disk)
        self._differs = ""  # what the leader said last that is still true
        self._retry_at_ms = 0
        self._told = self._to_tell()  # as of the last look

    def attributes(self) -> dict[str, str]:
        """For this node's facts: see cube.model.launch.STATE_FACT."""
        return {STATE_FACT: self._told} if self._told else {}

    def _to_tell(self) -> str:
        if not self._differs and self._is_recent and self._last.differed:
            return f"{Verdict.REPLACED} {self._last.index}"
        return self._differs

    @property
    def _is_recent(self) -> bool:
        """The last replacement is. A clock that was set back is no reason for another."""
        return self._clock.now_ms() - self._last.at_ms < REPLACE_EVERY_MS

    async def run(self, around: Surroundings) -> None:
        while True:
            await self.look(around)
            await asyncio.sleep(LOOK_S)

    async def look(self, around: Surroundings) -> None:
        await self.digests.look()
        status = around.log.status()
        if status.leads:
            self.digests.compare({voter.address for voter in status.voters})
        else:
            self.digests.end()
        judged = self.digests.judged
        if judged.verdict == Verdict.ODD and self._clock.monotonic_ms() >= self._retry_at_ms:
            if status.leads:
                is_done = await self._hand_over(judged, around)
            elif self._is_recent or not self.digests.leader:
                is_done = True  # there is nothing to do
            else:
                is_done = await self._replace(judged, around)
            self._retry_at_ms = 0 if is_done else self._clock.monotonic_ms() + RETRY_MS
        self._note(self.digests.judged)
        told, self._told = self._told, self._to_tell()
        if self._told != told:
            around.on_told()

    def _note(self, judged: Judged) -> None:
        match judged.verdict:
            case Verdict.SPLIT:
                self._differs = f"{Verdict.SPLIT} {judged.index}"
            case Verdict.ODD if self._is_recent and self._last.differed:
                self._differs = f"{Verdict.ODD} {judged.index}"
            case Verdict.SAME:
                self._differs = ""
            case _:  # not yet, or the word of a newer release
                pass

    async def _hand_over(self, judged: Judged, around: Surroundings) -> bool:
        _log.error("state_differs index=%d next=hand_over", judged.index)
        try:
            await around.hand_over()
        except (Unavailable, OutcomeUnknown) as error:
            _log.warning("hand_over_failed cause=%s", error)
            return False
        return True

    async def _replace(self, judged: Judged, around: Surroundings) -> bool:
        """Whether this node has the leader's state now."""
        leader, last = self.digests.leader, self._last
        _log.error("state_differs index=%d next=replace leader=%s", judged.index, leader)
        try:
            # First, so that an agent that dies of it does not do it again and again.
            await self._remember(Record(judged.index, self._clock.now_ms()))
            replaced = await self._fetch(around.remote, leader)
        except (Unavailable, BadPacket, Redirected) as error:
            _log.warning("state_not_replaced leader=%s cause=%s", leader, error)
            with contextlib.suppress(Unavailable):
                await self._remember(last)
            return False
        self._differs = ""
        await around.compact()
        await self._report(replaced)
        return True

    async def _fetch(self, remote: RemoteNodes, leader: str) -> Replaced:
        with self._feed.replacing() as replacement:
            header, state = await asyncio.to_thread(read_whole, await remote.state(leader))
            if not await self._feed.wait_index(header.index, CATCH_UP_MS):
                raise Unavailable("this node is catching up")
            return await asyncio.to_thread(self._feed.replace, replacement, state)

    async def _report(self, replaced: Replaced) -> None:
        """For those who look for the bug."""
        found = await asyncio.to_thread(differences, *replaced)
        index = replaced.before.index
        try:
            if not found:
                _log.warning("state_was_equal index=%d", index)
                await self._remember(msgspec.structs.replace(self._last, differed=False))
                return
            kept = await asyncio.to_thread(self._keep, replaced.before)
        except Unavailable as error:
            kept = f"nowhere ({error})"
        _log.error("state_replaced index=%d kept=%s differed=%s", index, kept, "; ".join(found))

    async def _remember(self, record: Record) -> None:
        await asyncio.to_thread(self._disk.replace, RECORD, msgspec.json.encode(record))
        self._last = record


def _read(disk: Disk) -> Record:
    try:
        data = disk.read(RECORD)
        return Record() if data is None else msgspec.json.decode(data, type=Record)
    except msgspec.MsgspecError:
        return Record()  # at worst it is replaced again too soon
