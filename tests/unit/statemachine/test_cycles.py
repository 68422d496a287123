"""Tests for rejecting a job that would create a depends_on cycle across jobs."""

import pytest

from cube.model.job import JobSpec
from cube.model.outcome import JobAccepted, Rejected, RejectReason
from cube.statemachine.handlers import cycles
from cube.statemachine.handlers.cycles import PATH_SHOWN_MAX
from tests.support.builders import Machine, group, job


def dependent_job(name: str, **groups: str) -> JobSpec:
    """Return a job whose groups have the given space-separated dependencies."""
    return job(name, {g: group(depends_on=tuple(names.split())) for g, names in groups.items()})


def submit_all(*specs: JobSpec) -> Rejected | None:
    """Submit the jobs in order and return the rejection of the last job, if any.

    All earlier jobs must be accepted.
    """
    machine = Machine("a")
    for spec in specs[:-1]:
        assert isinstance(machine.submit(spec), JobAccepted)
    before = machine.state.jobs
    outcome = machine.submit(specs[-1])
    if isinstance(outcome, Rejected):
        assert machine.state.jobs is before
        return outcome
    return None


@pytest.mark.parametrize(
    ("specs", "path"),
    [
        ([dependent_job("a", g="b/g"), dependent_job("b", g="a/g")], "b/g → a/g → b/g"),
        (
            [
                dependent_job("a", g="b/g"),
                dependent_job("b", g="c/x"),
                dependent_job("c", x="y", y="a/g"),
            ],
            "c/x → c/y → a/g → b/g → c/x",
        ),
        # The path leading to the cycle is not reported as part of it.
        (
            [dependent_job("a", g="b/g"), dependent_job("b", start="g", g="a/g")],
            "b/g → a/g → b/g",
        ),
        # An update closes the cycle.
        (
            [
                dependent_job("b", g=""),
                dependent_job("a", g="b/g"),
                dependent_job("b", g="x", x="a/g"),
            ],
            "b/g → b/x → a/g → b/g",
        ),
    ],
)
def test_dependency_cycle_across_jobs_is_rejected_with_its_path(
    specs: list[JobSpec], path: str
) -> None:
    found = submit_all(*specs)
    assert found is not None
    assert found.reason is RejectReason.REFUSED
    assert found.message == f"depends_on would create a cycle: {path}"


@pytest.mark.parametrize(
    "specs",
    [
        [dependent_job("a", g="b/g")],  # Job b does not exist yet, but may be submitted later.
        [dependent_job("a", g="b/nope"), dependent_job("b", g="a/g")],
        # Neither case is a cycle. In the first, two jobs depend on each other through different
        # groups. In the second, two paths lead to the same group.
        [dependent_job("a", x="", y="b/x"), dependent_job("b", x="a/x")],
        [
            dependent_job("d", g=""),
            dependent_job("b", g="d/g"),
            dependent_job("a", g="d/g b/g", h="b/g"),
        ],
    ],
)
def test_acyclic_dependencies_are_accepted(specs: list[JobSpec]) -> None:
    assert submit_all(*specs) is None


def test_long_dependency_cycle_is_abbreviated_in_the_error() -> None:
    count = 2_000
    specs = [dependent_job(f"j{n:04}", g=f"j{n + 1:04}/g") for n in range(count)]
    found = submit_all(*specs, dependent_job(f"j{count:04}", g="j0000/g"))
    assert found is not None
    names = found.message.partition(": ")[2].split(" → ")
    assert len(names) == PATH_SHOWN_MAX + 1
    assert (names[0], names[-2:]) == ("j2000/g", ["…", "j2000/g"])


def test_job_with_too_many_transitive_dependencies_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Machine("a")
    for number in range(20):
        groups = {f"g{index}": f"j{number + 1}/g0 j{number + 1}/g1" for index in range(3)}
        machine.submit(dependent_job(f"j{number}", **groups))
    head = dependent_job("head", g="j0/g0")
    with monkeypatch.context() as patch:
        patch.setattr(cycles, "DEPENDENCIES_MAX", 50)
        outcome = machine.submit(head)
    assert isinstance(outcome, Rejected) and outcome.reason is RejectReason.LIMIT
    assert "depend on more than 50 other groups" in outcome.message
    assert isinstance(machine.submit(head), JobAccepted)
