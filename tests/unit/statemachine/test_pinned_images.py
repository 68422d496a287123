"""Tests for pinning a job version to an image digest.

The version uses the digest that its tag pointed to in the cluster's registry when the job was
submitted.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.deployment import DeploymentAction
from cube.model.ids import JobId
from cube.model.images.repository import Blob, PushedImage
from cube.model.job import DockerOptions, DriverName, JobSpec, MountSpec, MountType, SecretRef
from cube.model.levels import OLDEST_LEVEL
from cube.model.outcome import Done, JobAccepted, Outcome
from cube.model.storage.stored_values import StoredKind
from cube.statemachine import snapshot
from tests.fakes.cron_cluster import MINUTE_MS, Crontab, nightly
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations

ONE, TWO, THREE = (f"sha256:{digit * 64}" for digit in "123")
WEB, EXTERNAL = "shop/web:1", "postgres:17"


def push(machine: Machine, digest: str, tag: str = "1") -> None:
    image = PushedImage(digest=digest, media_type="m", blobs=(Blob(digest, 1),))
    assert machine.do(c.PushImage("shop/web", tag, image, 10)) == Done()


def spec(count: int = 1, image: str = WEB, **changes: object) -> JobSpec:
    docker = {"driver": DriverName.DOCKER, "count": count}
    return job(
        "shop",
        {"web": group(image=image, **docker, **changes), "db": group(image=EXTERNAL, **docker)},
    )


def shop(machine: Machine) -> Job:
    found = machine.state.job_named("shop")
    assert found is not None
    assert violations(machine.state) == []
    return found


def password(value: bytes) -> c.StoreVersion:
    return c.StoreVersion(
        StoredKind.SECRET, "password", b"sealed" + value, len(value), value.rjust(32, b".")
    )


def submitted() -> Machine:
    machine = Machine("a")
    push(machine, ONE)
    machine.submit(spec())
    return machine


def changed(outcome: Outcome) -> bool:
    assert isinstance(outcome, JobAccepted)
    return outcome.changed


def test_job_submission_pins_only_images_stored_in_the_cluster() -> None:
    machine = submitted()
    [entry] = shop(machine).versions
    assert entry.digests == {WEB: ONE}
    machine.place("shop", "web", (0, "a", ()))
    machine.place("shop", "db", (0, "a", ()))
    by_group = {task.group: task for task in machine.state.tasks.values()}
    assert machine.state.digest_for(by_group["web"]) == ONE
    # a node cannot change the pinned digest
    machine.report(by_group["web"].id, "preparing", image_digest=TWO)
    machine.report(by_group["db"].id, "preparing", image_digest=THREE)
    assert shop(machine).versions[0].digests == {WEB: ONE, EXTERNAL: THREE}
    assert snapshot.load(snapshot.dump(machine.state)) == machine.state


def test_resubmitting_after_a_push_changes_only_groups_that_use_the_image() -> None:
    machine = submitted()
    assert not changed(machine.submit(spec()))
    push(machine, TWO)
    assert shop(machine).version == 1, "a push alone rolls nothing out"
    assert changed(machine.submit(spec()))
    after = shop(machine)
    assert after.versions[-1].digests == {WEB: TWO}
    assert not after.same_container("web", 1, 2)
    assert after.same_container("db", 1, 2)
    assert not changed(machine.submit(spec()))


def test_resubmitting_after_pushing_the_same_image_changes_nothing() -> None:
    machine = submitted()
    push(machine, ONE)
    assert not changed(machine.submit(spec()))


KEEP = {
    "scaled": c.ScaleJob("shop", {"web": 3}),
    "a new password": password(b"two"),
    "cube update": c.SubmitJob(spec(env={"A": "b"}), JobId("new"), same_images=(WEB, EXTERNAL)),
}


@pytest.mark.parametrize("body", KEEP.values(), ids=KEEP.keys())
def test_pinned_digest_is_kept_when_a_job_is_scaled_or_restarted_or_otherwise_changed(
    body: c.Body,
) -> None:
    machine = Machine("a")
    push(machine, ONE)
    machine.do(password(b"one"))
    machine.submit(spec(env={"P": SecretRef("password")}))
    push(machine, TWO)
    machine.do(body)
    after = shop(machine)
    assert (after.version, after.versions[-1].digests) == (2, {WEB: ONE})
    machine.do(c.StopJob("shop"))
    machine.do(c.StartJob("shop"))
    assert shop(machine).versions[-1].digests == {WEB: ONE}


@pytest.mark.parametrize("target", [1, None])
def test_rollback_restores_the_older_pinned_digest(target: int | None) -> None:
    machine = submitted()
    push(machine, TWO)
    machine.submit(spec())
    assert changed(machine.do(c.RollBackJob("shop", target)))
    after = shop(machine)
    assert after.versions[-1].digests == {WEB: ONE}
    assert after.same_container("web", 1, 3)
    assert not after.same_container("web", 2, 3)


def test_failed_rollout_restores_the_older_pinned_digest() -> None:
    machine = submitted()
    for name in ("web", "db"):
        machine.place("shop", name, (0, "a", ()))
    for task in list(machine.state.tasks.values()):
        machine.report(task.id, "running")
    push(machine, TWO)
    machine.submit(spec())  # version 1 is serving, so it is a rollback target
    machine.do(c.SteerDeployment("shop", 2, DeploymentAction.FAIL))
    assert shop(machine).versions[-1].digests == {WEB: ONE}


def test_job_keeps_its_pinned_digest_after_the_tag_is_removed() -> None:
    machine = submitted()
    push(machine, ONE, "other")
    assert machine.do(c.RemoveImage("shop/web", "1")) == Done()
    assert not changed(machine.submit(spec()))
    machine.submit(spec(env={"A": "b"}))
    assert shop(machine).versions[-1].digests == {WEB: ONE}


def test_image_pushed_after_submission_is_used_once_the_job_is_resubmitted() -> None:
    machine = Machine("a")
    machine.submit(spec())
    machine.place("shop", "web", (0, "a", ()))
    [task] = machine.state.tasks.values()
    # the node pulled this digest from an external registry
    machine.report(task.id, "preparing", image_digest=ONE)
    push(machine, TWO)
    machine.do(c.ScaleJob("shop", {"web": 2}))
    assert shop(machine).versions[-1].digests == {WEB: ONE}
    machine.submit(spec(count=2))
    after = shop(machine)
    assert after.versions[-1].digests == {WEB: TWO}
    assert not after.same_container("web", 1, 3)
    machine.do(c.RollBackJob("shop", 1))
    assert shop(machine).versions[-1].digests == {WEB: ONE}


def test_restart_ignores_an_image_that_was_pushed_after_submission() -> None:
    """If the image were not pinned, it would again be requested from Docker Hub, which never had it."""
    machine = Machine("a")
    machine.submit(spec())
    machine.place("shop", "db", (0, "a", ()))
    [task] = machine.state.tasks.values()
    machine.report(task.id, "preparing", image_digest=TWO)
    push(machine, ONE)
    machine.do(
        c.PushImage(
            "postgres", "17", PushedImage(digest=ONE, media_type="m", blobs=(Blob(ONE, 1),)), 10
        )
    )
    machine.do(c.ScaleJob("shop", {"web": 2}))
    assert shop(machine).versions[-1].pinned == ()
    machine.do(c.RestartJob("shop"))
    assert shop(machine).versions[-1].digests == {"postgres:17": TWO}


def test_explicit_docker_io_reference_never_resolves_to_a_cluster_image() -> None:
    machine = Machine("a")
    push(machine, ONE)
    machine.submit(spec(image="docker.io/shop/web:1"))
    assert shop(machine).versions[-1].digests == {}


def test_cron_runs_use_the_digest_pinned_by_the_newest_version() -> None:
    tab = Crontab()
    push(tab, ONE)
    tab.submit(nightly(driver=DriverName.DOCKER, image=WEB))
    push(tab, TWO)
    for _ in range(2):
        tab.after(MINUTE_MS)
        tab.plan()
        [run] = tab.state.runs_of(tab.job)[-1:]
        assert (run.versions[0].digests, run.versions[0].pinned) == ({WEB: ONE}, (WEB,))
        tab.finish(run.run)
    tab.submit(nightly(driver=DriverName.DOCKER, image=WEB))
    tab.after(MINUTE_MS)
    tab.plan()
    assert tab.state.runs_of(tab.job)[-1].versions[0].digests == {WEB: TWO}


def test_rollout_replaces_only_groups_whose_image_was_pushed_again() -> None:
    cluster = Cluster("a", "b")
    push(cluster, ONE)
    cluster.submit(spec(count=2))
    cluster.roll()

    def ids(name: str) -> set[str]:
        return {task.id for task in cluster.live("shop", name).values()}

    web, db = ids("web"), ids("db")
    push(cluster, TWO)
    cluster.submit(spec(count=2))
    cluster.roll()
    assert (len(ids("web")), ids("web") & web, ids("db")) == (2, set(), db)
    assert {cluster.state.digest_for(task) for task in cluster.live("shop", "web").values()} == {
        TWO
    }
    cluster.do(c.RollBackJob("shop"))
    cluster.roll()
    assert {cluster.state.digest_for(task) for task in cluster.live("shop", "web").values()} == {
        ONE
    }
    assert ids("db") == db


# Images from external registries


def external_job(pull: str = "always", **changes: object) -> JobSpec:
    docker = DockerOptions(pull=pull)
    web = group(image=EXTERNAL, driver=DriverName.DOCKER, docker=docker, **changes)
    db = group(image="redis:7", driver=DriverName.DOCKER)
    return job("shop", {"web": web, "db": db})


def running(machine: Machine, digest: str) -> None:
    """Place a task of the newest version and have it report its image digest."""
    version = shop(machine).version
    machine.place("shop", "web", (version, "a", ()))
    [task] = [one for one in machine.state.tasks.values() if one.slot == version]
    machine.report(task.id, "preparing", image_digest=digest)


def resubmit(machine: Machine, spec: JobSpec, digest: str = "", **changes: Any) -> bool:
    tags = {EXTERNAL: digest} if digest else {}
    return changed(machine.do(c.SubmitJob(spec, JobId("x"), tags=tags, **changes)))


def test_resubmitting_a_job_creates_a_new_version_if_its_image_tag_has_a_new_digest() -> None:
    machine = Machine("a")
    machine.submit(external_job())
    running(machine, ONE)
    assert not resubmit(machine, external_job(), ONE)
    assert resubmit(machine, external_job(), TWO)
    after = shop(machine)
    assert after.versions[-1].digests == {EXTERNAL: TWO}
    assert not after.same_container("web", 1, 2)
    assert after.same_container("db", 1, 2)
    assert not resubmit(machine, external_job(), TWO)
    assert not resubmit(machine, external_job()), "a registry that was not reached changes nothing"
    machine.do(c.ScaleJob("shop", {"web": 9}))
    assert shop(machine).versions[-1].digests == {EXTERNAL: TWO}
    assert not resubmit(machine, external_job(count=9), THREE, same_images=(EXTERNAL,))
    assert snapshot.load(snapshot.dump(machine.state)) == machine.state


def test_group_restart_keeps_the_image_that_its_tasks_run() -> None:
    machine = Machine("a")
    machine.submit(external_job())
    running(machine, ONE)
    assert changed(machine.do(c.RestartJob("shop", group="web")))
    assert shop(machine).versions[-1].digests == {EXTERNAL: ONE}


def test_full_name_does_not_inherit_the_digest_of_a_cluster_image() -> None:
    machine = submitted()
    machine.submit(spec(image=f"docker.io/{WEB}"))
    assert shop(machine).versions[-1].digests == {}


def test_major_upgrade_deploys_the_image_that_its_check_has_run() -> None:
    machine = Machine("a")

    def deploy(image: str) -> Outcome:
        mounts = (MountSpec(MountType.VOLUME, "/var/lib/postgresql/data", "data"),)
        database = group(image=image, driver=DriverName.DOCKER, mounts=mounts)
        spec = job("shop", {"db": database})
        return machine.do(c.SubmitJob(spec, JobId("shop"), new_major=c.NewMajor.UPGRADE))

    deploy("postgres:16")
    machine.place("shop", "db", (0, "a", ()))
    deploy(EXTERNAL)
    [check] = [task for task in machine.state.tasks.values() if task.is_upgrade]
    machine.report(check.id, "running", image_digest=TWO)
    assert machine.state.jobs[check.job_id].versions[0].digests == {EXTERNAL: TWO}


def test_rollback_pins_an_external_image_to_the_digest_that_the_older_version_ran() -> None:
    machine = Machine("a")
    machine.submit(external_job())
    running(machine, ONE)
    resubmit(machine, external_job(), TWO)
    machine.do(c.RollBackJob("shop", 1))
    assert shop(machine).versions[-1].digests == {EXTERNAL: ONE}


def test_restart_follows_a_tag_until_the_cluster_has_left_the_level_of_cube_0_6() -> None:
    machine = submitted()
    machine.state = replace(machine.state, level=OLDEST_LEVEL)
    push(machine, TWO)
    machine.do(c.RestartJob("shop"))
    assert shop(machine).versions[-1].digests == {WEB: TWO}
