"""Detect depends_on cycles that span several jobs.

The parser detects cycles within a job, but it has no access to the other jobs. Accepted jobs have
no cycles, so a new cycle must pass through the submitted job. A job that does not exist yet has no
dependencies, so only the submission that completes a cycle is rejected. A job with more than 50,000
transitive dependencies is also rejected, because searching such a graph once blocked the Raft
thread for a second.
"""

from cube.model.job import JobSpec
from cube.model.outcome import Rejected, RejectReason
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.apps import shown_job

PATH_SHOWN_MAX = 12  # maximum number of groups shown for a cycle
# Limit on the direct and indirect dependency edges of a job's groups. Searching this many edges
# takes the Raft thread about 30 ms.
DEPENDENCIES_MAX = 50_000

_GroupRef = tuple[str, str]  # (job name, group name)


def refusal(draft: Draft, spec: JobSpec) -> Rejected | None:
    """Return a rejection if the spec would create a dependency cycle, or None otherwise."""
    if not any(
        _is_external(spec, name) for group in spec.groups.values() for name in group.depends_on
    ):
        return None
    done: set[_GroupRef] = set()
    walk = _Walk(draft, spec)
    for group in spec.groups:
        cycle = walk.find_cycle((spec.name, group), done)
        if walk.is_too_long:
            return Rejected(
                RejectReason.LIMIT,
                f"the groups of {spec.name} would depend on more than {DEPENDENCIES_MAX} other "
                "groups (depends_on)",
            )
        if cycle:
            ends = [*cycle[:-1][: PATH_SHOWN_MAX - 1], cycle[-1]]
            shown = [_shown_group(draft, job, name) for job, name in ends]
            if len(cycle) > PATH_SHOWN_MAX:
                shown.insert(-1, "…")
            path = " → ".join(shown)
            return Rejected(RejectReason.REFUSED, f"depends_on would create a cycle: {path}")
    return None


def _shown_group(draft: Draft, job: str, group: str) -> str:
    shown = shown_job(draft, job)
    return f"{job}/{group}" if shown == job else shown


def _is_external(spec: JobSpec, dependency: str) -> bool:
    job, slash, _ = dependency.rpartition("/")
    return bool(slash) and job != spec.name


class _Walk:
    """A depth-first search over the dependencies of a job's groups.

    `is_too_long` is set if the search hit its limit.
    """

    def __init__(self, draft: Draft, spec: JobSpec) -> None:
        self._draft = draft
        self._spec = spec
        self._remaining = DEPENDENCIES_MAX
        self.is_too_long = False

    def find_cycle(self, start: _GroupRef, done: set[_GroupRef]) -> list[_GroupRef]:
        """Return a cycle reachable from `start`, with its first group repeated at the end, or [].

        `done` holds the groups from which no cycle is reachable, and is updated in place.
        """
        # the current path, with each group's unvisited dependencies
        path = {start: self._dependencies(start)}
        while path and not self.is_too_long:
            current = next(reversed(path))
            if not path[current]:
                del path[current]
                done.add(current)
                continue
            group_ref = path[current].pop()
            if group_ref in path:
                places = list(path)
                return [*places[places.index(group_ref) :], group_ref]
            if group_ref not in done:
                path[group_ref] = self._dependencies(group_ref)
        return []

    def _dependencies(self, group_ref: _GroupRef) -> list[_GroupRef]:
        """Return the group's dependencies in reverse order. A missing job has none."""
        job_name, group_name = group_ref
        job = None if job_name == self._spec.name else self._draft.job_named(job_name)
        known = self._spec if job_name == self._spec.name else (None if job is None else job.spec)
        group = None if known is None else known.groups.get(group_name)
        dependencies: list[_GroupRef] = []
        for dependency in () if group is None else reversed(group.depends_on):
            other, _, name = dependency.rpartition("/")
            dependencies.append((other or job_name, name))
        self._remaining -= len(dependencies)
        self.is_too_long = self._remaining < 0
        return dependencies
