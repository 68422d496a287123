"""Replace this node's state with the leader's if it has diverged from the majority of voters.

If this node is the leader, it transfers leadership first. The repair does not touch tasks directly.
The node acts on the new state as it does after loading any snapshot.
"""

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

POLL_INTERVAL_S = 1.0  # heartbeats carry digests once a second
# delay before retrying a failed repair; it is long because the state may be large
RETRY_MS = 30_000
# A bug that makes the state diverge is likely to recur, so allow only one state transfer a day.
# Each replacement is also reported for a day.
REPLACE_INTERVAL_MS = 24 * 3_600_000
CATCH_UP_MS = 10_000  # time allowed for this node to reach the leader's applied index
RECORD = "replaced.json"

_log = logging.getLogger(__name__)


class Record(msgspec.Struct, frozen=True):
    """A record of the last time this node's state was replaced.

    `at_ms` is 0 if the state has never been replaced. `differed` is True if the old and new states
    differed in content rather than just in encoding.
    """

    index: int = 0
    at_ms: int = 0
    differed: bool = True


@dataclass(frozen=True)
class RepairDependencies:
    """The dependencies that exist only once this node has joined a cluster.

    `hand_over` transfers leadership to another voter, and may raise Unavailable or OutcomeUnknown.
    `compact` rewrites the log's snapshot on disk. `on_divergence_changed` is called when the
    result of attributes() may have changed.
    """

    log: Log
    remote: RemoteNodes
    hand_over: Callable[[], Awaitable[None]]
    compact: Callable[[], Awaitable[None]]
    on_divergence_changed: Callable[[], None]


class StateRepair:
    """A loop that keeps the state digests up to date and repairs a diverged state."""

    def __init__(
        self,
        *,
        digests: StateDigests,
        feed: StateFeed,
        clock: Clock,
        disk: Disk,
        keep: Callable[[ClusterState], str],
    ) -> None:
        """Load the record of the last replacement. Raise Unavailable if the disk cannot be read.

        `keep` is called on a worker thread to save a state to a file, overwriting the previously
        saved state. It returns the file's path or raises Unavailable.
        """
        self._feed = feed
        self._clock = clock
        self._disk = disk
        self.digests = digests
        self._keep = keep
        self._last = _read(disk)
        # the leader's last report that this state has diverged, if it still applies
        self._divergence = ""
        self._retry_at_ms = 0
        # value of the STATE_FACT node attribute as of the last check
        self._reported = self._status_text()

    def attributes(self) -> dict[str, str]:
        """Return the node attribute that reports a diverged or recently replaced state, if any.

        See cube.model.launch.STATE_FACT.
        """
        return {STATE_FACT: self._reported} if self._reported else {}

    def _status_text(self) -> str:
        if not self._divergence and self._is_recent and self._last.differed:
            return f"{Verdict.REPLACED} {self._last.index}"
        return self._divergence

    @property
    def _is_recent(self) -> bool:
        """Return True if the state was replaced recently.

        Also return True if the clock was set back, so that a clock change does not allow an extra
        replacement.
        """
        return self._clock.now_ms() - self._last.at_ms < REPLACE_INTERVAL_MS

    async def run(self, deps: RepairDependencies) -> None:
        while True:
            await self.check(deps)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def check(self, deps: RepairDependencies) -> None:
        await self.digests.hash_if_due()
        status = deps.log.status()
        if status.leads:
            self.digests.compare({voter.address for voter in status.voters})
        else:
            self.digests.end()
        finding = self.digests.finding
        if finding.verdict == Verdict.ODD and self._clock.monotonic_ms() >= self._retry_at_ms:
            if status.leads:
                is_done = await self._hand_over(finding, deps)
            elif self._is_recent or not self.digests.leader:
                # the state was replaced too recently, or there is no leader to copy it from
                is_done = True
            else:
                is_done = await self._replace(finding, deps)
            self._retry_at_ms = 0 if is_done else self._clock.monotonic_ms() + RETRY_MS
        self._record_verdict(self.digests.finding)
        previous, self._reported = self._reported, self._status_text()
        if self._reported != previous:
            deps.on_divergence_changed()

    def _record_verdict(self, finding: Judged) -> None:
        match finding.verdict:
            case Verdict.SPLIT:
                self._divergence = f"{Verdict.SPLIT} {finding.index}"
            case Verdict.ODD if self._is_recent and self._last.differed:
                self._divergence = f"{Verdict.ODD} {finding.index}"
            case Verdict.SAME:
                self._divergence = ""
            # the leader has not checked this state yet, or its verdict is from a newer release
            case _:
                pass

    async def _hand_over(self, finding: Judged, deps: RepairDependencies) -> bool:
        _log.error("state_differs index=%d next=hand_over", finding.index)
        try:
            await deps.hand_over()
        except (Unavailable, OutcomeUnknown) as error:
            _log.warning("hand_over_failed cause=%s", error)
            return False
        return True

    async def _replace(self, finding: Judged, deps: RepairDependencies) -> bool:
        """Replace this node's state with the leader's. Return True on success."""
        leader = self.digests.leader
        last = self._last
        _log.error("state_differs index=%d next=replace leader=%s", finding.index, leader)
        try:
            # Record the attempt first, so that an agent that crashes here does not retry forever.
            await self._save_record(Record(finding.index, self._clock.now_ms()))
            replaced = await self._fetch(deps.remote, leader)
        except (Unavailable, BadPacket, Redirected) as error:
            _log.warning("state_not_replaced leader=%s cause=%s", leader, error)
            with contextlib.suppress(Unavailable):
                await self._save_record(last)
            return False
        self._divergence = ""
        await deps.compact()
        await self._report(replaced)
        return True

    async def _fetch(self, remote: RemoteNodes, leader: str) -> Replaced:
        with self._feed.replacing() as replacement:
            header, state = await asyncio.to_thread(read_whole, await remote.state(leader))
            if not await self._feed.wait_index(header.index, CATCH_UP_MS):
                raise Unavailable("this node is catching up")
            return await asyncio.to_thread(self._feed.replace, replacement, state)

    async def _report(self, replaced: Replaced) -> None:
        """Log how the states differed, and save the old state for debugging."""
        diffs = await asyncio.to_thread(differences, *replaced)
        index = replaced.before.index
        try:
            if not diffs:
                _log.warning("state_was_equal index=%d", index)
                await self._save_record(msgspec.structs.replace(self._last, differed=False))
                return
            saved_path = await asyncio.to_thread(self._keep, replaced.before)
        except Unavailable as error:
            saved_path = f"nowhere ({error})"
        _log.error(
            "state_replaced index=%d kept=%s differed=%s", index, saved_path, "; ".join(diffs)
        )

    async def _save_record(self, record: Record) -> None:
        await asyncio.to_thread(self._disk.replace, RECORD, msgspec.json.encode(record))
        self._last = record


def _read(disk: Disk) -> Record:
    try:
        data = disk.read(RECORD)
        return Record() if data is None else msgspec.json.decode(data, type=Record)
    except msgspec.MsgspecError:
        # ignoring a corrupt record at worst allows the state to be replaced again too soon
        return Record()
