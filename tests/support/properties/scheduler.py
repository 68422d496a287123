"""Helpers for property/test_scheduler_properties.py, which other tests use too."""

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.lifecycle import Desired, TaskState
from cube.scheduler.plan_draft import Plan
from cube.scheduler.reconcile import reconcile
from cube.scheduler.work import PlacementRequest
from tests.support.builders import Machine
from tests.support.naive_placement import NaiveCluster


def happen(machine: Machine, what: c.Body | str) -> None:
    """Apply the event `what`, which is a command, a set of task reports or the passage of time."""
    if not isinstance(what, str):
        machine.do(what)
        return
    machine.now_ms += 700
    if what == "wait":
        machine.now_ms += 60_000
    tasks = sorted(machine.state.tasks.values(), key=lambda task: task.id)
    for number, task in enumerate(tasks):
        if task.state is TaskState.LOST or task.ended:
            continue
        if task.desired is not Desired.RUN:
            if what == "end":
                machine.report(task.id, "completed", exit_code=0, released=True)
        elif what == "run":
            machine.report(task.id, "running", handle="1")
        elif what == "fail" and number % 3 == 0:
            machine.report(task.id, "failed", exit_code=1, released=True, reason="exited")
        elif what == "reject" and number % 3 == 0 and task.state is TaskState.SCHEDULED:
            machine.report(task.id, "rejected", released=True, reason="image_missing")
        elif what == "complete" and number % 2 == 0 and task.state is TaskState.RUNNING:
            machine.report(task.id, "completed", exit_code=0, released=True)


def requests_of(state: ClusterState, now_ms: int) -> list[PlacementRequest]:
    order = sorted(
        state.jobs.values(),
        key=lambda one: (-one.spec.priority, one.created_at_ms, one.name, one.id),
    )
    return [request for one in order for request in reconcile(state, one, now_ms).requests]


def check_choices(state: ClusterState, now_ms: int, plan: Plan) -> None:
    """Assert that each task is placed on the node that a naive scan of all nodes would choose."""
    naive = NaiveCluster(state)
    placed = list(plan.command.placements) if plan.command else []
    nodes = plan.command.nodes if plan.command else ()
    for request in requests_of(state, now_ms):
        placement_made = None
        if (
            placed
            and (placed[0].job_id, placed[0].group) == (request.job.id, request.group)
            and set(placed[0].slots) <= set(request.slots)
        ):
            placement_made = placed.pop(0)
        hosts = (
            placement_made.ports if placement_made is not None and placement_made.ports else None
        )
        slots = () if placement_made is None else placement_made.slots
        if not request.only_on:
            assert slots == request.slots[: len(slots)]
        for at, slot in enumerate(slots):
            assert placement_made is not None
            node_id = nodes[placement_made.node_at[at]]
            if request.only_on:
                assert node_id == request.only_on[request.slots.index(slot)]
                assert naive.fits(request, state.nodes[node_id], naive.on_node(request))
            else:
                assert naive.best(request) == node_id
            naive.take(request, node_id, hosts[at] if hosts else ())
        for slot in request.slots:
            if slot in slots:
                continue
            if request.only_on:
                only = state.nodes[request.only_on[request.slots.index(slot)]]
                assert not naive.fits(request, only, naive.on_node(request))
            else:
                assert naive.best(request) is None
    assert not placed
