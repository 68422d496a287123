"""Tests that a project's files tie a task to its node only once the task has changed them."""

import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cube.data.explain.missing_data import missing_data_warnings
from cube.data.specs.project_files import MANIFEST, digest_of
from cube.drivers.docker.storage.edits import EditFinder
from cube.manager.forecast import forecast, forecast_job
from cube.model import commands as c
from cube.model.checkouts import Checkout
from cube.model.commands.storage import StoreVersion
from cube.model.diagnostics.forecast import Surroundings
from cube.model.ids import JobId, TaskId
from cube.model.job import Constraint, DriverName, GroupSpec, MountSpec, MountType, Placement
from cube.model.lifecycle import Desired, NodeStatus
from cube.model.storage.operations import MOVED_COPY_KEEP_MS, Contents
from cube.model.storage.stored_values import StoredKind
from cube.model.task import Task
from cube.ports.cluster import Proposed
from cube.ports.volumes import AnonymousVolume, FoundVolume
from cube.volumes.core.leftovers import leftovers
from cube.worker.volume_watch import VolumeWatch
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job
from tests.support.virtual_time import VirtualClock, run_virtual

VOTERS = Surroundings(voters=frozenset("xyz"))
DATA = MountSpec(MountType.VOLUME, "/data", "data")


def site(*more: MountSpec, shared: bool = False, **changes: Any) -> GroupSpec:
    mounts = (
        MountSpec(MountType.VOLUME, "/www", "shop.www", shared=shared),
        MountSpec(MountType.CONFIG, "/www/index.html", "index", copy_to="/www"),
    )
    return group(driver=DriverName.DOCKER, image="web:1", mounts=(*mounts, *more), **changes)


class Shop(Cluster):
    """A cluster that acts as the driver of its nodes. `is_edited` says what they find in the files."""

    def __init__(self, **groups: GroupSpec) -> None:
        super().__init__("a", "b", "c")
        self.is_edited = False
        self.do(StoreVersion(StoredKind.CONFIG, "index", b"hello", 5))
        self.submit(job("shop", groups or {"g": site()}))
        self.roll()
        self.first = self.tasks()
        self.home = self.state.name_of_node(self.first[0].node_id)
        self.look()

    def tasks(self) -> list[Task]:
        return [task for task in self.state.tasks.values() if task.live]

    def hosts(self) -> list[str]:
        return [self.state.name_of_node(task.node_id) for task in self.tasks()]

    def look(self) -> None:
        drivers: Any = {"docker": self}
        watch = VolumeWatch(self.node(self.home), self, drivers, self.propose, VirtualClock())
        run_virtual(watch.look())

    def lose_home(self) -> None:
        self.down(self.home)
        self.roll()

    def bring_back(self) -> None:
        self.down(self.home, NodeStatus.READY)
        self.look()
        assert self.state.storage.set_aside[0].is_unexamined  # the old task may still write
        for task in self.first:
            self.report(task, "completed", exit_code=143, released=True)
        self.look()

    def deleted_later(self) -> list[str]:
        found = leftovers(self.state, self.first[0].node_id, self.now_ms + MOVED_COPY_KEEP_MS)
        return [one.engine_name for one in found]

    async def anonymous_volumes(self, _: Collection[TaskId]) -> dict[TaskId, list[AnonymousVolume]]:
        return {}

    async def volume_paths(self, task_ids: Collection[TaskId]) -> dict[TaskId, set[str]]:
        return {}

    async def volume_contents(self, names: Collection[str]) -> dict[str, FoundVolume]:
        return dict.fromkeys(names, FoundVolume(Contents.FILLED))

    async def unchanged_volumes(self, names: Collection[str]) -> set[str]:
        return set() if self.is_edited else set(names)

    async def propose(self, body: c.Body, *, actor: str = "") -> Proposed:
        return Proposed(outcome=self.do(body), index=0)


def test_task_with_unchanged_files_starts_elsewhere_and_its_old_copy_expires() -> None:
    shop = Shop()
    shop.lose_home()
    assert len(shop.hosts()) == 1 and shop.home not in shop.hosts()
    assert shop.deleted_later() == []
    shop.bring_back()
    assert shop.deleted_later() == ["shop.www"] and missing_data_warnings(shop.state) == []


def test_task_starts_elsewhere_if_its_node_is_removed_at_once() -> None:
    shop = Shop()
    shop.down(shop.home)
    shop.do(c.RemoveNode(shop.node(shop.home)))
    shop.roll()
    assert len(shop.hosts()) == 1


def test_task_starts_elsewhere_if_a_drain_could_not_move_its_files() -> None:
    shop = Shop()
    shop.do(c.SetDrain(shop.node(shop.home), 0))
    shop.fail(shop.first[0])
    shop.roll()
    assert len(shop.hosts()) == 1 and shop.home not in shop.hosts()


def test_task_that_has_changed_a_file_waits_for_its_node() -> None:
    shop = Shop()
    shop.is_edited = True
    shop.look()
    shop.lose_home()
    assert shop.hosts() == []


def test_task_waits_for_its_node_if_the_job_no_longer_has_the_files() -> None:
    shop = Shop()
    shop.down(shop.home)
    shop.submit(job("shop", {"g": msgspec.structs.replace(site(), mounts=site().mounts[:1])}))
    shop.roll(60_000)  # before the rollback brings the files back
    assert shop.hosts() == []


def test_task_waits_for_its_node_if_a_deploy_has_promised_to_keep_a_file_there() -> None:
    shop = Shop()
    shop.do(c.StopJob("shop"))
    shop.roll()
    shop.lose_home()
    checkout = Checkout(kept={"shop.www": ("secret.key",)})
    shop.do(c.SubmitJob(job("shop", {"g": site(user="2")}), JobId("unused"), checkout=checkout))
    shop.roll(60_000)
    assert shop.hosts() == []


def test_write_that_was_never_reported_is_kept_and_pointed_out() -> None:
    shop = Shop()
    shop.lose_home()
    shop.is_edited = True
    shop.bring_back()
    assert shop.deleted_later() == []
    (warning,) = missing_data_warnings(shop.state)
    assert "and the data it wrote to shop.www" in warning.summary


def test_services_that_share_unchanged_files_move_together() -> None:
    shop = Shop(one=site(shared=True), two=site(shared=True))
    shop.lose_home()
    first, second = shop.hosts()
    assert first == second != shop.home
    assert {shop.state.tasks[task.id].desired for task in shop.first} == {Desired.STOP}


@pytest.mark.parametrize("is_read_only", [False, True])
def test_files_stay_with_the_data_of_a_service_that_shares_them(is_read_only: bool) -> None:
    volume, copy = site(shared=True).mounts
    mounts = (msgspec.structs.replace(volume, read_only=is_read_only), copy)
    shop = Shop(one=msgspec.structs.replace(site(), mounts=mounts), two=site(DATA, shared=True))
    host = forecast(shop.state, shop.now_ms, VOTERS, shop.node(shop.home)).hosts[0]
    assert [one.reason for one in host.jobs[0].groups] == [
        f"it shares volume shop.www with two, and volume data is only on {shop.home}",
        f"volume data is only on {shop.home}",
    ]
    shop.lose_home()
    assert shop.hosts() == []


def test_task_that_fits_nowhere_else_keeps_its_copy() -> None:
    shop = Shop(g=site(placement=Placement(constraints=(Constraint("node.name", value="b"),))))
    before = shop.state.volumes
    shop.lose_home()
    assert (shop.state.volumes, shop.state.storage.set_aside) == (before, ())


def test_forecast_expects_a_new_job_with_project_files_to_come_back() -> None:
    cluster = Cluster("a", "b", "c")
    cluster.do(StoreVersion(StoredKind.CONFIG, "index", b"hello", 5))
    submit = c.SubmitJob(job("shop", {"g": site()}), JobId("new"))
    (host,) = forecast_job(cluster.state, cluster.now_ms, VOTERS, "shop", submit).hosts
    assert host.jobs[0].outcome == "comes_back"


def replace_by_pipe(file: Path) -> None:
    file.unlink()
    os.mkfifo(file)


def replace_by_link(file: Path) -> None:
    file.rename(elsewhere := file.parents[2] / "elsewhere")
    file.symlink_to(elsewhere)


@pytest.mark.parametrize(
    ("act", "is_unchanged"),
    [
        (lambda file: file.touch(), True),
        (lambda file: file.chmod(0o600), True),
        (lambda file: file.write_text("hello"), True),
        (lambda file: (file.parent / "mount-point").mkdir(), True),
        (lambda file: file.write_text("hello again"), False),
        (lambda file: file.unlink(), False),
        (lambda file: (file.parent / ".installed").touch(), False),
        (replace_by_pipe, False),
        (lambda file: (file.parents[1] / MANIFEST).unlink(), False),
        (replace_by_link, False),
    ],
)
def test_only_other_contents_count_as_a_change(
    tmp_path: Path, act: Callable[[Path], object], is_unchanged: bool
) -> None:
    top, finder = tmp_path / "volume", EditFinder()
    (top / "site").mkdir(parents=True)
    (top / "site/index.html").write_text("hello")
    (top / MANIFEST).write_bytes(msgspec.json.encode({"site/index.html": digest_of(b"hello")}))
    assert finder.is_unchanged(str(top))
    act(top / "site/index.html")
    assert finder.is_unchanged(str(top)) == is_unchanged
