"""Measure the total size of all job specs.

The size is limited because the specs are in every node's memory, on its disk and in each snapshot.
Every version counts, including those of deleted jobs and of cron runs. Fields with default values
are left out, so that all releases compute the same size.

When the limit is reached, a new job version evicts the job's oldest unused versions, and a new cron
run evicts earlier finished runs. A command that still increases the total is rejected, unless it is
a leader's plan.
"""

from collections.abc import Iterable

from cube.model.checkouts import Checkout
from cube.model.cluster import JobVersion
from cube.model.derived import once_per_object
from cube.model.encoding.content import encode_content
from cube.model.job import JobSpec

BYTES_MAX = 64 << 20


# cached because changing a secret gives up to JOBS_MAX_EACH jobs a new version with an unchanged
# spec
@once_per_object
def size_of(spec: JobSpec | Checkout) -> int:
    return len(encode_content(spec))


def growth(before: Iterable[JobVersion], after: Iterable[JobVersion]) -> int:
    """Return the change in total spec size in bytes. Specs that did not change are not measured."""
    if before is after:
        return 0
    counts: dict[int, int] = {}
    specs: dict[int, JobSpec | Checkout] = {}
    for sign, versions in ((-1, before), (1, after)):
        for version in versions:
            for part in (version.spec, version.checkout):
                if part is not None:
                    specs[id(part)] = part
                    counts[id(part)] = counts.get(id(part), 0) + sign
    return sum(count * size_of(specs[key]) for key, count in counts.items() if count)
