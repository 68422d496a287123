"""Property tests for the state machine, using arbitrary commands in arbitrary order."""

import os
import subprocess
import sys
from pathlib import Path

from hypothesis import assume, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding import codec
from cube.model.ids import CommandId
from cube.model.levels import OLDEST_LEVEL, SINCE, features_used, usable
from cube.model.lifecycle import may_move
from cube.model.network.floating import LeaseAddress
from cube.model.outcome import Rejected, RejectReason
from cube.statemachine.apply import apply
from cube.statemachine.content import content_digest
from cube.statemachine.snapshot import digest, dump, load
from tests.property.histories import histories
from tests.support.examples import examples
from tests.support.invariants import overcommitted, violations


def run(entries: list[c.Entry], state: ClusterState | None = None) -> ClusterState:
    state = state or ClusterState()
    for entry in entries:
        state = apply(state, entry).state
    return state


@settings(max_examples=examples(300), deadline=None)
@given(histories())
def test_invariants_hold_for_any_sequence_of_commands(entries: list[c.Entry]) -> None:
    state = ClusterState()
    for entry in entries:
        before = state
        step = apply(before, entry)
        state = step.state
        assert state.index == entry.index
        is_corrected = isinstance(entry.command.body, c.CorrectTime)
        assert state.now_ms >= before.now_ms or is_corrected
        assert violations(state) == []
        assert overcommitted(state) == []
        for job_id in state.tasks_by_job:
            # cache the job's task counts, so that the next state updates them incrementally
            state.tally_of_job(job_id)
        for job_id in {*before.tasks_by_job, *state.tasks_by_job}:
            # callers assume that the tasks are unchanged if ids_of_job() returns the same object
            if before.ids_of_job(job_id) is state.ids_of_job(job_id):
                assert before.tasks_of_job(job_id) == state.tasks_of_job(job_id)
        for id_, task in state.tasks.items():
            old = before.tasks.get(id_)
            if old is not None and (old.state, old.attempt) != (task.state, task.attempt):
                assert may_move(old.state, old.attempt, task.state, task.attempt)
            if old is not None:
                assert not (old.released and not task.released)
                assert (old.node_id, old.slot, old.resources, old.ports, old.number) == (
                    task.node_id, task.slot, task.resources, task.ports, task.number,
                )  # fmt: skip
        if isinstance(step.outcome, Rejected):
            assert (state.tasks, state.jobs, state.nodes, state.trust, state.repositories) == (
                before.tasks,
                before.jobs,
                before.nodes,
                before.trust,
                before.repositories,
            )
            assert step.events == ()


@settings(max_examples=examples(100), deadline=None)
@given(histories(), st.integers(0, 40))
def test_replaying_the_full_log_gives_the_same_state_as_a_snapshot_followed_by_later_entries(
    entries: list[c.Entry], cut: int
) -> None:
    head, tail = entries[:cut], entries[cut:]
    restored = load(dump(run(head)))
    assert restored == run(head)
    assert digest(run(tail, restored)) == digest(run(entries))
    assert content_digest(run(tail, restored)) == content_digest(run(entries))
    assert run(tail, restored) == run(entries)


@settings(max_examples=examples(100), deadline=None)
@given(histories(), st.data())
def test_applying_a_command_a_second_time_has_no_effect(
    entries: list[c.Entry], data: st.DataObject
) -> None:
    state = run(entries)
    repeated = data.draw(st.sampled_from(entries))
    # Leases are not remembered, because their serials prevent repeats.
    same_id = [entry.command for entry in entries if entry.command.id == repeated.command.id]
    assume(not any(isinstance(command.body, LeaseAddress) for command in same_id))
    # the outcome of the first command that used this id
    first = state.outcomes[repeated.command.id]
    step = apply(state, c.Entry(state.index + 1, 2, state.now_ms + 5, repeated.command))
    assert step.outcome == first.outcome
    assert step.index == first.index
    assert step.events == ()
    assert (step.state.tasks, step.state.jobs, step.state.nodes, step.state.outcomes) == (
        state.tasks, state.jobs, state.nodes, state.outcomes,
    )  # fmt: skip


@given(histories())
@settings(max_examples=examples(50), deadline=None)
def test_commands_round_trip_through_the_codec(entries: list[c.Entry]) -> None:
    for entry in entries:
        data = codec.encode_command(entry.command)
        assert codec.decode_command(data) == entry.command


@settings(max_examples=examples(100), deadline=None)
@given(histories())
def test_state_uses_nothing_newer_than_the_level_of_its_cluster(entries: list[c.Entry]) -> None:
    state = ClusterState()
    for entry in entries:
        body = usable(state, entry.command.body)
        if isinstance(body, c.InitCluster):
            body = replace(body, level=OLDEST_LEVEL)
        if isinstance(body, str | c.RaiseLevel):
            body = c.Noop()
        state = apply(state, replace(entry, command=replace(entry.command, body=body))).state
        records = [one for of_job in state.volumes.values() for one in of_job.values()]
        parts = [state, *state.nodes.values(), *state.jobs.values(), *records]
        assert list(features_used(parts, SINCE)) == []


def test_reusing_an_idempotency_key_with_a_different_body_is_rejected() -> None:
    state = run([c.Entry(1, 1, 1, c.Command(CommandId("k"), c.Noop(), "", "digest-1"))])
    step = apply(state, c.Entry(2, 1, 2, c.Command(CommandId("k"), c.Noop(), "", "digest-2")))
    assert isinstance(step.outcome, Rejected)
    assert step.outcome.reason is RejectReason.KEY_REUSED


DIGEST_PROGRAM = """
from tests.support.builders import Machine, job, group, facts
from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from cube.statemachine.content import content_digest
from cube.statemachine.snapshot import digest
m = Machine(*[f"n{i}" for i in range(20)])
for i in range(30):
    env = {f"K{j}": "v" for j in range(9)}
    m.submit(job(f"job{i}", {f"g{k}": group(count=3, env=env) for k in range(4)}))
    m.place(f"job{i}", "g1", *[(s, f"n{(i + s) % 20}", ()) for s in range(3)])
m.do(c.SetNodeStatus(1, "id-n3", NodeStatus.DOWN, "test"))
m.do(c.DeleteJob("job7"))
m.do(c.StopJob("job8"))
print(digest(m.state) + content_digest(m.state), hash("x"))
"""


def test_state_digest_does_not_depend_on_the_hash_seed() -> None:
    root = Path(__file__).resolve().parents[2]
    outputs = []
    for seed in ("1", "2"):
        result = subprocess.run(
            [sys.executable, "-c", DIGEST_PROGRAM],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": str(root)},
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        )
        outputs.append(result.stdout.split())
    assert outputs[0][0] == outputs[1][0]
    assert outputs[0][1] != outputs[1][1], "the seeds made no difference: the test proves nothing"
