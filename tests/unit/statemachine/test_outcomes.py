"""Tests for cached command outcomes, and for the data that `apply` records about each log entry."""

import pytest

from cube.model import commands as c
from cube.model.ids import ClusterId, CommandId, JobId
from cube.model.outcome import Done, JobAccepted, Rejected, RejectReason
from cube.statemachine import apply as apply_module
from cube.statemachine.snapshot import dump, load
from tests.support.builders import Machine, job
from tests.support.invariants import violations


def test_oldest_command_result_is_evicted_when_the_deduplication_cache_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(apply_module, "OUTCOMES_MAX", 3)
    machine = Machine()
    for number in range(5):
        machine.do(c.Noop(), command_id=f"c{number}")
        assert len(machine.state.outcomes) <= 3
        assert violations(machine.state) == []
    assert sorted(machine.state.outcomes) == ["c2", "c3", "c4"]
    before = machine.state.outcomes
    machine.do(c.Noop(), command_id="c2")  # A retry does not refresh the command's cache entry.
    assert machine.state.outcomes == before
    machine.do(c.Noop(), command_id="c5")
    assert sorted(machine.state.outcomes) == ["c3", "c4", "c5"]
    restored = Machine(state=load(dump(machine.state)))
    restored.do(c.Noop(), command_id="c6")
    assert sorted(restored.state.outcomes) == ["c4", "c5", "c6"]


def test_repeated_command_returns_the_first_outcome_and_its_index() -> None:
    machine = Machine()
    body = c.SubmitJob(job("web"), JobId("j"))
    first = machine.do(body, command_id="k", digest="d")
    index = machine.state.index
    machine.do(c.DeleteJob("web"))
    again = machine.do(body, command_id="k", digest="d")
    assert isinstance(first, JobAccepted)
    assert again == first
    assert machine.steps[-1].index == index
    assert machine.state.index == index + 2
    assert machine.state.job_named("web") is None


def test_repeated_command_returns_the_original_rejection() -> None:
    machine = Machine()
    rejection = machine.do(c.StopJob("web"), command_id="k")
    machine.submit(job("web"))
    assert machine.do(c.StopJob("web"), command_id="k") == rejection
    assert isinstance(rejection, Rejected)


def test_idempotency_key_reused_with_another_body_is_rejected() -> None:
    machine = Machine()
    machine.do(c.SubmitJob(job("a"), JobId("a")), command_id="k", digest="1")
    outcome = machine.do(c.SubmitJob(job("b"), JobId("b")), command_id="k", digest="2")
    assert isinstance(outcome, Rejected)
    assert outcome.reason is RejectReason.KEY_REUSED
    assert machine.state.job_named("b") is None
    remembered = machine.state.outcomes[CommandId("k")]
    assert remembered.digest == "1"


def test_initializing_a_cluster_a_second_time_is_rejected() -> None:
    machine = Machine()
    outcome = machine.do(c.InitCluster(ClusterId("other"), "other"))
    assert isinstance(outcome, Rejected)
    assert (machine.state.cluster_id, machine.state.cluster_name) == ("cluster-1", "test")


def test_state_clock_never_goes_backwards() -> None:
    machine = Machine()
    latest = machine.now_ms
    machine.now_ms -= 1000
    assert machine.do(c.Noop()) == Done(changed=False)
    assert machine.state.now_ms == latest
    machine.do(c.Noop(), command_id="again")
    machine.do(c.Noop(), command_id="again")
    assert machine.state.now_ms == latest
