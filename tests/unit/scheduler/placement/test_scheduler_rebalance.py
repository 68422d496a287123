"""Tests for rebalancing, which moves a few tasks at a time until the cluster is balanced.

Each move starts the new task before stopping the old task.
"""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.job import (
    Affinity,
    JobSpec,
    JobType,
    MountSpec,
    MountType,
    Operator,
    Placement,
    PlacementPolicy,
    PortSpec,
    UpdatePolicy,
)
from cube.model.resources import Resources
from cube.scheduler.placement.rebalance import (
    CONCURRENT_MOVES_MAX,
    COOLDOWN_MS,
    REASON,
    ROUND_MS,
    all_moves,
    step,
)
from tests.fakes.scheduler_cluster import Cluster, one
from tests.support.builders import facts, group, job
from tests.support.examples import examples

SMALL = Resources(500, 1 << 20, 0)


def spec(name: str, count: int, **changes: Any) -> JobSpec:
    type_ = changes.pop("type", JobType.SERVICE)
    shape = {"resources": SMALL, "update": UpdatePolicy(min_healthy_ms=0)} | changes
    return job(name, one(count=count, **shape), type=type_)


def cluster_with_new_node(*specs: JobSpec) -> Cluster:
    """Return a cluster in which the jobs run on nodes a and b, and node c has just joined."""
    cluster = Cluster("a", "b")
    for each in specs:
        cluster.submit(each)
    run_until_stable(cluster)
    cluster.do(c.RegisterNode(facts("c")))
    run_until_stable(cluster)
    return cluster


def run_until_stable(cluster: Cluster) -> None:
    for _ in range(80):
        before = cluster.state.index
        cluster.plan()
        cluster.advance_tasks()
        cluster.now_ms += 1000
        if cluster.state.index == before:
            return
    raise AssertionError("no rest")


def counts(cluster: Cluster, name: str) -> list[int]:
    where = list(cluster.where(name).values())
    return [where.count(node) for node in ("a", "b", "c")]


def moves_in_progress(state: ClusterState) -> dict[tuple[str, str], int]:
    """Count the moves in progress (slots with two live tasks) by group."""
    slots: dict[tuple[str, str, int], int] = {}
    for task in state.tasks.values():
        if task.live:
            key = (task.job, task.group, task.slot)
            slots[key] = slots.get(key, 0) + 1
    found: dict[tuple[str, str], int] = {}
    for (name, group_name, _), count in slots.items():
        if count > 1:
            found[name, group_name] = found.get((name, group_name), 0) + 1
    return found


def test_rebalance_runs_only_on_request_and_spreads_tasks_evenly() -> None:
    cluster = cluster_with_new_node(spec("web", 6))
    assert counts(cluster, "web") == [3, 3, 0]
    assert len(all_moves(cluster.state, cluster.now_ms)) == 2
    assert cluster.do(c.StartRebalance()).changed  # type: ignore[union-attr]
    run_until_stable(cluster)
    assert counts(cluster, "web") == [2, 2, 2]
    assert cluster.state.rebalance_since_ms == 0
    moved = [task for task in cluster.live("web").values() if task.placed_reason == REASON]
    assert len(moved) == 2
    assert all(task.node_id == cluster.node("c") for task in moved)
    gone = [task for task in cluster.state.tasks.values() if task.desired_reason == REASON]
    assert len(gone) == 2


def test_rebalance_starts_when_a_node_joins_if_automatic_rebalancing_is_enabled() -> None:
    cluster = Cluster("a", "b")
    cluster.do(c.ChangeSettings(rebalance=True))
    cluster.submit(spec("web", 6))
    run_until_stable(cluster)
    cluster.do(c.RegisterNode(facts("c")))
    run_until_stable(cluster)
    assert counts(cluster, "web") == [2, 2, 2]


def test_rebalance_limits_concurrent_moves_and_keeps_all_replicas_serving() -> None:
    cluster = cluster_with_new_node(
        *(spec(f"web-{number}", 4, resources=Resources(100, 1, 0)) for number in range(6))
    )
    cluster.do(c.StartRebalance())
    most = 0
    for _ in range(200):
        before = cluster.state.index
        cluster.plan()
        moving = moves_in_progress(cluster.state)
        assert all(count == 1 for count in moving.values())
        most = max(most, len(moving))
        for number in range(6):
            found = cluster.state.job_named(f"web-{number}")
            assert found is not None
            serving = {task.slot for task in cluster.state.tasks_of_job(found.id) if task.serving}
            assert len(serving) == 4
        cluster.advance_tasks()
        cluster.now_ms += 1000
        if cluster.state.index == before:
            break
    assert most == CONCURRENT_MOVES_MAX
    assert all(sorted(counts(cluster, f"web-{number}")) == [1, 1, 2] for number in range(6))


def test_rebalance_evens_out_node_usage_even_if_every_group_has_a_single_task() -> None:
    cluster = cluster_with_new_node(
        *(spec(f"one-{number}", 1, resources=Resources(1000, 1, 0)) for number in range(8))
    )
    assert len(all_moves(cluster.state, cluster.now_ms)) == 2
    cluster.do(c.StartRebalance())
    run_until_stable(cluster)
    where = [cluster.where(f"one-{number}")[0] for number in range(8)]
    assert sorted(where.count(node) for node in ("a", "b", "c")) == [2, 3, 3]


def test_rebalance_skips_moves_that_barely_improve_the_balance() -> None:
    cluster = cluster_with_new_node(
        *(spec(f"one-{number}", 1, resources=Resources(100, 1, 0)) for number in range(8))
    )
    # Improving the balance by a tenth of a node's capacity does not justify a move.
    assert all_moves(cluster.state, cluster.now_ms) == []


@pytest.mark.parametrize(
    "changes",
    [
        {"type": JobType.BATCH},
        {"mounts": (MountSpec(MountType.VOLUME, "/d", "d"),)},
        {"ports": {"p": PortSpec(host=80)}, "count": 2},
        {"placement": Placement(policy=PlacementPolicy.BINPACK)},
        {"placement": Placement(policy=PlacementPolicy.GREEDY)},
    ],
)
def test_rebalance_skips_batch_and_binpack_tasks_and_tasks_with_volumes_or_fixed_ports(
    changes: dict[str, Any],
) -> None:
    cluster = cluster_with_new_node(spec("web", changes.pop("count", 6), **changes))
    assert all_moves(cluster.state, cluster.now_ms) == []


def test_rebalance_never_moves_a_task_in_violation_of_its_affinity() -> None:
    preference = Placement(affinities=(Affinity("node.name", Operator.IN, ("a", "b"), 50),))
    cluster = cluster_with_new_node(spec("web", 6, placement=preference))
    assert all_moves(cluster.state, cluster.now_ms) == []


def test_rebalanced_task_is_not_moved_again_during_cooldown() -> None:
    cluster = cluster_with_new_node(spec("web", 6))
    cluster.do(c.StartRebalance())
    run_until_stable(cluster)
    moved = {task.id for task in cluster.live("web").values() if task.placed_reason == REASON}
    for name in ("a", "b"):
        for task in list(cluster.live("web").values()):
            if task.node_id == cluster.node(name):
                cluster.do(c.SetEligibility(task.node_id, False))
                cluster.do(c.StopTask(task.id))
    run_until_stable(cluster)
    for name in ("a", "b"):
        cluster.do(c.SetEligibility(cluster.node(name), True))
    assert counts(cluster, "web") == [0, 0, 6]
    moves = all_moves(cluster.state, cluster.now_ms)
    assert moves
    assert not {move.task.id for move in moves} & moved
    assert len(all_moves(cluster.state, cluster.now_ms + COOLDOWN_MS)) >= len(moves)


shapes = st.builds(
    lambda count, cpu, over, policy: group(
        count=count,
        resources=Resources(cpu, 1 << 20, 0),
        update=UpdatePolicy(min_healthy_ms=0),
        placement=Placement(policy=policy, spread_over=over),
    ),
    st.integers(0, 5),
    st.sampled_from([0, 100, 700, 1500]),
    st.sampled_from([(), ("node.labels.zone",)]),
    st.sampled_from([None, PlacementPolicy.SPREAD, PlacementPolicy.BINPACK]),
)


@settings(max_examples=examples(50), deadline=None)
@given(
    st.lists(shapes, min_size=1, max_size=4),
    st.lists(st.sampled_from("xyz"), min_size=2, max_size=4),
)
def test_rebalance_converges_without_moving_tasks_back_and_forth(
    groups: list[Any], zones: list[str]
) -> None:
    cluster = Cluster()
    cluster.do(c.RegisterNode(facts("n0", labels={"zone": zones[0]})))
    cluster.submit(job("web", {f"g{number}": each for number, each in enumerate(groups)}))
    run_until_stable(cluster)
    for number, zone in enumerate(zones[1:], 1):
        cluster.do(c.RegisterNode(facts(f"n{number}", labels={"zone": zone})))
    cluster.do(c.StartRebalance())
    for _ in range(3):  # Repeat, because moved tasks become movable again after a while.
        run_until_stable(cluster)
        # A rebalancing round waits this long for a group that has not converged.
        cluster.now_ms += ROUND_MS
        run_until_stable(cluster)
        assert cluster.state.rebalance_since_ms == 0
        cluster.do(c.StartRebalance())
    run_until_stable(cluster)
    cluster.now_ms += COOLDOWN_MS
    assert step(cluster.state, cluster.now_ms)[0] == []
