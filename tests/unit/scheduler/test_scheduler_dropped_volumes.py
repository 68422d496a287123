"""Tests that scratch space, and volumes that nothing declares, do not tie a slot to its node."""

from typing import Any

import pytest
from msgspec.structs import replace

from cube.data.volumes.claims import claims_of
from cube.data.volumes.task_volumes import mounted_by
from cube.model import commands as c
from cube.model.deployment import DeploymentAction
from cube.model.job import DockerOptions, JobSpec
from cube.model.storage.volumes import retired_id
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster
from tests.support.scheduler.anonymous_volumes import (
    NAME,
    deployed,
    most_at_once,
    mount,
    mounted,
    shop,
    started,
    task_of,
    with_data,
    write,
)
from tests.support.scheduler.dropped_volumes import report_mounts
from tests.support.volume_operations import complete

IN_FILE = DockerOptions(volumes=("/data",))


def update(cluster: Cluster, spec: JobSpec, *targets: str) -> None:
    """Begin an update, until its task runs with volumes at `targets`."""
    cluster.submit(spec)
    for _ in range(10):
        cluster.advance_tasks()
        if (task := cluster.live("shop").get(0)) and task.serving and task.version > 1:
            return report_mounts(cluster, *targets)
        cluster.plan()
    raise AssertionError("the new task has not started")


def dropped(
    before: JobSpec | None = None, after: JobSpec | None = None
) -> tuple[Cluster, Task, dict[str, str]]:
    cluster, first, data = with_data(before)
    update(cluster, after or shop(2))
    cluster.roll()
    return cluster, first, data


def retired(cluster: Cluster) -> list[str]:
    return [record.name for record in cluster.state.volumes.get(retired_id("shop"), {}).values()]


def survives_its_host(cluster: Cluster) -> bool:
    cluster.down(cluster.where("shop")[0])
    cluster.roll()
    return bool(cluster.live("shop"))


def move_away(cluster: Cluster) -> None:
    home = cluster.where("shop")[0]
    cluster.do(c.SetDrain(cluster.node(home), 60_000))
    cluster.roll()
    cluster.do(c.SetDrain(cluster.node(home), None))
    cluster.do(c.SetEligibility(cluster.node(home), True))
    assert cluster.where("shop")[0] != home


FROM_IMAGE, FROM_FILE = (shop(1), shop(2)), (shop(docker=IN_FILE), shop())


@pytest.mark.parametrize("specs", [FROM_IMAGE, FROM_FILE], ids=["image", "file"])
def test_dropped_volume_is_kept_but_no_longer_ties_the_slot(specs: tuple[JobSpec, JobSpec]) -> None:
    cluster, first, data = dropped(*specs)
    assert retired(cluster) == [NAME]
    assert cluster.state.storage.is_adopted(data["/data"], first.node_id)
    assert claims_of(cluster.state, first.node_id, data["/data"]) == ()
    cluster.submit(shop(3))
    assert most_at_once(cluster) == 2
    assert survives_its_host(cluster)


def test_volume_that_the_new_image_still_declares_stays() -> None:
    cluster, _, data = with_data(shop(docker=IN_FILE))
    update(cluster, shop(2), "/data")
    cluster.roll()
    assert (mounted(cluster), survives_its_host(cluster)) == (data, False)


def test_failed_update_without_the_volume_goes_back_to_it() -> None:
    cluster, first, data = with_data()
    update(cluster, shop(2))
    cluster.do(c.SteerDeployment("shop", 2, DeploymentAction.FAIL))
    cluster.roll()
    assert (task_of(cluster).node_id, mounted(cluster)) == (first.node_id, data)
    assert (task_of(cluster).version, retired(cluster)) == (3, [])


@pytest.mark.parametrize(
    ("specs", "step"),
    [
        (FROM_IMAGE, c.RollBackJob("shop")),
        (FROM_FILE, c.RollBackJob("shop")),
        (FROM_IMAGE, shop(1)),
        (FROM_IMAGE, shop(3, docker=IN_FILE)),
    ],
)
def test_slot_returns_to_its_dropped_volume_when_it_is_wanted_again(
    specs: tuple[JobSpec, JobSpec], step: JobSpec | c.Body
) -> None:
    cluster, first, data = dropped(*specs)
    move_away(cluster)
    _ = cluster.submit(step) if isinstance(step, JobSpec) else cluster.do(step)
    cluster.roll()
    assert (task_of(cluster).node_id, mounted(cluster)) == (first.node_id, data)
    assert retired(cluster) == []


def test_new_image_that_declares_the_path_gets_the_volume_on_its_node() -> None:
    cluster = deployed(Cluster("a"), shop())
    data = write(cluster, task_of(cluster))
    update(cluster, shop(2))
    cluster.roll()
    deployed(cluster, shop(3))
    assert (mounted(cluster), retired(cluster)) == (data, [NAME])
    report_mounts(cluster, "/data")
    assert (mounted_by(cluster.state, task_of(cluster)), retired(cluster)) == ((NAME,), [])


def test_rollback_starts_without_a_dropped_volume_whose_node_is_down() -> None:
    cluster, _, _ = dropped()
    assert survives_its_host(cluster)
    cluster.do(c.RollBackJob("shop"))
    cluster.roll()
    assert (task_of(cluster).version, mounted(cluster), retired(cluster)) == (3, {}, [NAME])
    assert write(cluster, task_of(cluster)) == mounted(cluster)


def test_rollback_does_not_split_a_slot_whose_named_volume_has_moved_since() -> None:
    named = mount("db", "/db")
    cluster, _, _ = dropped(shop(1, mounts=named), shop(2, mounts=named))
    home = cluster.where("shop")[0]
    complete(cluster, "move", home, "b" if home == "a" else "a", ("db",))
    cluster.roll()
    cluster.do(c.RollBackJob("shop"))
    cluster.roll()
    assert (task_of(cluster).version, retired(cluster)) == (3, [NAME])


def test_report_from_another_node_drops_nothing() -> None:
    cluster, first, _ = with_data()
    [other] = set(cluster.state.nodes) - {first.node_id}
    report_mounts(cluster, task=replace(first, node_id=other))
    assert retired(cluster) == []


@pytest.mark.parametrize(
    ("path", "changes", "is_data"),
    [
        *(
            (path, {}, False)
            for path in (
                "/tmp",
                "/var/tmp",
                "/run",
                "/var/run/mysqld",
                "/var/cache/nginx",
                "/var/log",
            )
        ),
        *((path, {}, True) for path in ("/tmpdata", "/var", "/var/logs", "/app/tmp", "/runner")),
        ("/tmp", {"docker": DockerOptions(volumes=("/tmp/",))}, True),
        ("/var/log/app", {"docker": DockerOptions(volumes=("/var/log",))}, True),
        ("/var/log", {"docker": DockerOptions(volumes=("/var/log/app",))}, False),
    ],
)
def test_written_volume_ties_the_slot_unless_it_is_scratch_space(
    path: str, changes: dict[str, Any], is_data: bool
) -> None:
    cluster = started(shop(**changes))
    write(cluster, task_of(cluster), path)
    assert survives_its_host(cluster) != is_data


def with_adopted_scratch() -> Cluster:
    cluster = started(shop(docker=DockerOptions(volumes=("/tmp",))))
    write(cluster, task_of(cluster), "/tmp")
    return cluster


def test_new_job_does_not_inherit_the_scratch_space_of_its_namesake() -> None:
    cluster = with_adopted_scratch()
    cluster.do(c.DeleteJob("shop"))
    cluster.roll()
    assert mounted(deployed(cluster, shop())) == {}
