"""The specs of all jobs have a limit together, and every replica counts alike."""

from __future__ import annotations

import pytest

from cube.model import commands as c
from cube.model.cron_runs import RunStatus
from cube.model.ids import JobId
from cube.model.job import GroupSpec, JobSpec
from cube.model.outcome import JobAccepted, Outcome, Rejected, RejectReason
from cube.statemachine.snapshot import digest, dump, load
from cube.statemachine.specs import size_of
from tests.fakes.cron_cluster import HOUR_MS, Crontab, nightly
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations

LIMIT = 40_000
KB10 = "x" * 10_000


def large(name: str, mark: str = "") -> JobSpec:
    """Four have no room."""
    return job(name, {"g": large_group(mark)})


def large_group(mark: str) -> GroupSpec:
    return group(env={"A": KB10 + mark})


def submit(machine: Machine, spec: JobSpec, limit: int = LIMIT) -> Outcome:
    new_id = JobId(f"job-{spec.name}-{machine.state.index}")
    return machine.do(c.SubmitJob(spec, new_id, specs_bytes_max=limit))


def full() -> Machine:
    machine = Machine("n1")
    for name in "abc":
        assert isinstance(submit(machine, large(name)), JobAccepted)
    return machine


def check(machine: Machine) -> None:
    """The sum is that of what is there, and the same once it is loaded."""
    assert violations(machine.state) == []
    loaded = load(dump(machine.state))
    assert (loaded, digest(loaded)) == (machine.state, digest(machine.state))


def test_what_has_no_room_is_refused_with_what_to_do() -> None:
    machine = full()
    before = machine.state.jobs
    outcome = submit(machine, large("d"))
    assert isinstance(outcome, Rejected) and outcome.reason is RejectReason.LIMIT
    assert "39.1 KiB is the limit: remove jobs" in outcome.message
    assert machine.state.jobs is before
    assert isinstance(submit(machine, job("small")), JobAccepted)
    machine.do(c.DeleteJob("a"))
    assert isinstance(submit(machine, large("d")), JobAccepted)
    check(machine)


def test_older_versions_of_the_same_job_make_room() -> None:
    machine = full()
    for number in range(20):
        assert isinstance(submit(machine, large("a", str(number))), JobAccepted)
    found = machine.state.job_named("a")
    assert found is not None
    assert [one.version for one in found.versions] == [21]
    assert machine.state.specs_bytes <= LIMIT
    check(machine)


def test_versions_that_tasks_use_stay() -> None:
    machine = Machine("n1")
    submit(machine, large("a"))
    machine.place("a", "g", (0, "n1", ()))
    for number in range(5):
        submit(machine, large("a", str(number)))
    found = machine.state.job_named("a")
    assert found is not None
    assert [one.version for one in found.versions] == [1, 5, 6]
    check(machine)


@pytest.mark.parametrize("body", [c.RestartJob("a"), c.ScaleJob("a", {"g": 2})])
def test_new_versions_without_a_new_spec_count_as_well(body: c.Body) -> None:
    machine = full()
    for _ in range(5):
        machine.do(body)
    assert machine.state.specs_bytes <= LIMIT
    check(machine)


def test_a_state_above_the_limit_goes_on() -> None:
    machine = Machine("n1")
    for name in "abcdef":  # from a log of before there was a limit
        assert isinstance(submit(machine, large(name), limit=0), JobAccepted)
    assert machine.state.specs_bytes > LIMIT
    assert isinstance(submit(machine, large("g")), Rejected)
    assert isinstance(submit(machine, large("a")), JobAccepted), "nothing is added"
    for body in (c.StopJob("b"), c.StartJob("b"), c.ScaleJob("c", {"g": 0}), c.DeleteJob("d")):
        assert not isinstance(machine.do(body), Rejected)
    check(machine)


def test_the_log_of_an_earlier_build_leads_to_the_state_that_it_led_to() -> None:
    """Its entries name no limit, so none is kept by them, not even by default."""
    machine = Machine("n1")
    for number in range(9):
        machine.submit(large("a", str(number)))
    found = machine.state.job_named("a")
    assert found is not None
    assert (len(found.versions), machine.state.specs_bytes_max) == (9, 0)
    assert machine.state.specs_bytes == sum(size_of(one.spec) for one in found.versions)


def test_runs_of_a_cron_job_make_room_for_the_next_or_it_is_skipped() -> None:
    cluster = Crontab()
    spec = nightly("0 * * * *", env={"A": KB10})
    submit(cluster, spec)
    for _ in range(4):
        cluster.after(HOUR_MS)
        cluster.plan()
        cluster.finish(cluster.runs[-1].run)
    assert [run.run for run in cluster.runs] == [3, 4], "the older ones have made room"
    for name in "ab":  # as nobody could submit them by now
        submit(cluster, large(name), limit=1 << 30)
    submit(cluster, spec, limit=LIMIT)
    cluster.after(HOUR_MS)
    assert [(run.run, run.status) for run in cluster.runs] == [(0, RunStatus.SKIPPED)]
    assert cluster.runs[0].message == "the specs of all jobs take 39.1 KiB, their limit"
    check(cluster)
