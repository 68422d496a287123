"""Tests that run the scheduler through long, reproducible sequences of random events.

The clusters are larger than those that Hypothesis generates.
"""

import random

import msgspec
import numpy as np
import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.explain import Obstacle
from cube.model.ids import JobId
from cube.model.job import (
    Affinity,
    Constraint,
    JobSpec,
    JobType,
    Operator,
    Placement,
    PlacementPolicy,
    PortSpec,
)
from cube.model.launch import DriverInfo
from cube.model.lifecycle import NodeStatus
from cube.model.resources import Resources
from cube.scheduler import filters, score
from cube.scheduler.filters import NodeSelector
from cube.scheduler.placement.mirror import NO_PLACE, NodeTable
from cube.scheduler.placement.node_scores import scores_for
from cube.scheduler.placement.place import Placer
from cube.scheduler.placement.vector import Demand, policy_cost, power, share
from cube.scheduler.plan import Scheduler
from tests.support.builders import Machine, facts, group, job
from tests.support.examples import examples
from tests.support.invariants import violations
from tests.support.naive_placement import marginal_unit
from tests.support.properties.scheduler import check_choices, happen, requests_of

MIB = 1 << 20
PORTS: list[dict[str, PortSpec]] = [
    {},
    {},
    {},
    {"p": PortSpec()},
    {"p": PortSpec(host=80)},
    {"b": PortSpec(), "a": PortSpec(host=20001)},
    {"a": PortSpec(host=80), "b": PortSpec(host=81)},
    {"b": PortSpec(host=81)},
]


def random_node(rng: random.Random, number: int, hosts: int) -> c.RegisterNode:
    return c.RegisterNode(
        facts(
            f"n{number:02}",
            advertise=f"host-{number % hosts}",
            capacity=Resources(
                rng.choice((2000, 8000, 30_000)), rng.choice((1000, 8000, 60_000)) * MIB, 1 << 33
            ),
            labels={"zone": rng.choice("abc"), "rack": rng.choice("12"), "id": str(number)},
            drivers={"process": DriverInfo("process", rng.random() > 0.05)},
            port_first=20000,
            port_last=rng.choice((20003, 20050)),
        )
    )


def random_job(rng: random.Random) -> c.SubmitJob:
    zone, rack, own = ("node.labels.zone",), ("node.labels.rack",), ("node.labels.id",)
    spread = rng.choice([(), (), (), zone, zone + rack, own])
    constraints = (Constraint("node.labels.zone", Operator.NE, rng.choice("abc")),)
    weight = rng.choice((-100, -50, 30, 50, 100))
    affinities = (Affinity("node.labels.rack", Operator.EQ, "1", weight),)
    shape = group(
        count=rng.choice((0, 1, 1, 2, 3, 5, 9, 20, 40, 90)),
        ports=rng.choice(PORTS),
        resources=Resources(
            rng.choice((0, 1, 10, 100, 333, 1500)), rng.choice((1, 8, 64, 300)) * MIB, 0
        ),
        command=(rng.choice(("one", "two")),),
        placement=Placement(
            policy=rng.choice([None, *PlacementPolicy]),
            spread_over=spread,
            max_per_node=rng.choice((0, 0, 0, 1, 2, 5)),
            constraints=rng.choice(((), constraints)),
            affinities=rng.choice(((), affinities)),
        ),
    )
    name = f"job-{rng.randrange(12)}"
    kind = rng.choice([JobType.SERVICE] * 4 + [JobType.BATCH, JobType.SYSTEM])
    groups = {"g": shape}
    if (
        kind is JobType.SERVICE and rng.random() > 0.6
    ):  # add a group that runs on every node, either alongside the existing group or in place of it
        groups[rng.choice("gh")] = msgspec.structs.replace(shape, everywhere=True)
    spec: JobSpec = job(name, groups, type=kind, priority=rng.choice((10, 50)))
    return c.SubmitJob(spec, JobId(name))


def random_step(rng: random.Random, machine: Machine, nodes: int, hosts: int) -> c.Body | str:
    node_id = rng.choice(sorted(machine.state.nodes))
    kind = rng.randrange(20)
    if kind < 9:
        return random_job(rng)
    if kind == 9:
        return c.DeleteJob(f"job-{rng.randrange(12)}")
    if kind < 14:
        return rng.choice(("run", "run", "fail", "reject", "complete", "end", "wait"))
    if kind < 16:
        status = rng.choice((NodeStatus.READY, NodeStatus.DOWN, NodeStatus.SUSPECT))
        return c.SetNodeStatus(1, node_id, status)
    if kind == 16:
        return c.SetDrain(node_id, rng.choice((None, None, 0, 60_000)))
    if kind == 17:
        return c.SetEligibility(node_id, rng.random() > 0.3)
    if kind == 18:
        return c.SetLabels(node_id, {"zone": rng.choice("abc")})
    return random_node(rng, rng.randrange(nodes + 3), hosts)


def check_columns(state: ClusterState, now_ms: int) -> None:
    """Assert that the vectorized node scan and the per-node filters accept the same nodes.

    The scan does not check whether a node has run out of ports. PortBook detects that condition
    later, when it assigns ports.
    """
    mirror = NodeTable()
    mirror.sync(state)
    placer = Placer(mirror, state.settings.policy, "seed")
    for request in requests_of(state, now_ms):
        found = scores_for(mirror, request, placer.demand_of(request), request.on_node)
        context = filters.context_of(state, request, now_ms)
        for row, node in enumerate(mirror.nodes):
            codes = {reason.code for reason in filters.reasons(context, node)}
            is_open = found.combined[row] != NO_PLACE
            assert is_open == (not codes - {Obstacle.PORT_RANGE}), (node.name, codes)


@pytest.mark.parametrize("seed", range(examples(30)))
def test_scheduler_invariants_hold_over_a_long_sequence_of_random_events(seed: int) -> None:
    """After each event, placements must match those of the naive scheduler. Caching must not change
    the plan, with or without change notifications. No placement may be rejected, and no resource
    may be assigned twice.
    """
    rng = random.Random(seed)
    machine = Machine()
    nodes = rng.choice((3, 12, 40))
    hosts = rng.choice((nodes, nodes, nodes // 2 + 1))
    for number in range(nodes):
        machine.do(random_node(rng, number, hosts))
    used, noted = Scheduler(), Scheduler()
    before, seen = machine.state, len(machine.steps)
    for number in range(40):
        happen(machine, random_step(rng, machine, nodes, hosts))
        check_columns(machine.state, machine.now_ms)
        for step in machine.steps[seen:]:
            noted.note(before, step.state, step.events)
            before = step.state
        seen = len(machine.steps)
        plans = [
            scheduler.plan(machine.state, machine.now_ms, 1, f"seed-{number}")
            for scheduler in (used, noted, Scheduler())
        ]
        assert plans[0] == plans[1] == plans[2]
        check_choices(machine.state, machine.now_ms, plans[0])
        if plans[0].command is not None and rng.random() > 0.2:
            outcome = machine.do(plans[0].command)
            assert getattr(outcome, "refused_count", None) == 0, outcome
        assert violations(machine.state) == []


@pytest.mark.parametrize(
    "policy", [p for p in PlacementPolicy if p is not PlacementPolicy.ROUNDROBIN]
)
def test_vectorized_and_scalar_placement_costs_are_bit_identical(policy: PlacementPolicy) -> None:
    rng = random.Random(7)
    capacity = [Resources(rng.randrange(0, 64_000), rng.randrange(0, 1 << 40)) for _ in range(999)]
    used = [
        Resources(
            rng.randrange(0, max(1, resources.cpu_milli * 2)),
            rng.randrange(0, max(1, resources.memory_bytes)),
        )
        for resources in capacity
    ]
    need = Resources(rng.randrange(1, 2000), rng.randrange(1, 1 << 32))

    def columns(values: list[Resources]) -> np.ndarray[tuple[int, int], np.dtype[np.int64]]:
        return np.array(
            [
                [resources.cpu_milli for resources in values],
                [resources.memory_bytes for resources in values],
            ],
            dtype=np.int64,
        )

    used_, capacity_, need_ = columns(used), columns(capacity), columns([need] * 999)
    grown = (power(share(need_[0], capacity_[0])), power(share(need_[1], capacity_[1])))
    powers = (power(share(used_[0], capacity_[0])), power(share(used_[1], capacity_[1])))
    assert powers[0].tolist() == [
        score.power(score.share(u.cpu_milli, k.cpu_milli))
        for u, k in zip(used, capacity, strict=True)
    ]
    assert abs(score.power(0.777) / score.BASE**0.777 - 1) < 1e-10
    unit = marginal_unit(list(zip(grown[0].tolist(), grown[1].tolist(), strict=True)))
    many = policy_cost(
        Demand(NodeSelector("", (), ()), need, policy),
        unit,
        used_,
        capacity_,
        lambda: powers,
        grown,
    )
    assert many.tolist() == [
        score.cost(policy, u, k, need, unit, 0) for u, k in zip(used, capacity, strict=True)
    ]
    assert int(many.min()) >= 0
    assert int(many.max()) <= score.COST_MAX
