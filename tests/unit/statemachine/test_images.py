"""Tests for pinning a job version's image to the first digest that a node reports."""

from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.ids import JobId
from cube.model.job import DriverName
from cube.model.task import Task
from cube.statemachine import snapshot
from tests.fakes.cron_cluster import MINUTE_MS, Crontab, nightly
from tests.support.builders import Machine, group, job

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


def test_new_version_keeps_pinned_digest_unless_containers_are_replaced() -> None:
    machine, (first, _) = machine_with_tasks()
    machine.report(first.id, "preparing", image_digest=ONE)
    machine.do(spec(count=3))
    assert digests(machine)[2] == {IMAGE: ONE}
    machine.do(spec(count=3, env={"A": "b"}))
    assert digests(machine)[3] == {}
    machine.do(c.RollBackJob("web", 2))
    assert digests(machine)[4] == {IMAGE: ONE}
    machine.do(c.RestartJob("web"))
    assert digests(machine)[5] == {IMAGE: ONE}


def test_reported_image_digest_also_pins_newer_job_versions_with_the_same_container_spec() -> None:
    machine, (first, _) = machine_with_tasks()
    machine.do(spec(count=3))
    machine.do(spec(count=3, env={"A": "b"}))
    machine.report(first.id, "preparing", image_digest=ONE)
    assert digests(machine) == {1: {IMAGE: ONE}, 2: {IMAGE: ONE}, 3: {}}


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
