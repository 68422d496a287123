"""Tests that members of a real log have identical state at each entry, even after restarts."""

from pathlib import Path

from cube.cluster.state_feed import AppliedEntry, StateFeed
from cube.model import commands as c
from cube.model.encoding.codec import encode_command
from cube.model.ids import ClusterId, CommandId, NodeId
from cube.model.levels import LEVEL
from cube.raft import PySyncObjLog, RaftSettings
from cube.statemachine.snapshot import digest
from tests.support.builders import facts
from tests.support.raft_support import PROPOSE_MS, RealCluster
from tests.support.waiting import until

DIGEST_INTERVAL = 10


class DigestRecordingFeed(StateFeed):
    """A state feed that records the state's digest at each milestone (a periodic log index)."""

    def __init__(self) -> None:
        super().__init__(DIGEST_INTERVAL)
        self.marks: dict[int, str] = {}

    def apply(self, index: int, term: int, at_ms: int, data: bytes) -> AppliedEntry:
        applied = super().apply(index, term, at_ms, data)
        while self.milestones:
            milestone = self.milestones.pop()
            self.marks[milestone.at] = digest(milestone.state)
        return applied


class DigestCluster(RealCluster):
    """A Raft cluster that adds a new state feed to `feeds` each time a member starts."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, RaftSettings(snapshot_every=15, snapshot_tail=1))
        self.feeds: list[DigestRecordingFeed] = []
        self.written = 0

    def make(self, number: int, members: tuple[str, ...], *, joining: bool) -> PySyncObjLog:
        self.feeds.append(DigestRecordingFeed())
        self.replicas[number] = self.feeds[-1]  # type: ignore[assignment]
        return super().make(number, members, joining=joining)

    async def write(self, body: c.Body) -> None:
        self.written += 1
        command = c.Command(CommandId(f"c{self.written}"), body)
        await self.leader().propose(encode_command(command), PROPOSE_MS)
        # A read barrier adds a log entry that replicas never see. That entry sometimes falls
        # exactly on an index at which digests are recorded.
        if self.written % 3 == 0:
            await self.leader().barrier(PROPOSE_MS)

    async def work(self) -> None:
        for number in range(20):
            await self.write(c.SetLabels(NodeId("id-n1"), {"at": f"{self.written} {number}"}))

    async def caught_up(self) -> None:
        index = await self.leader().barrier(PROPOSE_MS)
        await until(lambda: all(x.status().applied_index >= index for x in self.logs.values()))


async def test_all_members_have_same_state_digest_at_same_entry(tmp_path: Path) -> None:
    cluster = DigestCluster(tmp_path)
    try:
        await cluster.found(3)
        await cluster.write(c.InitCluster(ClusterId("cluster"), "test", level=LEVEL))
        await cluster.write(c.RegisterNode(facts("n1")))
        await cluster.work()
        await cluster.stop(2)  # This member falls far enough behind to need a snapshot.
        for _ in range(3):
            await cluster.work()
        await cluster.start(2, tuple(cluster.addresses.values()))
        await cluster.stop(1)  # This member restarts from its own snapshot.
        await cluster.start(1, tuple(cluster.addresses.values()))
        # Member 3 joins as a learner.
        await cluster.start(3, tuple(cluster.addresses.values()), joining=True)
        await cluster.caught_up()
        await cluster.work()
        await cluster.caught_up()
    finally:
        await cluster.close()
    leader = cluster.feeds[0].marks
    assert len(leader) >= 10
    for feed in cluster.feeds:
        assert feed.marks.items() <= leader.items()
        assert feed.marks
    assert any(feed.restored and feed.marks for feed in cluster.feeds)
