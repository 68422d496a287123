"""How much the specs of all jobs take together: they are in every node's memory, on its disk, and in each
snapshot. Each version counts, those of deleted jobs and of runs as well, with what is not at its default:
so releases agree.

At the limit, a new version drops the oldest ones of its job that nothing needs, and a run of a cron job
its finished predecessors; what then still adds to the sum is refused. A leader's plan is not. The limit
comes in SubmitJob and is kept in the state, so an older log is replayed without one.
"""

from __future__ import annotations

from collections.abc import Iterable

from cube.model.cluster import JobVersion
from cube.model.encoding.content import encode_content
from cube.model.job import JobSpec


def size_of(spec: JobSpec) -> int:
    return len(encode_content(spec))


def growth(before: Iterable[JobVersion], after: Iterable[JobVersion]) -> int:
    """By how many bytes the specs of the versions differ. Those that both have are not looked at."""
    if before is after:
        return 0
    counts: dict[int, int] = {}
    specs: dict[int, JobSpec] = {}
    for sign, versions in ((-1, before), (1, after)):
        for one in versions:
            specs[id(one.spec)] = one.spec
            counts[id(one.spec)] = counts.get(id(one.spec), 0) + sign
    return sum(count * size_of(specs[key]) for key, count in counts.items() if count)
