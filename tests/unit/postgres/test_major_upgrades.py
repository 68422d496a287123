"""Tests for the state machine's part in major upgrades, and for reading what containers print."""

from typing import Any

import pytest
from msgspec.structs import replace

from cube.data.deploys.major_upgrades import upgrade_tasks
from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.deployment import DeploymentAction
from cube.model.ids import JobId
from cube.model.job import VERSIONS_MAX, JobSpec, MountSpec, MountType, VolumeOptions
from cube.model.lifecycle import TaskState
from cube.model.outcome import JobAccepted, Outcome, Rejected
from cube.model.storage.requests import StartUndo
from cube.model.storage.volumes import written_by
from cube.postgres.core.upgrades import changed_options, data_for, image_of
from cube.volumes.core.leftovers import leftovers
from tests.support.builders import group
from tests.support.failovers import StandbyCluster, database
from tests.support.volume_operations import advance, data_on, start

HOME = "/var/lib/postgresql"


def server(image: str, target: str = f"{HOME}/data", name: str = "data", **more: Any) -> JobSpec:
    mounts = MountSpec(MountType.VOLUME, target, name), MountSpec(MountType.VOLUME, "/logs", "logs")
    return database(name, options=VolumeOptions(), image=image, mounts=mounts, **more)


def pair(image: str, other_image: str, other_volume: str) -> JobSpec:
    """Return a job with a second group, which has a database of its own or shares the first."""
    spec = server(image)
    other = server(other_image, name=other_volume).groups["g"]
    return replace(spec, groups={**spec.groups, "h": other})


class Upgrading(StandbyCluster):
    def __init__(self, spec: JobSpec | None = None) -> None:
        super().__init__(spec or server("postgres:15"), target="")

    @property
    def db(self) -> Job:
        return self.state.jobs[self.state.job_names["db"]]

    @property
    def image(self) -> str:
        return self.db.spec.groups["g"].image

    def deploy(self, spec: JobSpec, new_major: c.NewMajor = c.NewMajor.UPGRADE) -> Outcome:
        return self.do(c.SubmitJob(spec, JobId("unused"), new_major=new_major))

    def upgrade(
        self, *steps: str, spec: JobSpec | None = None, new_major: c.NewMajor = c.NewMajor.UPGRADE
    ) -> str:
        accepted = self.deploy(spec or server("postgres:18", HOME), new_major)
        assert isinstance(accepted, JobAccepted)
        for step in steps:
            advance(self, step, accepted.operation_id)
        return accepted.operation_id

    def undo(self, id_: str, index: int = -1) -> None:
        request = StartUndo(
            id=id_,
            names=("data",),
            source=self.node("a"),
            target=self.node("a"),
            set_aside=self.state.storage.set_aside[index].engine_name,
        )
        self.do(request)
        advance(self, "done", id_)
        self.roll()


@pytest.mark.parametrize(
    ("old", "new", "is_checked"),
    [
        (server("postgres:15"), server("postgres:17"), True),
        (server("postgres:17"), server("postgres:15"), True),
        (server("postgres:15"), server("postgres:latest"), True),
        (server("own:1", "/d", env={"PGDATA": "/d/pg"}), server("own:2", "/d"), True),
        (server("postgres:15.4"), server("postgres:15.10-alpine"), False),
        (server("own:1"), server("own:1", env={"A": "b"}), False),
        (server("postgres:15"), server("postgres:18", HOME, "other"), False),
        (server("postgres:15", "/dumps"), server("postgres:18", "/dumps"), False),
        (server("postgres:15"), server("pgautoupgrade/pgautoupgrade:18-alpine"), False),
    ],
)
def test_version_waits_only_if_its_database_may_get_another_major(
    old: JobSpec, new: JobSpec, is_checked: bool
) -> None:
    cluster = Upgrading(old)
    cluster.deploy(new)
    assert cluster.db.spec == (old if is_checked else new)
    assert bool(cluster.state.storage.active()) == is_checked


def test_check_that_needs_no_upgrade_deploys_as_usual_and_leaves_nothing_behind() -> None:
    cluster = Upgrading()
    id_ = cluster.upgrade("done")
    assert (cluster.image, data_on(cluster, "a").copy_id) == ("postgres:18", "")
    assert cluster.db.deployments[-1].may_go_back
    assert not any(task.live and task.is_upgrade for task in cluster.state.tasks.values())
    assert [one.operation_id for one in leftovers(cluster.state, cluster.node("a"), 0)] == [id_]


def test_database_is_not_stopped_without_consent() -> None:
    cluster = Upgrading()
    cluster.upgrade("holding", new_major=c.NewMajor.REFUSE)
    assert not cluster.state.storage.active()


def test_tasks_of_an_upgrade_can_write_only_to_the_new_copy() -> None:
    cluster = Upgrading()
    id_ = cluster.upgrade("holding")
    groups = [cluster.state.group_of(one) for one in cluster.state.tasks.values() if one.is_upgrade]
    assert {one.image: written_by(one) for one in groups if one} == {
        "postgres:15": (f"data.cube-{id_}",),
        "postgres:18": (f"data.cube-{id_}",),
    }


def test_upgrade_pins_the_digests_that_its_tasks_report() -> None:
    """A worker starts no task until the state has the digest of an image from a registry."""
    digests = {"postgres:15": f"sha256:{15:064}", "postgres:18": f"sha256:{18:064}"}
    cluster = Upgrading()
    id_ = cluster.upgrade("holding")
    for task_id, image in zip(upgrade_tasks(id_), ("postgres:18", "postgres:15"), strict=True):
        report = c.TaskReport(task_id, 1, TaskState.PREPARING, image_digest=digests[image])
        cluster.do(c.ReportTasks(cluster.node("a"), (report,)))
        assert cluster.state.digest_for(cluster.state.tasks[task_id]) == digests[image]


def test_failed_deployment_is_not_rolled_back_onto_upgraded_data() -> None:
    cluster = Upgrading()
    id_ = cluster.upgrade("holding", "done")
    cluster.do(c.SteerDeployment("db", cluster.db.version, DeploymentAction.FAIL))
    assert (cluster.image, data_on(cluster, "a").copy_id) == ("postgres:18", id_)


def test_undo_switches_the_image_both_ways_even_after_many_deploys() -> None:
    cluster = Upgrading()
    id_ = cluster.upgrade("holding", "done")
    for number in range(VERSIONS_MAX + 1):
        cluster.deploy(server(f"postgres:18.{number}", HOME))
        cluster.roll()
    cluster.undo("undone")
    assert (cluster.image, data_on(cluster, "a").copy_id) == ("postgres:15", "")
    cluster.undo("redone")
    assert (cluster.image, data_on(cluster, "a").copy_id) == (f"postgres:18.{VERSIONS_MAX}", id_)


@pytest.mark.parametrize("command", [c.StopJob("db"), c.DeleteJob("db")])
def test_upgrade_does_not_revive_its_job(command: c.Body) -> None:
    cluster = Upgrading()
    id_ = cluster.upgrade("holding")
    cluster.do(command)
    advance(cluster, "done", id_)
    assert (cluster.result, data_on(cluster, "a").copy_id) == ("cancelled", "")


@pytest.mark.parametrize("image", ["postgres:15", "postgres:15.9"])
def test_later_deploy_cancels_a_check_but_not_an_upgrade(image: str) -> None:
    cluster = Upgrading()
    cluster.upgrade()
    cluster.deploy(server(image))
    assert (cluster.result, cluster.image) == ("cancelled", image)
    cluster.upgrade("holding")
    assert isinstance(cluster.deploy(server(image)), Rejected)


def test_move_may_start_during_a_check_and_then_rules_out_the_upgrade() -> None:
    cluster = Upgrading()
    id_ = cluster.upgrade()
    assert not isinstance(start(cluster, "move", "a", "b", ("data", "logs")), Rejected)
    advance(cluster, "holding", id_)
    assert cluster.result == "refused"


@pytest.mark.parametrize(
    ("old", "new", "volume", "result"),
    [
        (("postgres:15", "postgres:15"), ("postgres:17", "postgres:17"), "other", "refused"),
        (("own:1", "own:1"), ("own:2", "own:2"), "other", "refused"),
        (("postgres:15", "postgres:15"), ("postgres:17", "postgres:15"), "other", "holding"),
        (("postgres:15", "postgres:15"), ("postgres:15", "postgres:17"), "data", "refused"),
    ],
)
def test_upgrade_leaves_no_server_with_data_that_it_cannot_read(
    old: tuple[str, str], new: tuple[str, str], volume: str, result: str
) -> None:
    cluster = Upgrading(pair(*old, volume))
    cluster.upgrade("holding", spec=pair(*new, volume))
    assert cluster.result == result


def test_undo_is_refused_if_another_database_was_upgraded_later() -> None:
    cluster = Upgrading(pair("postgres:15", "postgres:15", "other"))
    for other in "postgres:15", "postgres:17":
        cluster.upgrade("holding", "done", spec=pair("postgres:17", other, "other"))
        cluster.roll()
    cluster.undo("undone", index=0)
    assert (cluster.result, cluster.image) == ("refused", "postgres:17")


def test_undo_does_not_wait_for_the_backup_that_follows_an_upgrade() -> None:
    cluster = Upgrading()
    cluster.upgrade("holding", "done")
    assert not isinstance(start(cluster, "backup", "a", "a", ("data", "logs")), Rejected)
    cluster.undo("undone")
    assert cluster.image == "postgres:15"


def test_undo_leaves_a_stopped_job_stopped() -> None:
    cluster = Upgrading()
    cluster.upgrade("holding", "done")
    cluster.do(c.StopJob("db"))
    cluster.undo("undone")
    assert (cluster.image, cluster.db.stopped) == ("postgres:15", True)


def test_check_of_data_that_has_been_replaced_does_not_count() -> None:
    cluster = Upgrading()
    cluster.upgrade("holding", "done")
    id_ = cluster.upgrade(spec=server("own:18", HOME))
    cluster.undo("undone")
    advance(cluster, "done", id_)
    assert cluster.image == "postgres:15"


def test_renamed_group_does_not_escape_the_check() -> None:
    spec = server("postgres:17")
    assert isinstance(Upgrading().deploy(replace(spec, groups={"h": spec.groups["g"]})), Rejected)


def test_dead_node_blocks_only_a_deploy_whose_tag_names_another_major() -> None:
    cluster = Upgrading()
    cluster.down("a")
    assert isinstance(cluster.deploy(server("postgres:18")), Rejected)
    cluster.deploy(server("own:2"))
    assert cluster.image == "own:2"


@pytest.mark.parametrize(
    ("directory", "mounts", "path", "advised"),
    [
        (f"{HOME}/18/docker", [HOME], "18/docker", HOME),
        (f"{HOME}/18/docker", [f"{HOME}/data", HOME], None, HOME),
        (f"{HOME}/data/", [f"{HOME}/data"], "", f"{HOME}/data"),
        (f"{HOME}/data", [HOME, f"{HOME}/data"], None, f"{HOME}/data"),
        ("/data/../etc", ["/data"], None, "/etc"),
    ],
)
def test_data_directory_must_be_in_the_first_mount(
    directory: str, mounts: list[str], path: str | None, advised: str
) -> None:
    lines = (
        "postgres (PostgreSQL) 18.1 (Debian 18.1-1.pgdg13+2)",
        "999:999",
        directory,
        "/",
        *mounts,
    )
    image = image_of("\n".join(lines), mounts[0])
    assert image is not None
    assert (image.major, image.path, image.mount_point) == (18, path, advised)


@pytest.mark.parametrize(
    ("listing", "major"),
    [
        ("", None),
        ("9.6 100 .", 9),
        ("17 100 ./17/docker\n16 100 ./16/docker", 17),
        ("19 100 ./trial\n18 100 ./18/docker", 18),
    ],
)
def test_image_is_compared_with_its_own_directory_or_the_newest(
    listing: str, major: int | None
) -> None:
    image = image_of(f"postgres (PostgreSQL) 18beta1\n70:70\n{HOME}/18/docker\n/", HOME)
    assert image is not None
    data = data_for(image, listing)
    assert (data and data.major) == major


@pytest.mark.parametrize(
    ("command", "options"),
    [
        (("-c", "old=1"), []),
        ((), [""]),
        (("postgres", "-c", "a=b c"), ["-c 'a=b c'"]),
        (("sh", "-c", "exec postgres"), []),
    ],
)
def test_new_server_gets_the_options_of_a_changed_command(
    command: tuple[str, ...], options: list[str]
) -> None:
    assert changed_options(group(command=("-c", "old=1")), group(command=command)) == options
