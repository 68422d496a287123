"""A job version has the digest that its tag had in the cluster when it was submitted."""

from __future__ import annotations

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.deployment import DeploymentAction
from cube.model.ids import JobId
from cube.model.images.repository import Blob, PushedImage
from cube.model.job import DockerOptions, DriverName, JobSpec, SecretRef
from cube.model.outcome import Done, JobAccepted, Outcome
from cube.model.storage.stored_values import StoredKind
from cube.statemachine import snapshot
from tests.fakes.cron_cluster import MINUTE_MS, Crontab, nightly
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations

ONE, TWO, THREE = (f"sha256:{digit * 64}" for digit in "123")
WEB, OUTSIDE = "shop/web:1", "postgres:17"


def push(machine: Machine, digest: str, tag: str = "1") -> None:
    image = PushedImage(digest=digest, media_type="m", blobs=(Blob(digest, 1),))
    assert machine.do(c.PushImage("shop/web", tag, image, 10)) == Done()


def spec(count: int = 1, image: str = WEB, **changes: object) -> JobSpec:
    docker = {"driver": DriverName.DOCKER, "count": count}
    return job(
        "shop",
        {"web": group(image=image, **docker, **changes), "db": group(image=OUTSIDE, **docker)},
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


def test_submitting_pins_what_the_cluster_has_and_nothing_else() -> None:
    machine = submitted()
    [entry] = shop(machine).versions
    assert entry.digests == {WEB: ONE}
    machine.place("shop", "web", (0, "a", ()))
    machine.place("shop", "db", (0, "a", ()))
    by_group = {task.group: task for task in machine.state.tasks.values()}
    assert machine.state.digest_for(by_group["web"]) == ONE
    machine.report(by_group["web"].id, "preparing", image_digest=TWO)  # a node cannot change it
    machine.report(by_group["db"].id, "preparing", image_digest=THREE)
    assert shop(machine).versions[0].digests == {WEB: ONE, OUTSIDE: THREE}
    assert snapshot.load(snapshot.dump(machine.state)) == machine.state


def test_the_same_file_after_another_push_is_a_new_version_of_the_groups_that_have_the_image() -> (
    None
):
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


def test_the_same_image_pushed_again_is_no_change() -> None:
    machine = submitted()
    push(machine, ONE)
    assert not changed(machine.submit(spec()))


KEEP = {
    "scaled": c.ScaleJob("shop", {"web": 3}),
    "restarted": c.RestartJob("shop"),
    "a new password": password(b"two"),
    "cube update": c.SubmitJob(spec(env={"A": "b"}), JobId("new"), same_images=(WEB, OUTSIDE)),
}


@pytest.mark.parametrize("body", KEEP.values(), ids=KEEP.keys())
def test_what_is_done_to_the_job_keeps_the_image(body: c.Body) -> None:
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
def test_a_rollback_has_the_older_image_again(target: int | None) -> None:
    machine = submitted()
    push(machine, TWO)
    machine.submit(spec())
    assert changed(machine.do(c.RollBackJob("shop", target)))
    after = shop(machine)
    assert after.versions[-1].digests == {WEB: ONE}
    assert after.same_container("web", 1, 3)
    assert not after.same_container("web", 2, 3)


def test_a_failed_rollout_goes_back_to_the_older_image() -> None:
    machine = submitted()
    for name in ("web", "db"):
        machine.place("shop", name, (0, "a", ()))
    for task in list(machine.state.tasks.values()):
        machine.report(task.id, "running")
    push(machine, TWO)
    machine.submit(spec())  # the first version serves, so it is one to go back to
    machine.do(c.SteerDeployment("shop", 2, DeploymentAction.FAIL))
    assert shop(machine).versions[-1].digests == {WEB: ONE}


def test_a_tag_that_is_gone_stays_what_it_was() -> None:
    machine = submitted()
    push(machine, ONE, "other")
    assert machine.do(c.RemoveImage("shop/web", "1")) == Done()
    assert not changed(machine.submit(spec()))
    machine.submit(spec(env={"A": "b"}))
    assert shop(machine).versions[-1].digests == {WEB: ONE}


def test_a_name_that_comes_to_the_cluster_later_counts_when_the_job_is_submitted_again() -> None:
    machine = Machine("a")
    machine.submit(spec())
    machine.place("shop", "web", (0, "a", ()))
    [task] = machine.state.tasks.values()
    machine.report(task.id, "preparing", image_digest=ONE)  # from a registry
    push(machine, TWO)
    machine.do(c.ScaleJob("shop", {"web": 2}))
    assert shop(machine).versions[-1].digests == {WEB: ONE}
    machine.submit(spec(count=2))
    after = shop(machine)
    assert after.versions[-1].digests == {WEB: TWO}
    assert not after.same_container("web", 1, 3)
    machine.do(c.RollBackJob("shop", 1))
    assert shop(machine).versions[-1].digests == {WEB: ONE}


def test_a_restart_finds_an_image_that_was_pushed_too_late() -> None:
    """Else it would be asked of Docker Hub again, where it never was."""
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
    assert shop(machine).versions[-1].digests == {WEB: ONE}, "what ran before stays a registry's"


def test_docker_io_written_out_is_never_the_clusters() -> None:
    machine = Machine("a")
    push(machine, ONE)
    machine.submit(spec(image="docker.io/shop/web:1"))
    assert shop(machine).versions[-1].digests == {}


def test_runs_of_a_cron_job_have_its_newest_versions_image() -> None:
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


def test_a_rollout_replaces_the_groups_whose_image_was_pushed_again_and_no_others() -> None:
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


# Images of other registries


def outside(pull: str = "always", **changes: object) -> JobSpec:
    docker = DockerOptions(pull=pull)
    web = group(image=OUTSIDE, driver=DriverName.DOCKER, docker=docker, **changes)
    db = group(image="redis:7", driver=DriverName.DOCKER)
    return job("shop", {"web": web, "db": db})


def running(machine: Machine, digest: str) -> None:
    """A task of the newest version has reported what its image is."""
    version = shop(machine).version
    machine.place("shop", "web", (version, "a", ()))
    [task] = [one for one in machine.state.tasks.values() if one.slot == version]
    machine.report(task.id, "preparing", image_digest=digest)


def run_again(machine: Machine, spec: JobSpec, digest: str = "", **changes: Any) -> bool:
    tags = {OUTSIDE: digest} if digest else {}
    return changed(machine.do(c.SubmitJob(spec, JobId("x"), tags=tags, **changes)))


def test_a_newer_image_behind_the_tag_makes_an_unchanged_file_a_new_version() -> None:
    machine = Machine("a")
    machine.submit(outside())
    assert not run_again(machine, outside(), TWO), "what has not run yet is not old"
    running(machine, ONE)
    assert not run_again(machine, outside(), ONE)
    assert run_again(machine, outside(), TWO)
    after = shop(machine)
    assert after.versions[-1].digests == {OUTSIDE: TWO}
    assert not after.same_container("web", 1, 2)
    assert after.same_container("db", 1, 2)
    assert not run_again(machine, outside(), TWO)
    assert not run_again(machine, outside()), "a registry that was not reached changes nothing"
    machine.do(c.ScaleJob("shop", {"web": 9}))
    assert shop(machine).versions[-1].digests == {OUTSIDE: TWO}
    assert not run_again(machine, outside(count=9), THREE, same_images=(OUTSIDE,))
    assert snapshot.load(snapshot.dump(machine.state)) == machine.state


def test_whoever_asks_for_more_than_that_has_the_tag_looked_up_by_the_nodes() -> None:
    machine = Machine("a")
    machine.submit(outside())
    running(machine, ONE)
    run_again(machine, outside(), TWO)
    machine.do(c.RestartJob("shop", asks_anew=True))
    assert shop(machine).versions[-1].digests == {}
    running(machine, TWO)
    run_again(machine, outside(), THREE)
    assert run_again(machine, outside("missing"))
    assert shop(machine).versions[-1].digests == {}


def test_a_rollback_goes_back_to_the_image_that_ran() -> None:
    machine = Machine("a")
    machine.submit(outside())
    running(machine, ONE)
    run_again(machine, outside(), TWO)
    machine.do(c.RollBackJob("shop", 1))
    assert shop(machine).versions[-1].digests == {OUTSIDE: ONE}


def test_a_restart_asks_anew_what_the_clusters_own_tags_mean() -> None:
    machine = submitted()
    push(machine, TWO)
    machine.do(c.RestartJob("shop", asks_anew=True))
    assert shop(machine).versions[-1].digests == {WEB: TWO}
