"""Tests for node names, status changes and removal."""

import pytest

from cube.model import commands as c
from cube.model.events import NodeEvent
from cube.model.ids import NodeId
from cube.model.job import OnPartition
from cube.model.launch import STATE_FACT
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, NodeRegistered, Rejected, RejectReason
from cube.model.reasons import NodeReason
from cube.model.resources import Resources
from cube.statemachine import snapshot
from cube.statemachine.handlers import nodes as nodes_module
from tests.support.builders import Machine, facts, group, job
from tests.support.invariants import violations

N1 = NodeId("id-n1")


def register(machine: Machine, id_: str, name: str, **changes: object) -> str:
    outcome = machine.do(c.RegisterNode(facts(name, id=NodeId(id_), **changes)))
    assert isinstance(outcome, NodeRegistered), outcome
    assert violations(machine.state) == []
    return outcome.name


def test_duplicate_node_name_gets_a_numeric_suffix() -> None:
    machine = Machine()
    assert [register(machine, id_, "web") for id_ in "abc"] == ["web", "web-2", "web-3"]
    # Requesting the same name again keeps the assigned suffix.
    assert register(machine, "b", "web", version="2") == "web-2"


def test_name_suffix_of_a_removed_node_is_reused() -> None:
    machine = Machine()
    for id_ in "abc":
        register(machine, id_, "web")
    machine.do(c.SetNodeStatus(1, NodeId("b"), NodeStatus.DOWN))
    machine.do(c.RemoveNode(NodeId("b")))
    assert register(machine, "d", "web") == "web-2"


def test_renamed_node_frees_its_old_name() -> None:
    machine = Machine()
    register(machine, "a", "one")
    assert register(machine, "a", "two") == "two"
    assert register(machine, "b", "one") == "one"


def test_node_reregistering_under_its_suffixed_name_gets_no_second_suffix() -> None:
    machine = Machine()
    register(machine, "a", "web")
    assert register(machine, "b", "web") == "web-2"
    assert register(machine, "b", "web-2") == "web-2"


def test_node_renamed_to_a_name_in_use_gets_a_numeric_suffix() -> None:
    machine = Machine()
    register(machine, "a", "one")
    register(machine, "b", "two")
    assert register(machine, "b", "one") == "one-2"


def test_the_number_of_nodes_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes_module, "NODES_MAX", 2)
    machine = Machine("n1", "n2")
    outcome = machine.do(c.RegisterNode(facts("n3")))
    assert isinstance(outcome, Rejected)
    assert outcome.reason is RejectReason.LIMIT
    assert isinstance(machine.do(c.RegisterNode(facts("n1", version="2"))), NodeRegistered)


def test_registering_a_node_again_keeps_its_labels_and_cordon_and_status() -> None:
    machine = Machine("n1")
    machine.do(c.SetLabels(N1, {"zone": "a"}))
    machine.do(c.SetEligibility(N1, False))
    machine.do(c.SetNodeStatus(1, N1, NodeStatus.SUSPECT, "silent"))
    machine.do(c.RegisterNode(facts("n1", capacity=Resources(1, 1, 1), labels={"zone": "b"})))
    node = machine.state.nodes[N1]
    assert (node.label("zone"), node.eligible, node.status) == ("a", False, NodeStatus.SUSPECT)
    assert node.facts.capacity == Resources(1, 1, 1)
    before = machine.state.nodes
    machine.do(c.RegisterNode(node.facts))
    assert machine.state.nodes == before
    assert machine.steps[-1].events == ()


def test_repairing_a_nodes_copy_of_the_state_emits_one_event() -> None:
    machine = Machine("n1")
    messages = []
    for attributes in ({}, {STATE_FACT: "replaced 50"}, {STATE_FACT: "replaced 50", "a": "b"}, {}):
        machine.do(c.RegisterNode(facts("n1", attributes=attributes)))
        events = [event for event in machine.steps[-1].events if isinstance(event, NodeEvent)]
        messages += [event.message for event in events if event.kind == "state_copy"]
    assert messages == ["cluster state replaced at log entry 50"]


def test_cordon_and_drain_events_describe_the_effect_on_the_node() -> None:
    machine = Machine("n1")
    reported = []
    for body in (
        c.SetEligibility(N1, False),
        c.SetDrain(N1, 60_000),
        c.SetDrain(N1, None),
        c.SetEligibility(N1, True),
    ):
        machine.do(body)
        [event] = machine.steps[-1].events
        assert isinstance(event, NodeEvent)
        reported.append((event.kind, event.eligible, event.draining, event.message))
    assert reported == [
        ("eligibility", False, False, "is not accepting new tasks"),
        ("drain", False, True, "moving its tasks to other nodes"),
        ("drain", False, False, "ended"),
        ("eligibility", True, False, "is accepting new tasks again"),
    ]


@pytest.mark.parametrize(
    ("actor", "has_event"), [(f"leader:{N1}", True), ("leader:x", False), (N1, False)]
)
def test_raft_noop_emits_a_new_leader_event_only_if_proposed_by_a_registered_node(
    actor: str, has_event: bool
) -> None:
    machine = Machine("n1")
    before = machine.state
    machine.do(c.Noop(), actor=actor)
    assert [event.kind for event in machine.steps[-1].events] == ["leader"] * has_event  # type: ignore[union-attr]
    assert machine.state.nodes is before.nodes


def test_cordon_and_drain_and_labels_survive_a_restart_and_an_election_and_a_snapshot() -> None:
    machine = Machine("n1")
    machine.do(c.SetEligibility(N1, False))
    machine.do(c.SetDrain(N1, 60_000))
    machine.do(c.SetLabels(N1, {"zone": "a"}))
    before = machine.state.nodes[N1]
    machine.do(c.SetNodeStatus(1, N1, NodeStatus.DOWN, "silent"))
    machine.term = 2  # A new leader is elected, and the node restarts with a changed configuration.
    machine.do(c.RegisterNode(facts("n1", labels={"zone": "b", "disk": "ssd"})))
    machine.do(c.SetNodeStatus(2, N1, NodeStatus.READY))
    for state in (machine.state, snapshot.load(snapshot.dump(machine.state))):
        node = state.nodes[N1]
        assert (node.eligible, node.drain_deadline_ms) == (False, before.drain_deadline_ms)
        assert node.all_labels() == {"zone": "a", "disk": "ssd"}
        assert node.status is NodeStatus.READY
        assert not node.accepts_tasks


@pytest.mark.parametrize(
    "body",
    [
        c.SetNodeStatus(1, NodeId("no"), NodeStatus.DOWN),
        c.SetEligibility(NodeId("no"), True),
        c.SetDrain(NodeId("no"), 1),
        c.SetLabels(NodeId("no"), {}),
        c.RemoveNode(NodeId("no")),
    ],
)
def test_commands_on_a_missing_node_are_rejected_as_not_found(body: c.Body) -> None:
    outcome = Machine().do(body)
    assert isinstance(outcome, Rejected)
    assert outcome.reason is RejectReason.NOT_FOUND


def test_node_status_change_from_another_raft_term_is_rejected() -> None:
    machine = Machine("n1")
    outcome = machine.do(c.SetNodeStatus(0, N1, NodeStatus.DOWN))
    assert isinstance(outcome, Rejected)
    assert outcome.reason is RejectReason.STALE_TERM
    assert machine.state.nodes[N1].status is NodeStatus.READY


@pytest.mark.parametrize(
    ("body", "again"),
    [
        (c.SetNodeStatus(1, N1, NodeStatus.SUSPECT), c.SetNodeStatus(1, N1, NodeStatus.SUSPECT)),
        (c.SetEligibility(N1, False), c.SetEligibility(N1, False)),
        (c.SetLabels(N1, {"a": "b"}), c.SetLabels(N1, {"a": "b"})),
    ],
)
def test_repeating_a_node_command_changes_nothing(body: c.Body, again: c.Body) -> None:
    machine = Machine("n1")
    assert machine.do(body) == Done(changed=True)
    assert machine.do(again) == Done(changed=False)
    assert machine.steps[-1].events == ()


def test_drain_deadline_uses_the_clock_of_the_leader_and_a_drain_can_be_cancelled() -> None:
    machine = Machine("n1")
    assert machine.do(c.SetDrain(N1, None)) == Done(changed=False)
    assert machine.do(c.SetDrain(N1, 1000)) == Done(changed=True)
    assert machine.state.nodes[N1].drain_deadline_ms == machine.now_ms + 1000
    assert not machine.state.nodes[N1].accepts_tasks
    assert isinstance(machine.do(c.SetDrain(N1, -1)), Rejected)
    assert machine.do(c.SetDrain(N1, None)) == Done(changed=True)
    assert machine.state.nodes[N1].accepts_tasks


@pytest.mark.parametrize(
    ("reason", "later_ms"), [("no heartbeat for 3s", 0), (NodeReason.BRAKED, 1_000)]
)
def test_mass_failure_updates_the_status_timestamp_of_a_suspect_node(
    reason: str, later_ms: int
) -> None:
    """When most nodes fail at once, the leader keeps them suspect instead of marking them down.

    The state records when each node would have been marked down, because the node may hold leases
    until then.
    """
    machine = Machine("n1")
    machine.do(c.SetNodeStatus(1, N1, NodeStatus.SUSPECT, "gossip says dead"))
    at_ms = machine.state.nodes[N1].status_at_ms
    machine.now_ms += 1_000
    assert machine.do(c.SetNodeStatus(1, N1, NodeStatus.SUSPECT, reason)) == Done()
    node = machine.state.nodes[N1]
    assert (node.status_reason, node.status_at_ms) == (reason, at_ms + later_ms)


def test_node_cannot_be_removed_while_a_singleton_task_may_still_run_on_it() -> None:
    machine = Machine("n1", "n2")
    machine.submit(job("one", {"g": group(at_most_one=True, on_partition=OnPartition.STOP)}))
    machine.place("one", "g", (0, "n1", ()))
    machine.do(c.SetNodeStatus(1, N1, NodeStatus.DOWN, "silent"))
    machine.now_ms += 10_000
    outcome = machine.do(c.RemoveNode(N1))
    assert isinstance(outcome, Rejected)
    assert "one.g.0 may still be running on n1" in outcome.message
    machine.now_ms += 60_000
    assert machine.do(c.RemoveNode(N1)) == Done()


def test_node_kept_suspect_instead_of_down_during_a_mass_failure_can_be_removed() -> None:
    machine = Machine("n1", "n2")
    machine.do(c.SetNodeStatus(1, N1, NodeStatus.SUSPECT, NodeReason.BRAKED))
    assert machine.do(c.RemoveNode(N1)) == Done()
    assert N1 not in machine.state.nodes


@pytest.mark.parametrize(
    ("status", "may_go"),
    [
        (NodeStatus.READY, False),
        (NodeStatus.SUSPECT, False),
        (NodeStatus.DOWN, True),
        (NodeStatus.LEFT, True),
    ],
)
def test_node_can_be_removed_only_if_it_is_down_or_has_left(
    status: NodeStatus, may_go: bool
) -> None:
    machine = Machine("n1", "n2")
    machine.submit(job("web", {"g": group(count=2)}))
    machine.submit(job("old"))
    machine.place("web", "g", (0, "n1", ()), (1, "n2", ()))
    machine.place("old", "g", (0, "n1", ()))
    machine.do(c.SetNodeStatus(1, N1, status))
    machine.do(c.DeleteJob("old"))
    outcome = machine.do(c.RemoveNode(N1))
    if may_go:
        assert outcome == Done()
        assert {t.node_id for t in machine.state.tasks.values()} == {NodeId("id-n2")}
        assert set(machine.state.reserved) == {NodeId("id-n2")}
        # The job "old" was removed together with its last task.
        assert [j.name for j in machine.state.jobs.values()] == ["web"]
        assert register(machine, "new", "n1") == "n1"
    else:
        assert isinstance(outcome, Rejected)
        assert outcome.reason is RejectReason.REFUSED
        assert N1 in machine.state.nodes
    assert violations(machine.state) == []


def test_compromised_node_can_be_removed_while_up_and_holding_a_lease() -> None:
    machine = Machine("n1", "n2")
    machine.submit(job("one", {"g": group(at_most_one=True, on_partition=OnPartition.STOP)}))
    machine.place("one", "g", (0, "n1", ()))
    assert machine.do(c.RemoveNode(N1, compromised=True)) == Done()
    assert machine.state.trust.is_removed(N1)
    assert not machine.state.tasks
