"""Properties of the autoscaler in a closed loop with the scheduler and the state machine."""

import itertools
import math
import random

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.fakes.autoscaled_cluster import TARGET_MILLI, AutoscaledCluster, spec
from tests.support.invariants import violations
from tests.support.virtual_time import run_virtual

LOADS = st.integers(0, 7_000)


def is_right(count: int, load_milli: int, lowest: int, highest: int) -> bool:
    """Return True if Kubernetes' formula, with its tolerance, would leave the count as it is."""
    ratio = load_milli / count / TARGET_MILLI
    wanted = min(highest, max(lowest, math.ceil(load_milli / TARGET_MILLI)))
    # The simulation rounds each task's share down to whole millicores.
    return count == wanted or abs(ratio - 1) <= 0.105


@settings(max_examples=15, deadline=None)
@given(
    lowest=st.integers(1, 4),
    span=st.integers(0, 10),
    loads=st.lists(LOADS, min_size=1, max_size=2),
    phase_s=st.integers(0, 4),
    start_s=st.integers(0, 10),
)
def test_count_moves_one_way_to_the_right_value_after_each_step(
    lowest: int, span: int, loads: list[int], phase_s: int, start_s: int
) -> None:
    async def main() -> None:
        highest = lowest + span
        cluster = AutoscaledCluster(spec(lowest, highest), start_s=start_s)
        assert set(await cluster.run(20 + phase_s, 0)) == {lowest}
        for load in loads:
            before = cluster.count
            counts = await cluster.run(341, load)
            assert is_right(counts[-1], load, lowest, highest)
            if counts[-1] >= before:
                assert set(counts[29:]) == {counts[-1]}
                assert set(counts) <= {before, counts[-1]}
            else:
                assert set(counts[:290]) == {before}
                assert counts == sorted(counts, reverse=True)
        assert cluster.job.version == 1
        assert not violations(cluster.state)

    run_virtual(main())


@settings(max_examples=5, deadline=None)
@given(seed=st.integers(0, 1_000), period_s=st.integers(3, 60))
def test_count_never_falls_within_five_minutes_of_rising(seed: int, period_s: int) -> None:
    async def main() -> None:
        cluster, rng = AutoscaledCluster(spec(1, 12)), random.Random(seed)
        counts: list[int] = []
        while len(counts) < 700:
            counts += await cluster.run(period_s, rng.randrange(6_000))
        risen_at = 0
        for second, (before, after) in enumerate(itertools.pairwise(counts), 1):
            risen_at = second if after > before else risen_at
            assert after >= before or second - risen_at >= 299

    run_virtual(main())
