"""The cluster's level: what may be used, because every node knows it."""

from __future__ import annotations

import msgspec
import pytest

from cube.cluster.state_feed import StateFeed
from cube.manager.level_watch import LevelWatch
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding.codec import encode_command
from cube.model.errors import TooOld
from cube.model.ids import ClusterId, CommandId, NodeId, TaskId
from cube.model.job import JobType
from cube.model.levels import LEVEL, SETTLED_MS, news_in, usable, versions
from cube.model.lifecycle import Health, TaskState
from cube.model.outcome import Done, Outcome, Rejected
from cube.statemachine.snapshot import dump, load
from tests.support.builders import Machine, facts, group, job

NEXT = LEVEL + 1


def register(machine: Machine, name: str, level: int) -> Outcome:
    return machine.do(c.RegisterNode(facts(name, level=level, version=f"0.{level}.0")))


def test_it_rises_once_every_node_knows_the_next_and_never_falls() -> None:
    machine = Machine("a")
    register(machine, "b", NEXT)
    refused = machine.do(c.RaiseLevel(NEXT))
    assert isinstance(refused, Rejected)
    assert refused.message == f"level {NEXT} is not known to a"
    register(machine, "a", NEXT)
    assert machine.do(c.RaiseLevel(NEXT)) == Done()
    assert machine.do(c.RaiseLevel(LEVEL)) == Done(changed=False)
    assert machine.state.level == NEXT
    assert machine.steps[-2].events[0].kind == "level"  # type: ignore[union-attr]

    for name in ("a", "new"):  # neither one that went back nor one that joins
        refused = register(machine, name, LEVEL)
        assert isinstance(refused, Rejected)
        assert "is too old for this cluster" in refused.message


def test_the_leader_waits_until_nobody_goes_back() -> None:
    machine, watch = Machine("a"), LevelWatch()
    assert watch.look(machine.state, 0) is None
    register(machine, "a", NEXT)
    assert [watch.look(machine.state, at_ms) for at_ms in (1, SETTLED_MS)] == [None, None]
    assert watch.look(machine.state, SETTLED_MS + 1) == NEXT
    register(machine, "b", LEVEL)  # another node joins, or this one has gone back
    assert watch.look(machine.state, SETTLED_MS + 2) is None
    register(machine, "b", NEXT)
    assert watch.look(machine.state, 2 * SETTLED_MS) is None
    assert watch.look(machine.state, 3 * SETTLED_MS) == NEXT
    machine.do(c.ChangeSettings(hold_level=True))
    assert watch.look(machine.state, 9 * SETTLED_MS) is None
    refused = machine.do(c.RaiseLevel(NEXT))  # decided before the leader heard of it
    assert isinstance(refused, Rejected)
    machine.do(c.ChangeSettings(hold_level=False))
    assert watch.look(machine.state, 9 * SETTLED_MS) == NEXT
    machine.do(c.RaiseLevel(NEXT))
    assert watch.look(machine.state, 10 * SETTLED_MS) is None


def test_what_is_new_is_found_wherever_it_is_used() -> None:
    since = dict.fromkeys(
        ("StopJob", "GroupSpec.tmpfs_all", "GroupSpec.command", "GroupSpec.env", "JobType.CRON"), 2
    )
    assert list(news_in(c.StopJob("a"), since)) == ["StopJob"]
    assert list(news_in(c.StartJob("a"), since)) == []
    plain = group(command=())
    assert list(news_in(c.SubmitJob(job("a", {"g": plain}), "id"), since)) == []  # type: ignore[arg-type]
    full = job("a", {"g": group(command=("x",), env={"A": "1"})}, type=JobType.CRON)
    used = set(news_in(c.SubmitJob(full, "id"), since))  # type: ignore[arg-type]
    assert used == {"GroupSpec.command", "GroupSpec.env", "JobType.CRON"}


def test_a_command_that_some_node_does_not_know_is_refused_with_what_to_do() -> None:
    since = {"StopJob": NEXT, "StartJob": 1}
    machine = Machine("old")
    register(machine, "new", NEXT)
    stop, start = c.StopJob("a"), c.StartJob("a")

    def told(state: ClusterState) -> str:
        return str(usable(state, stop, since))

    assert told(machine.state) == (
        "old runs an older version of Cube without this; upgrade all nodes first"
    )
    assert usable(machine.state, start, since) is start
    register(machine, "old", NEXT)
    assert "try again later" in told(machine.state)
    machine.do(c.ChangeSettings(hold_level=True))
    assert "level=auto" in told(machine.state)
    machine.do(c.ChangeSettings(hold_level=False))
    machine.do(c.RaiseLevel(NEXT))
    assert usable(machine.state, stop, since) is stop


def test_what_nodes_say_by_themselves_goes_without_what_is_new() -> None:
    """A node that could not register would keep the level from rising, and no report would ever arrive."""
    since = {"NodeFacts.images_full": NEXT, "TaskReport.reason": NEXT, "TaskState.LOST": NEXT}
    machine = Machine("a")
    told = facts("a", images_full=True, level=NEXT)
    assert usable(machine.state, c.RegisterNode(told), since) == c.RegisterNode(
        facts("a", level=NEXT)
    )
    plain = c.RegisterNode(facts("a"))
    assert usable(machine.state, plain, since) is plain
    report = c.TaskReport(TaskId("t"), 1, TaskState.RUNNING, Health.NONE, reason="new")
    news = c.ReportTasks(NodeId("id-a"), (report,))
    before = usable(machine.state, news, since)
    assert isinstance(before, c.ReportTasks)
    assert before.reports == (msgspec.structs.replace(report, reason=""),)
    lost = msgspec.structs.replace(report, state=TaskState.LOST)
    assert isinstance(usable(machine.state, c.ReportTasks(NodeId("id-a"), (lost,)), since), str)
    register(machine, "a", NEXT)
    machine.do(c.RaiseLevel(NEXT))
    assert usable(machine.state, news, since) is news


def test_a_new_cluster_uses_all_that_its_first_node_knows() -> None:
    """Nobody waits ten minutes to try what is new: there is no older version to go back to."""
    machine = Machine(state=ClusterState())
    body = c.InitCluster(ClusterId("x"), "x", level=NEXT)
    assert usable(machine.state, body, {"InitCluster": NEXT}) is body
    machine.do(body)
    assert machine.state.level == NEXT


def test_a_program_that_is_too_old_ends_and_applies_nothing() -> None:
    machine = Machine("a")
    for level in (LEVEL, NEXT):
        register(machine, "a", level)
        machine.do(c.RaiseLevel(level))
    with pytest.raises(TooOld, match=f"uses level {NEXT}; this one knows {LEVEL}"):
        load(dump(machine.state))
    tree = msgspec.msgpack.decode(dump(machine.state)[1:])
    tree["nodes"][0]["status"] = "a status of a later version"
    with pytest.raises(TooOld):
        load(b"\x01" + msgspec.msgpack.encode(tree))

    feed = StateFeed()
    raising = encode_command(c.Command(CommandId("k"), c.RaiseLevel(NEXT)))
    with pytest.raises(TooOld):
        feed.apply(1, 1, 1, raising)
    assert feed.state == ClusterState()


def test_nodes_of_different_versions_are_named() -> None:
    assert versions([("a", "1"), ("b", "1")]) == versions([]) == ""
    assert versions([("a", "0.3.0"), ("c", "0.2.0"), ("b", "0.3.0")]) == (
        "nodes run different versions: a, b run 0.3.0, c runs 0.2.0"
    )
