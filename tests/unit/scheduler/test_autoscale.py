"""Tests for the autoscaler's formula."""

import pytest

from cube.model.autoscaling import Autoscale, CpuSample, ScaleReason
from cube.model.ids import TaskId
from cube.model.lifecycle import Health
from cube.scheduler.autoscale import Load, is_warm, rates, recommend
from tests.support.builders import World, job_spec

MISSING, UNREADY = "missing", "unready"


@pytest.mark.parametrize(
    ("target", "slots", "count", "reason"),
    [
        # Kubernetes' documentation, "Algorithm details": 200m against 100m doubles, 50m halves.
        (100, [200] * 4, 8, ScaleReason.ABOVE_TARGET),
        (100, [50] * 4, 2, ScaleReason.BELOW_TARGET),
        # Its announcement of a configurable tolerance: 50 replicas at 90 % against 75 % become 60.
        (750, [900] * 50, 60, ScaleReason.ABOVE_TARGET),
        # Its tests ScaleUp and ScaleUpUnreadyLessScale.
        (300, [300, 500, 700], 5, ScaleReason.ABOVE_TARGET),
        (300, [UNREADY, 500, 700], 4, ScaleReason.ABOVE_TARGET),
        # The documented tolerance of 0.1.
        (100, [110] * 20, 20, ScaleReason.ON_TARGET),
        (100, [111] * 20, 23, ScaleReason.ABOVE_TARGET),
        (100, [90] * 20, 20, ScaleReason.ON_TARGET),
        (100, [89] * 20, 18, ScaleReason.BELOW_TARGET),
        # When scaling up, tasks without figures count as idle, which must not reverse the direction.
        (100, [400, MISSING], 4, ScaleReason.ABOVE_TARGET),
        (100, [150, UNREADY, UNREADY], 3, ScaleReason.NOT_READY),
        (100, [0, 0, 0, MISSING], 4, ScaleReason.NO_FIGURES),
        (100, [UNREADY] * 3, 3, ScaleReason.NO_FIGURES),
        (100, [50, 50, UNREADY, UNREADY], 1, ScaleReason.BELOW_TARGET),
        (100, [UNREADY, 10, 10, 10], 2, ScaleReason.BELOW_TARGET),
        (100, [UNREADY, 10], 2, ScaleReason.NOT_READY),
        (100, [0], 1, ScaleReason.AT_MIN),
        (10, [2000], 100, ScaleReason.AT_MAX),
    ],
)
def test_recommendation(
    target: int, slots: list[int | str], count: int, reason: ScaleReason
) -> None:
    load = Load(
        count=len(slots),
        reserved_milli=1000,
        used_milli={slot: used for slot, used in enumerate(slots) if isinstance(used, int)},
        serving=tuple(slot for slot, used in enumerate(slots) if used != UNREADY),
        placed=len(slots),
    )
    found = recommend(Autoscale(1, 100, target), load)
    assert (found.count, found.reason) == (count, reason)


@pytest.mark.parametrize(
    ("attempt", "at_ms", "cpu_ms", "milli"),
    [
        (1, 15_000, 3_500, 500),
        (2, 15_000, 3_500, None),
        (1, 15_000, 900, None),
        (1, 10_100, 3_500, None),
        (1, 900_000, 3_500, None),
    ],
)
def test_restart_or_clock_jump_gives_no_figure(
    attempt: int, at_ms: int, cpu_ms: int, milli: int | None
) -> None:
    id_ = TaskId("t")
    before, after = CpuSample(id_, 1, 10_000, 1_000), CpuSample(id_, attempt, at_ms, cpu_ms)
    assert rates({id_: before}, {id_: after}).get(id_) == milli


@pytest.mark.parametrize(
    ("reports", "is_measured"),
    [
        ([(1, Health.UNHEALTHY, "unhealthy")], False),
        ([(1, Health.HEALTHY, ""), (1, Health.UNHEALTHY, "unhealthy")], True),
        ([(1, Health.HEALTHY, ""), (2, Health.UNKNOWN, "")], False),
        ([(1, Health.HEALTHY, ""), (2, Health.UNKNOWN, "check_failing")], True),
    ],
)
def test_young_task_that_fails_its_check_is_measured_only_if_it_was_healthy_before(
    reports: list[tuple[int, Health, str]], is_measured: bool
) -> None:
    world, spec = World(), job_spec(web={"checks": [{"type": "exec", "command": ["true"]}]})
    world.submit(spec)
    [task] = world.assign("shop", "web", [0])
    for attempt, health, reason in reports:
        task = world.report(task, "running", attempt, health=health, reason=reason)
    assert is_warm(spec.groups["web"], task, world.state.now_ms + 60_000) is is_measured
