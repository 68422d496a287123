"""Virtual-time tests of the loop that runs a standby's rounds."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, patch

import pytest

from cube.asyncutil.turns import Turns
from cube.data.volumes.contents import launch_copies
from cube.data.volumes.sets import may_freeze
from cube.images.image_gc_loop import wanted_images
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed, OutcomeUnknown, VolumeFailed
from cube.model.job import DriverName, MountSpec, MountType, VolumeOptions
from cube.model.launch import LaunchCopy
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, Rejected
from cube.model.storage.operations import Contents, FailureCode
from cube.model.storage.standbys import AssignStandby, EndStandby, RecordStandbyRound, Standby
from cube.model.task import Task
from cube.ports.cluster import Proposed
from cube.ports.standbys import RoundResult, SourceStatus
from cube.scheduler.why.standbys import standby_warnings
from cube.volumes.standby_images import fetch_image
from cube.volumes.standby_loop import StandbyLoop
from tests.fakes.cluster import FakeCluster
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.standbys import FakeStandbyTransfer, FakeVolumeDisk, Files
from tests.support.builders import group, job
from tests.support.volume_operations import node_context
from tests.support.volumes.move_loops import virtual

ID = "abc123"
FIRST, SECOND = {"table": b"first"}, {"table": b"second"}


class CountingTransfer(FakeStandbyTransfer):
    fills = 0
    is_cut_off = False

    async def fill(self, number: int, move_id: str = "", *, may_freeze: bool = True) -> RoundResult:
        if self.freeze_ms and not may_freeze:
            raise VolumeFailed(FailureCode.UNSTEADY)
        self.fills += 1
        if self.is_cut_off:
            raise VolumeFailed(FailureCode.ENGINE)
        return await super().fill(number, move_id)


class Rounds:
    """A standby of the volume "db" from node "a" to node "b", whose rounds take a second."""

    def __init__(self, interval_ms: int = 10_000) -> None:
        self.machine = machine = Cluster("a", "b")
        self.home, self.target = (machine.state.node_names[name] for name in "ab")
        mounts = (MountSpec(MountType.VOLUME, "/data", "db"),)
        database = group(driver=DriverName.DOCKER, image="db:1", mounts=mounts)
        volumes = {"db": VolumeOptions(max_loss_ms=6 * interval_ms)}
        machine.running(job("db", {"g": database}, volumes=volumes), "a")
        assignment = AssignStandby(id=ID, source=self.home, target=self.target, names=("db",))
        assert machine.do(assignment) == Done()
        self.source, self.disk = FakeVolumeDisk({"db": FIRST}), FakeVolumeDisk()
        self.transfer = CountingTransfer(self.standby, self.source, self.disk, fill_s=1.0)
        self.delayed: list[c.Body] | None = None  # if set, proposals end up here
        self.pulled: list[int] = []
        self.pull_error = ""
        self.loop = StandbyLoop(
            node_context(self.target, machine, self._propose),
            disk=lambda: self.disk,
            transfer=lambda _: self.transfer,
            pull_image=self._pull,
        )
        self._task = asyncio.create_task(self.loop.run())

    @property
    def standby(self) -> Standby:
        (standby,) = self.machine.state.storage.standbys
        return standby

    @property
    def good(self) -> Files:
        assert self.standby.copy is not None
        return self.disk.volumes[f"db.cube-{self.standby.copy.copy_id}"]

    async def _propose(self, body: c.Body, *, actor: str = "") -> Proposed:
        if self.delayed is not None:
            self.delayed.append(body)
            raise OutcomeUnknown("no leader")
        return await FakeCluster(self.machine, "b", "b").propose(body, actor=actor)

    async def _pull(self, state: ClusterState, task: Task) -> None:
        self.pulled.append(task.version)
        if self.pull_error:
            raise DriverFailed(self.pull_error, "cannot pull", transient=False)


@virtual
async def test_rounds_begin_after_an_empty_record_and_are_applied_once_committed() -> None:
    rounds = Rounds()
    await asyncio.sleep(0.5)
    assert (rounds.standby.round, rounds.standby.copy) == (1, None)
    await asyncio.sleep(5)
    rounds.source.volumes["db"] = SECOND
    await asyncio.sleep(5)
    assert rounds.good == FIRST
    await asyncio.sleep(1)
    assert (rounds.standby.round, rounds.good) == (3, SECOND)
    assert rounds.pulled == [1]


@virtual
async def test_no_round_begins_while_a_delayed_record_could_commit_an_earlier_one() -> None:
    rounds = Rounds()
    await asyncio.sleep(10.5)
    rounds.delayed = delayed = list[c.Body]()
    await asyncio.sleep(60)
    assert rounds.transfer.fills == 2
    assert isinstance(delayed[0], RecordStandbyRound)
    assert rounds.machine.do(delayed[0]) == Done()
    rounds.delayed = None
    for _ in range(60):
        await asyncio.sleep(0.5)
        assert rounds.good == FIRST
    assert rounds.transfer.fills > 2


@pytest.mark.parametrize(
    ("failure", "freeze_ms", "fills"),
    [
        (None, 1, 60),
        (None, 12_000, 3),  # after three, that freeze is usual, and takes ten minutes to repay
        (VolumeFailed(FailureCode.TRANSFER), 1, 14),  # after 2, 4, 8, 16 and 32 s, then every 60 s
        (VolumeFailed(FailureCode.FREEZE_TOO_LONG, "30000"), 1, 2),
        (VolumeFailed(FailureCode.FREEZE_TOO_LONG, "20000"), 1, 14),  # pause_max has been raised
    ],
)
@virtual
async def test_rounds_in_ten_minutes_depend_on_freezes_and_failures(
    failure: VolumeFailed | None, freeze_ms: int, fills: int
) -> None:
    rounds = Rounds()
    rounds.transfer.failure, rounds.transfer.freeze_ms = failure, freeze_ms
    await asyncio.sleep(599)
    assert rounds.transfer.fills == fills
    assert rounds.standby.failure == (failure and failure.failure)


@pytest.mark.parametrize("event", ["end", "down", "removal"])
@virtual
async def test_rounds_stop_and_release_their_tools(event: str) -> None:
    rounds = Rounds()
    await asyncio.sleep(10.5)
    if event == "down":
        rounds.machine.down("a", NodeStatus.DOWN)
    else:
        removal = c.DeleteJob("db")
        bodies: dict[str, c.Body] = {"end": EndStandby(ID), "removal": removal}
        assert not isinstance(rounds.machine.do(bodies[event]), Rejected)
    await asyncio.sleep(60)
    assert (rounds.transfer.fills, rounds.transfer.is_open) == (2, False)
    if event != "removal":
        assert rounds.disk.volumes[f"db.cube-{ID}-a"] == FIRST
        assert not await rounds.loop.refresh(ID)


@pytest.mark.promise("P2")
@virtual
async def test_round_that_crashes_fails_without_ending_the_loop() -> None:
    rounds = Rounds()
    with patch.object(rounds.transfer, "open", side_effect=ValueError):
        await asyncio.sleep(5)
    assert rounds.standby.failure is not None
    assert rounds.loop.is_running(ID)


@virtual
async def test_empty_volume_does_not_replace_the_good_copy() -> None:
    rounds = Rounds()
    state = rounds.machine.state
    task = state.tasks_of_node(rounds.home)[0]
    assert launch_copies(state, task) == {}
    assert all(may_freeze(state, task) for task in state.tasks.values())
    await asyncio.sleep(5)
    rounds.source.volumes["db"] = {}
    await asyncio.sleep(60)
    assert rounds.good == FIRST
    assert rounds.standby.failure == VolumeFailed(FailureCode.NO_DATA, "db").failure
    copies = launch_copies(rounds.machine.state, task)
    assert copies == {"db": LaunchCopy("db", expected=Contents.EMPTY)}


@virtual
async def test_deleted_good_copy_is_replaced_before_the_interval_is_over() -> None:
    rounds = Rounds(interval_ms=3_600_000)
    await asyncio.sleep(5)
    rounds.disk.volumes.clear()
    await asyncio.sleep(60)
    assert rounds.good == FIRST


@virtual
async def test_copy_that_is_pruned_before_its_first_round_is_not_blamed_on_the_source() -> None:
    rounds = Rounds()

    async def prune_and_mount(*_: object) -> None:
        rounds.disk.volumes.clear()
        raise VolumeFailed(FailureCode.NO_DATA, "db")

    with patch.object(FakeStandbyTransfer, "open", prune_and_mount):
        await asyncio.sleep(1)
    assert rounds.standby.failure.code is FailureCode.ENGINE
    await asyncio.sleep(60)
    assert rounds.good == FIRST


@virtual
async def test_deleted_copy_is_forgotten_while_rounds_fail() -> None:
    rounds = Rounds()
    await asyncio.sleep(5)
    rounds.source.volumes["db"] = {}
    await asyncio.sleep(60)
    assert rounds.standby.failure is not None
    rounds.transfer.is_cut_off = True
    rounds.disk.volumes.clear()
    await asyncio.sleep(60)
    assert rounds.standby.copy is None


@virtual
async def test_copy_is_not_overwritten_while_it_is_read() -> None:
    rounds = Rounds(interval_ms=3_600_000)
    await asyncio.sleep(0.5)
    rounds.source.volumes["db"] = SECOND
    assert await rounds.loop.refresh(ID)
    async with rounds.loop.reading(ID) as copy:
        assert copy is not None
        rounds.source.volumes["db"] = FIRST
        await asyncio.sleep(3 * 3600)
        assert rounds.disk.volumes[f"db.cube-{copy.copy_id}"] == SECOND
        assert rounds.standby.copy is not None and rounds.standby.copy.round > copy.round
    assert await rounds.loop.refresh(ID)
    assert rounds.good == FIRST


@virtual
async def test_failover_stops_a_backup_and_applies_the_rounds_that_waited_for_it() -> None:
    rounds = Rounds()
    await asyncio.sleep(5)
    with pytest.raises(VolumeFailed, match="cancelled"):  # noqa: PT012
        async with rounds.loop.reading(ID):
            rounds.source.volumes["db"] = SECOND
            await asyncio.sleep(30)
            rounds.machine.down("a", NodeStatus.DOWN)
            await asyncio.sleep(30)
    assert rounds.good == FIRST
    await rounds.loop.settle(rounds.standby)
    assert rounds.good == SECOND


@pytest.mark.parametrize(
    ("has_changes", "freeze_ms", "interval_ms", "fills"),
    [(True, 0, 10_000, 20), (False, 0, 10_000, 6), (True, 1, 10_000, 6), (True, 0, 600_000, 1)],
)
@virtual
async def test_changes_bring_rounds_forward_unless_they_freeze(
    has_changes: bool, freeze_ms: int, interval_ms: int, fills: int
) -> None:
    rounds = Rounds(interval_ms)
    rounds.transfer.freeze_ms = freeze_ms
    rounds.transfer.status = SourceStatus(has_changes, room_bytes=1 << 40)
    await asyncio.sleep(59)
    assert (rounds.transfer.fills, rounds.standby.failure) == (fills, None)


@virtual
async def test_long_work_gives_up_its_turn_but_counts_towards_the_total() -> None:
    turns, began = Turns(recent_max=1, total_max=2, owner_max=4, turn_s=5), list[int]()
    time = asyncio.get_running_loop().time
    start = time()

    async def work(seconds: float) -> None:
        async with turns.take("shop"):
            began.append(round(time() - start))
            await asyncio.sleep(seconds)

    await asyncio.gather(work(100), work(1), work(200), work(1))
    assert began == [0, 5, 6, 100]


@pytest.mark.parametrize(("code", "reported"), [("image_missing", "db:1"), ("engine_down", "")])
@virtual
async def test_image_that_cannot_be_had_is_reported_until_it_arrives(
    code: str, reported: str
) -> None:
    rounds = Rounds(interval_ms=3_600_000)
    rounds.pull_error = code
    await asyncio.sleep(10)
    assert rounds.standby.missing_image == reported
    warnings = "".join(standby_warnings(rounds.machine.state, rounds.machine.now_ms))
    assert ("b cannot get the image db:1" in warnings) == bool(reported)
    rounds.pull_error = ""
    await asyncio.sleep(70)
    assert (rounds.standby.missing_image, rounds.transfer.fills) == ("", 1)


@virtual
async def test_different_image_is_reported_even_while_no_task_runs() -> None:
    rounds = Rounds()
    rounds.pull_error = "image_differs"
    await asyncio.sleep(10)
    warnings = "".join(standby_warnings(rounds.machine.state, rounds.machine.now_ms))
    assert "the image db:1 on b differs from the one on a; run docker rmi db:1 on b" in warnings
    rounds.machine.report(rounds.machine.live("db")[0], "failed", exit_code=1)
    await asyncio.sleep(70)
    assert rounds.standby.image_differs


@pytest.mark.parametrize("was_different", [False, True])
@virtual
async def test_silent_home_neither_shows_nor_disproves_a_different_image(
    was_different: bool,
) -> None:
    rounds = Rounds()
    rounds.pull_error = "image_differs" if was_different else ""
    await asyncio.sleep(10)
    copy = AsyncMock(side_effect=DriverFailed("image_not_copied", "404", transient=True))
    with pytest.raises(DriverFailed) if was_different else contextlib.nullcontext():
        await fetch_image(AsyncMock(), copy, rounds.machine.state, rounds.machine.live("db")[0])


@pytest.mark.parametrize(("digest", "copies"), [("sha256:a", 0), ("", 1)])
@virtual
async def test_image_is_copied_by_its_tag_only_if_it_has_no_digest(
    digest: str, copies: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine, copy = Rounds().machine, AsyncMock()
    monkeypatch.setattr(ClusterState, "digest_for", lambda *_: digest)
    await fetch_image(AsyncMock(), copy, machine.state, machine.live("db")[0])
    assert copy.await_count == copies


@virtual
async def test_image_is_fetched_only_once_its_task_has_started() -> None:
    rounds = Rounds()
    rounds.machine.do(c.RestartJob("db"))
    rounds.machine.advance_tasks()  # the node confirms that it has the image
    rounds.machine.plan()
    rounds.machine.advance_tasks()
    rounds.machine.plan()
    await asyncio.sleep(10)
    assert (len(rounds.machine.live("db")), rounds.pulled) == (1, [])
    rounds.machine.advance_tasks()
    await asyncio.sleep(10)
    assert rounds.pulled == [2]


@virtual
async def test_images_of_a_standbys_tasks_are_kept_from_garbage_collection() -> None:
    rounds = Rounds()
    assert wanted_images(rounds.machine.state, rounds.target) == {"docker.io/library/db:1"}
