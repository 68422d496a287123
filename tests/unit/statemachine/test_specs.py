"""Tests for the limit on the total size of all job specs.

Every replica must compute the same total.
"""

from unittest.mock import patch

import pytest

from cube.model import commands as c
from cube.model.cron_runs import RunStatus
from cube.model.job import GroupSpec, JobSpec
from cube.model.outcome import JobAccepted, Outcome, Rejected, RejectReason
from cube.statemachine import specs
from cube.statemachine.snapshot import digest, dump, load
from tests.fakes.cron_cluster import HOUR_MS, Crontab, nightly
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations

LIMIT = 40_000
KB10 = "x" * 10_000


def large(name: str, suffix: str = "") -> JobSpec:
    """Return a job spec so large that only three fit within the limit."""
    return job(name, {"g": large_group(suffix)})


def large_group(suffix: str) -> GroupSpec:
    return group(env={"A": KB10 + suffix})


@pytest.fixture(autouse=True)
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(specs, "BYTES_MAX", LIMIT)


def submit(machine: Machine, spec: JobSpec, limit: int = LIMIT) -> Outcome:
    with patch.object(specs, "BYTES_MAX", limit):
        return machine.submit(spec)


def full() -> Machine:
    machine = Machine("n1")
    for name in "abc":
        assert isinstance(submit(machine, large(name)), JobAccepted)
    return machine


def check(machine: Machine) -> None:
    """Assert that the size total is correct and survives a snapshot round trip."""
    assert violations(machine.state) == []
    loaded = load(dump(machine.state))
    assert (loaded, digest(loaded)) == (machine.state, digest(machine.state))


def test_spec_over_the_total_size_limit_is_rejected_with_advice() -> None:
    machine = full()
    before = machine.state.jobs
    outcome = submit(machine, large("d"))
    assert isinstance(outcome, Rejected) and outcome.reason is RejectReason.LIMIT
    assert "the limit is 39.1 KiB; remove unused jobs" in outcome.message
    assert machine.state.jobs is before
    assert isinstance(submit(machine, job("small")), JobAccepted)
    machine.do(c.DeleteJob("a"))
    assert isinstance(submit(machine, large("d")), JobAccepted)
    check(machine)


def test_older_versions_of_a_job_are_pruned_to_fit_the_spec_size_limit() -> None:
    machine = full()
    for number in range(20):
        assert isinstance(submit(machine, large("a", str(number))), JobAccepted)
    found = machine.state.job_named("a")
    assert found is not None
    assert [entry.version for entry in found.versions] == [21]
    assert machine.state.specs_bytes <= LIMIT
    check(machine)


def test_spec_size_pruning_keeps_versions_that_tasks_still_use() -> None:
    machine = Machine("n1")
    submit(machine, large("a"))
    machine.place("a", "g", (0, "n1", ()))
    for number in range(5):
        submit(machine, large("a", str(number)))
    found = machine.state.job_named("a")
    assert found is not None
    assert [entry.version for entry in found.versions] == [1, 5, 6]
    check(machine)


@pytest.mark.parametrize("body", [c.RestartJob("a"), c.ScaleJob("a", {"g": 2})])
def test_versions_created_by_restarts_and_scaling_count_towards_the_spec_size_limit(
    body: c.Body,
) -> None:
    machine = full()
    for _ in range(5):
        machine.do(body)
    assert machine.state.specs_bytes <= LIMIT
    check(machine)


def test_cluster_above_the_spec_size_limit_rejects_only_changes_that_increase_the_total_size() -> (
    None
):
    machine = Machine("n1")
    for name in "abcdef":  # The leader's plans are exempt from the limit.
        assert isinstance(submit(machine, large(name), limit=1 << 30), JobAccepted)
    assert machine.state.specs_bytes > LIMIT
    assert isinstance(submit(machine, large("g")), Rejected)
    assert isinstance(submit(machine, large("a")), JobAccepted), "nothing is added"
    for body in (c.StopJob("b"), c.StartJob("b"), c.ScaleJob("c", {"g": 0}), c.DeleteJob("d")):
        assert not isinstance(machine.do(body), Rejected)
    check(machine)


def test_cron_run_is_skipped_if_pruning_old_runs_cannot_make_it_fit_the_spec_size_limit() -> None:
    cluster = Crontab()
    spec = nightly("0 * * * *", env={"A": KB10})
    submit(cluster, spec)
    for _ in range(4):
        cluster.after(HOUR_MS)
        cluster.plan()
        cluster.finish(cluster.runs[-1].run)
    assert [run.run for run in cluster.runs] == [3, 4], "the older ones have made room"
    for name in "ab":  # Raise the limit so that these jobs are accepted.
        submit(cluster, large(name), limit=1 << 30)
    cluster.after(HOUR_MS)
    assert [(run.run, run.status) for run in cluster.runs] == [(0, RunStatus.SKIPPED)]
    assert (
        cluster.runs[0].message
        == "the total size of all job specs has reached the limit of 39.1 KiB"
    )
    check(cluster)
