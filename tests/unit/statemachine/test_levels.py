"""Tests for the feature level, which allows a feature only once every node supports it."""

import msgspec
import pytest

from cube.cluster.state_feed import StateFeed
from cube.manager.leader_loop import LevelWatch
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding.codec import encode_command
from cube.model.errors import TooOld
from cube.model.ids import ClusterId, CommandId, NodeId, TaskId
from cube.model.job import JobType
from cube.model.levels import LEVEL, SETTLED_MS, features_used, usable, versions
from cube.model.lifecycle import Health, TaskState
from cube.model.outcome import Done, Outcome, Rejected
from cube.statemachine.snapshot import dump, load
from tests.support.builders import Machine, facts, group, job

NEXT = LEVEL + 1


def register(machine: Machine, name: str, level: int) -> Outcome:
    return machine.do(c.RegisterNode(facts(name, level=level, version=f"0.{level}.0")))


def test_feature_level_rises_once_all_nodes_support_it_and_never_falls() -> None:
    machine = Machine("a")
    register(machine, "b", NEXT)
    outcome = machine.do(c.RaiseLevel(NEXT))
    assert isinstance(outcome, Rejected)
    assert outcome.message == f"level {NEXT} is not supported by a"
    register(machine, "a", NEXT)
    assert machine.do(c.RaiseLevel(NEXT)) == Done()
    assert machine.do(c.RaiseLevel(LEVEL)) == Done(changed=False)
    assert machine.state.level == NEXT
    assert machine.steps[-2].events[0].kind == "level"  # type: ignore[union-attr]

    for name in ("a", "new"):  # both a downgraded node and a joining node are rejected
        outcome = register(machine, name, LEVEL)
        assert isinstance(outcome, Rejected)
        assert "is too old for this cluster" in outcome.message


def test_leader_waits_for_a_settling_period_before_raising_the_feature_level() -> None:
    machine, watch = Machine("a"), LevelWatch()
    assert watch.next_level(machine.state, 0) is None
    register(machine, "a", NEXT)
    assert [watch.next_level(machine.state, at_ms) for at_ms in (1, SETTLED_MS)] == [None, None]
    assert watch.next_level(machine.state, SETTLED_MS + 1) == NEXT
    register(machine, "b", LEVEL)  # simulate a node joining or being downgraded
    assert watch.next_level(machine.state, SETTLED_MS + 2) is None
    register(machine, "b", NEXT)
    assert watch.next_level(machine.state, 2 * SETTLED_MS) is None
    assert watch.next_level(machine.state, 3 * SETTLED_MS) == NEXT
    machine.do(c.ChangeSettings(hold_level=True))
    assert watch.next_level(machine.state, 9 * SETTLED_MS) is None
    # This command was proposed before the leader saw that hold_level was set.
    outcome = machine.do(c.RaiseLevel(NEXT))
    assert isinstance(outcome, Rejected)
    machine.do(c.ChangeSettings(hold_level=False))
    assert watch.next_level(machine.state, 9 * SETTLED_MS) == NEXT
    machine.do(c.RaiseLevel(NEXT))
    assert watch.next_level(machine.state, 10 * SETTLED_MS) is None


def test_use_of_new_commands_and_fields_and_enum_values_is_detected() -> None:
    since = dict.fromkeys(
        ("StopJob", "GroupSpec.tmpfs_all", "GroupSpec.command", "GroupSpec.env", "JobType.CRON"), 2
    )
    assert list(features_used(c.StopJob("a"), since)) == ["StopJob"]
    assert list(features_used(c.StartJob("a"), since)) == []
    plain = group(command=())
    assert list(features_used(c.SubmitJob(job("a", {"g": plain}), "id"), since)) == []  # type: ignore[arg-type]
    full = job("a", {"g": group(command=("x",), env={"A": "1"})}, type=JobType.CRON)
    used = set(features_used(c.SubmitJob(full, "id"), since))  # type: ignore[arg-type]
    assert used == {"GroupSpec.command", "GroupSpec.env", "JobType.CRON"}


def test_command_that_needs_a_higher_feature_level_is_rejected_with_advice() -> None:
    since = {"StopJob": NEXT, "StartJob": 1}
    machine = Machine("old")
    register(machine, "new", NEXT)
    stop, start = c.StopJob("a"), c.StartJob("a")

    def rejection(state: ClusterState) -> str:
        return str(usable(state, stop, since))

    assert rejection(machine.state) == (
        "old runs an older version of Cube that does not support this; upgrade all nodes first"
    )
    assert usable(machine.state, start, since) is start
    register(machine, "old", NEXT)
    assert "try again later" in rejection(machine.state)
    machine.do(c.ChangeSettings(hold_level=True))
    assert "level=auto" in rejection(machine.state)
    machine.do(c.ChangeSettings(hold_level=False))
    machine.do(c.RaiseLevel(NEXT))
    assert usable(machine.state, stop, since) is stop


def test_fields_that_need_a_higher_feature_level_are_removed_from_node_reports() -> None:
    """Rejecting commands that contain newer fields would lose task reports. It would also prevent
    nodes from registering, which would keep the feature level from rising.
    """
    since = {"NodeFacts.images_full": NEXT, "TaskReport.reason": NEXT, "TaskState.LOST": NEXT}
    machine = Machine("a")
    node_facts = facts("a", images_full=True, level=NEXT)
    assert usable(machine.state, c.RegisterNode(node_facts), since) == c.RegisterNode(
        facts("a", level=NEXT)
    )
    plain = c.RegisterNode(facts("a"))
    assert usable(machine.state, plain, since) is plain
    report = c.TaskReport(TaskId("t"), 1, TaskState.RUNNING, Health.NONE, reason="new")
    command = c.ReportTasks(NodeId("id-a"), (report,))
    before = usable(machine.state, command, since)
    assert isinstance(before, c.ReportTasks)
    assert before.reports == (msgspec.structs.replace(report, reason=""),)
    lost = msgspec.structs.replace(report, state=TaskState.LOST)
    assert isinstance(usable(machine.state, c.ReportTasks(NodeId("id-a"), (lost,)), since), str)
    register(machine, "a", NEXT)
    machine.do(c.RaiseLevel(NEXT))
    assert usable(machine.state, command, since) is command


def test_new_cluster_starts_at_the_feature_level_of_its_first_node() -> None:
    """A new cluster has no older version to downgrade to, so it skips the ten-minute wait."""
    machine = Machine(state=ClusterState())
    body = c.InitCluster(ClusterId("x"), "x", level=NEXT)
    assert usable(machine.state, body, {"InitCluster": NEXT}) is body
    machine.do(body)
    assert machine.state.level == NEXT


def test_release_that_does_not_support_the_feature_level_raises_an_error_and_applies_nothing() -> (
    None
):
    machine = Machine("a")
    for level in (LEVEL, NEXT):
        register(machine, "a", level)
        machine.do(c.RaiseLevel(level))
    with pytest.raises(TooOld, match=f"uses level {NEXT}; this one supports up to level {LEVEL}"):
        load(dump(machine.state))
    tree = msgspec.msgpack.decode(dump(machine.state)[1:])
    tree["nodes"][0]["status"] = "a status of a later version"
    with pytest.raises(TooOld):
        load(b"\x01" + msgspec.msgpack.encode(tree))

    feed = StateFeed()
    raising = encode_command(
        c.Command(CommandId("k"), c.InitCluster(ClusterId("x"), "x", level=NEXT))
    )
    with pytest.raises(TooOld):
        feed.apply(1, 1, 1, raising)
    assert feed.state == ClusterState()


def test_version_warning_lists_the_nodes_running_each_version() -> None:
    assert versions([("a", "1"), ("b", "1")]) == versions([]) == ""
    assert versions([("a", "0.3.0"), ("c", "0.2.0"), ("b", "0.3.0")]) == (
        "nodes run different versions: a, b run 0.3.0, c runs 0.2.0"
    )
