"""Groups that would wait for each other in a circle, across jobs. Within a job the parser says so; only
the state knows the other jobs.

Every job that is accepted was without a circle, so a new one goes through the job that is submitted.

A job that is not there waits for nothing, so the last member of a circle is refused. So is a job whose way
leads through more than 50,000 dependencies: that took the log's thread a second.
"""

from __future__ import annotations

from cube.model.job import JobSpec
from cube.model.outcome import Rejected, RejectReason
from cube.statemachine.draft import Draft

PATH_SHOWN_MAX = 12  # groups of a circle that are named
# What a job's groups wait for, directly or not, counted for each that waits: 30 ms of the log's thread.
WAITS_MAX = 50_000

_Place = tuple[str, str]  # job, group


def refusal(draft: Draft, spec: JobSpec) -> Rejected | None:
    """Why the job cannot have this spec: a circle that it would close; None: it closes none."""
    if not any(
        _leads_out(spec, name) for group in spec.groups.values() for name in group.depends_on
    ):
        return None
    done: set[_Place] = set()
    walk = _Walk(draft, spec)
    for group in spec.groups:
        circle = walk.circle((spec.name, group), done)
        if walk.is_too_long:
            return Rejected(
                RejectReason.LIMIT,
                f"the groups of {spec.name} would wait for more than {WAITS_MAX} others through depends_on",
            )
        if circle:
            shown = [f"{job}/{name}" for job, name in circle]
            if len(shown) > PATH_SHOWN_MAX:
                shown[PATH_SHOWN_MAX - 1 : -1] = ["…"]
            path = " → ".join(shown)
            return Rejected(RejectReason.REFUSED, f"depends_on would be a cycle: {path}")
    return None


def _leads_out(spec: JobSpec, dependency: str) -> bool:
    job, slash, _ = dependency.rpartition("/")
    return bool(slash) and job != spec.name


class _Walk:
    """Over what the groups of the job wait for. `is_too_long`: it was given up. Commands of earlier builds
    know no such bound (ClusterState.specs_bytes_max), and their logs must lead to the same state."""

    def __init__(self, draft: Draft, spec: JobSpec) -> None:
        self._draft = draft
        self._spec = spec
        self._left = WAITS_MAX if draft.specs_bytes_max else None
        self.is_too_long = False

    def circle(self, start: _Place, done: set[_Place]) -> list[_Place]:
        """Some circle that can be reached from `start`, its first member last again; or nothing.
        `done`: places from where none can be reached; more are added."""
        path = {start: self._next(start)}  # with what is left to look at; in order
        while path and not self.is_too_long:
            here = next(reversed(path))
            if not path[here]:
                del path[here]
                done.add(here)
                continue
            place = path[here].pop()
            if place in path:
                places = list(path)
                return [*places[places.index(place) :], place]
            if place not in done:
                path[place] = self._next(place)
        return []

    def _next(self, place: _Place) -> list[_Place]:
        """What the group waits for, the last one first. A job that is not there waits for nothing."""
        job_name, group_name = place
        job = None if job_name == self._spec.name else self._draft.job_named(job_name)
        known = self._spec if job_name == self._spec.name else (None if job is None else job.spec)
        group = None if known is None else known.groups.get(group_name)
        found: list[_Place] = []
        for dependency in () if group is None else reversed(group.depends_on):
            other, _, name = dependency.rpartition("/")
            found.append((other or job_name, name))
        if self._left is not None:
            self._left -= len(found)
            self.is_too_long = self._left < 0
        return found
