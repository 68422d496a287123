"""Tests that a plan stops no tasks if the change that prompted it is undone before it commits."""

import pytest

from cube.model import commands as c
from cube.model.ids import JobId, NodeId
from cube.model.job import UpdateOrder, UpdatePolicy
from cube.model.lifecycle import Desired
from cube.scheduler.plan import Scheduler
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import Machine, group, job

DRAIN = c.SetDrain(NodeId("id-n1"), 600_000)
AT_ONCE = c.SetDrain(NodeId("id-n1"), 0)
END_OF_DRAIN = c.SetDrain(NodeId("id-n1"), None)


def web(**changes: object) -> c.SubmitJob:
    return c.SubmitJob(job("web", {"g": group(**{"count": 2} | changes)}), JobId("id"))


@pytest.mark.parametrize(
    ("change", "back"),
    [
        (web(count=1), web()),
        (web(env={"A": "b"}), web()),
        (DRAIN, END_OF_DRAIN),
        (AT_ONCE, END_OF_DRAIN),
    ],
)
@pytest.mark.parametrize("is_overtaken", [True, False])
def test_task_is_not_stopped_if_the_triggering_change_is_undone_before_the_plan_commits(
    change: c.Body, back: c.Body, is_overtaken: bool
) -> None:
    machine = Machine("n1", "n2")
    machine.do(web())
    machine.place("web", "g", (0, "n1", ()), (1, "n1", ()))
    for id_ in tuple(machine.state.tasks):
        machine.report(id_, "running")
    machine.do(change)
    plan = Scheduler().plan(machine.state, machine.now_ms, machine.term, "seed").command
    assert plan is not None and plan.stops
    if is_overtaken:
        machine.do(back)
    machine.do(plan)
    stopping = [task for task in machine.state.tasks.values() if task.desired is Desired.STOP]
    assert bool(stopping) is not is_overtaken


def test_replaced_task_still_stops_after_the_drain_is_cancelled() -> None:
    """The replacement is already running, so one of the two tasks must stop for the job to converge."""
    cluster = Cluster("n1", "n2")
    start_first = UpdatePolicy(min_healthy_ms=0, order=UpdateOrder.START_FIRST)
    cluster.submit(job("web", {"g": group(update=start_first)}))
    cluster.settle()
    [old] = cluster.live("web").values()
    cluster.do(c.SetDrain(old.node_id, 600_000))
    cluster.plan()
    cluster.advance_tasks()
    cluster.do(c.SetDrain(old.node_id, None))
    cluster.settle()
    [new] = cluster.live("web").values()
    assert new.node_id != old.node_id
