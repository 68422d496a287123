"""Tests for pinning a job version's image to the first digest that a node reports."""

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.ids import JobId
from cube.model.job import DockerOptions, DriverName
from cube.model.levels import LEVEL_0_7
from cube.model.outcome import Rejected
from cube.model.task import Task
from cube.statemachine import snapshot
from tests.fakes.cron_cluster import MINUTE_MS, Crontab, nightly
from tests.support.builders import Machine, group, job
from tests.support.volume_operations import volumes

ONE, TWO = (f"sha256:{digit * 64}" for digit in "12")
IMAGE = "app:1"


def spec(count: int = 2, **changes: object) -> c.SubmitJob:
    group_spec = group(driver=DriverName.DOCKER, image=IMAGE, count=count, **changes)
    return c.SubmitJob(job("web", {"g": group_spec}), JobId("job-web"))


def tasks_by_slot(machine: Machine) -> list[Task]:
    found = sorted(machine.state.tasks.values(), key=lambda task: task.slot)
    assert found
    return found


def web_job(machine: Machine) -> Job:
    found = machine.state.job_named("web")
    assert found is not None
    return found


def digests(machine: Machine) -> dict[int, dict[str, str]]:
    return {entry.version: entry.digests for entry in web_job(machine).versions}


def machine_with_tasks() -> tuple[Machine, list[Task]]:
    machine = Machine("a", "b")
    machine.do(spec())
    machine.place("web", "g", (0, "a", ()), (1, "b", ()))
    return machine, tasks_by_slot(machine)


def test_job_version_is_pinned_to_the_first_image_digest_that_a_task_reports() -> None:
    machine, (first, second) = machine_with_tasks()
    assert machine.state.digest_for(first) == ""
    machine.report(first.id, "preparing", image_digest=ONE)
    machine.report(second.id, "preparing", image_digest=TWO)
    assert digests(machine) == {1: {IMAGE: ONE}}
    assert [task.image_digest for task in tasks_by_slot(machine)] == [ONE, TWO]
    assert machine.state.digest_for(second) == ONE
    loaded = snapshot.load(snapshot.dump(machine.state))
    assert loaded.job_named("web") == machine.state.job_named("web")


def test_malformed_image_digest_is_ignored() -> None:
    machine, (first, _) = machine_with_tasks()
    machine.report(first.id, "preparing", image_digest="latest")
    assert digests(machine) == {1: {}}
    assert tasks_by_slot(machine)[0].image_digest == ""


def test_image_specified_by_digest_is_pinned_before_any_node_reports_a_digest() -> None:
    machine = Machine("a")
    machine.do(c.SubmitJob(job("web", {"g": group(image=f"app@{ONE}")}), JobId("job-web")))
    machine.place("web", "g", (0, "a", ()))
    [task] = tasks_by_slot(machine)
    assert machine.state.digest_for(task) == ONE
    machine.report(task.id, "preparing", image_digest=ONE)
    assert digests(machine) == {1: {}}


def deploy(image: str = IMAGE, name: str = "g", **changes: object) -> c.SubmitJob:
    group_spec = group(driver=DriverName.DOCKER, image=image, count=2, **changes)
    return c.SubmitJob(job("web", {name: group_spec}), JobId("job-again"))


def pulled(digest: str) -> c.SubmitJob:
    return replace(deploy(), tags={IMAGE: digest})


EDIT = deploy(env={"TZ": "UTC"})
ALWAYS = deploy(docker=DockerOptions(pull="always"))
# The commands that follow a node's report of ONE, and the digest that the job has after them.
HISTORIES = {
    "a variable": ([EDIT], ONE),
    "scaling": ([c.ScaleJob("web", {"g": 3})], ONE),
    "a restart after an edit": ([EDIT, c.RestartJob("web")], ONE),
    "an edit while stopped": ([c.StopJob("web"), EDIT], ONE),
    "a renamed group": ([deploy(name="h")], ONE),
    "another spelling": ([deploy(f"docker.io/library/{IMAGE}")], ONE),
    "another tag": ([deploy("app:2")], None),
    "another tag, and back with an edit": ([deploy("app:2"), EDIT], ONE),
    "never": ([deploy(docker=DockerOptions(pull="never"))], ONE),
    "always, without an answer": ([ALWAYS], ONE),
    "always, with the same answer": ([replace(ALWAYS, tags={IMAGE: ONE})], ONE),
    "always, with a new answer": ([replace(ALWAYS, tags={IMAGE: TWO})], TWO),
    "a pull": ([pulled(TWO)], TWO),
    "an edit after a pull": ([pulled(TWO), EDIT], TWO),
    "a pull, another tag, and back": ([pulled(TWO), deploy("app:2"), EDIT], TWO),
    "an edit after a pull's rollback": ([pulled(TWO), c.RollBackJob("web", 1), EDIT], ONE),
}


@pytest.mark.parametrize(("commands", "expected"), HISTORIES.values(), ids=HISTORIES.keys())
def test_job_keeps_the_digest_of_an_image_until_a_deploy_looks_its_tag_up(
    commands: list[c.Body], expected: str | None
) -> None:
    machine, (first, _) = machine_with_tasks()
    machine.report(first.id, "preparing", image_digest=ONE)
    for command in commands:
        assert not isinstance(machine.do(command), Rejected)
    newest = web_job(machine).versions[-1]
    [only] = newest.spec.groups.values()
    assert newest.digests == ({only.image: expected} if expected else {})


def test_plain_deploy_after_a_pull_changes_nothing() -> None:
    machine, (first, _) = machine_with_tasks()
    machine.report(first.id, "preparing", image_digest=ONE)
    for command in pulled(ONE), pulled(TWO), deploy(), pulled(TWO):
        machine.do(command)
    assert digests(machine) == {1: {IMAGE: ONE}, 2: {IMAGE: TWO}}
    assert not web_job(machine).same_container("g", 1, 2)


def test_first_report_also_pins_the_versions_that_were_deployed_before_it() -> None:
    machine, (first, _) = machine_with_tasks()
    for command in EDIT, deploy("app:2"), deploy(name="h"):
        machine.do(command)
    machine.report(first.id, "preparing", image_digest=ONE)
    assert digests(machine) == {1: {IMAGE: ONE}, 2: {IMAGE: ONE}, 3: {}, 4: {IMAGE: ONE}}


@pytest.mark.parametrize(("names", "expected"), [(["data"], {IMAGE: ONE}), ([], {})])
def test_removed_job_gets_its_image_back_with_its_volume(
    names: list[str], expected: dict[str, str]
) -> None:
    machine = Machine("a")
    machine.do(spec(1, mounts=volumes(*names)))
    machine.place("web", "g", (0, "a", ()))
    machine.report(tasks_by_slot(machine)[0].id, "running", image_digest=ONE)
    machine.do(c.DeleteJob("web"))
    machine.do(replace(spec(1, mounts=volumes(*names)), new_id=JobId("job-again")))
    assert digests(machine) == {1: expected}


def test_edit_forgets_the_digest_until_the_cluster_has_left_the_level_of_cube_0_7() -> None:
    machine, (first, _) = machine_with_tasks()
    machine.state = replace(machine.state, level=LEVEL_0_7)
    machine.report(first.id, "preparing", image_digest=ONE)
    machine.do(EDIT)
    assert digests(machine) == {1: {IMAGE: ONE}, 2: {}}


def test_later_cron_runs_use_the_image_digest_of_the_first_run() -> None:
    tab = Crontab()
    tab.submit(nightly(driver=DriverName.DOCKER, image=IMAGE))
    tab.after(MINUTE_MS)
    tab.plan()
    [task] = tab.state.tasks.values()
    tab.report(task.id, "running", image_digest=ONE)
    assert tab.job.versions[-1].digests == {IMAGE: ONE}
    tab.finish(1)
    tab.after(MINUTE_MS)
    tab.plan()
    assert [run.versions[0].digests for run in tab.state.runs_of(tab.job)] == [
        {IMAGE: ONE}, {IMAGE: ONE},
    ]  # fmt: skip
