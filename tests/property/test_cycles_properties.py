"""Property tests that a job is rejected if and only if it would create a dependency cycle."""

from graphlib import CycleError, TopologicalSorter

from hypothesis import given, settings
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.job import JobSpec
from cube.model.outcome import Rejected
from tests.support.builders import Machine, group, job
from tests.support.examples import examples

JOBS = ["a", "b", "c", "d"]
GROUPS = ["x", "y"]


def specs() -> st.SearchStrategy[JobSpec]:
    names = st.sampled_from([f"{name}/{g}" for name in JOBS for g in GROUPS] + GROUPS)
    return st.builds(
        lambda name, deps: job(name, {g: group(depends_on=tuple(deps[g])) for g in GROUPS}),
        st.sampled_from(JOBS),
        st.fixed_dictionaries({g: st.lists(names, max_size=2, unique=True) for g in GROUPS}),
    )


def has_cycle(known: dict[str, JobSpec]) -> bool:
    edges = {
        (name, g): {
            (other or name, target)
            for other, _, target in (dependency.rpartition("/") for dependency in shape.depends_on)
        }
        for name, spec in known.items()
        for g, shape in spec.groups.items()
    }
    try:
        TopologicalSorter(edges).prepare()
    except CycleError:
        return True
    return False


def accepted(state: ClusterState) -> dict[str, JobSpec]:
    return {name: state.jobs[job_id].spec for name, job_id in state.job_names.items()}


@settings(max_examples=examples(300), deadline=None)
@given(st.lists(specs() | st.sampled_from(JOBS), min_size=2, max_size=12))
def test_job_is_rejected_if_and_only_if_it_would_create_a_dependency_cycle(
    steps: list[JobSpec | str],
) -> None:
    machine = Machine()
    for step in steps:
        if isinstance(step, str):
            machine.do(c.DeleteJob(step))
            continue
        if has_cycle({step.name: step}):
            continue  # the parser rejects cycles within one job
        would_be = accepted(machine.state) | {step.name: step}
        is_refused = isinstance(machine.submit(step), Rejected)
        assert is_refused == has_cycle(would_be)
        assert not has_cycle(accepted(machine.state))
