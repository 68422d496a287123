"""Property tests that a job's cached status and slot counts match those computed from scratch."""

from hypothesis import given, settings

from cube.api.slots import SlotsOfJobs, slots_of_job
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.statemachine.apply import apply
from tests.property.histories import histories
from tests.support.examples import examples


@settings(max_examples=examples(100), deadline=None)
@given(histories())
def test_cached_job_summary_matches_a_summary_computed_from_scratch(
    entries: list[c.Entry],
) -> None:
    state, cache = ClusterState(), SlotsOfJobs()
    for entry in entries:
        state = apply(state, entry).state
        for job in state.jobs.values():
            full = slots_of_job(state, job)
            summary = cache.summary(state, job)
            assert (summary.groups, summary.status) == (full.groups, full.status)
            assert cache.of(state, job) == full
