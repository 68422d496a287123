"""Count the requests of each site, in total and for each recent step."""

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping

from cube.model.ids import JobId
from cube.model.network.site_traffic import STEP_MS, STEPS_MAX, RequestTally, SiteKey, SiteRequest

# The number of sites with a history, each of which takes up to 25 KB. Others have only totals.
SITES_MAX = 500

Tallies = Mapping[tuple[JobId, str, int], RequestTally]  # by job, site and the start of the step


def tallies_of(requests: Iterable[tuple[JobId, SiteRequest]]) -> Tallies:
    found: defaultdict[tuple[JobId, str, int], RequestTally] = defaultdict(RequestTally)
    for job_id, request in requests:
        found[job_id, request.site, request.at_ms // STEP_MS * STEP_MS].count(request)
    return found


class TrafficHistory:
    """The statistics of a node's sites. Tallies are replaced, not changed, so readers may keep them."""

    def __init__(self) -> None:
        self.totals: dict[SiteKey, RequestTally] = {}
        self._steps: dict[SiteKey, dict[int, RequestTally]] = {}

    def add(self, tallies: Tallies, sites: Container[SiteKey]) -> None:
        """Add the tallies of these sites, and ignore the others."""
        for (job_id, site, at_ms), tally in tallies.items():
            key = SiteKey(job_id, site)
            if key not in sites:
                continue
            self.totals[key] = self.totals.get(key, RequestTally()) + tally
            if key in self._steps or len(self._steps) < SITES_MAX:
                steps = self._steps.setdefault(key, {})
                steps[at_ms] = steps.get(at_ms, RequestTally()) + tally
                if len(steps) > STEPS_MAX:
                    del steps[next(iter(steps))]

    def keep_only(self, sites: Container[SiteKey]) -> None:
        self.totals = {key: tally for key, tally in self.totals.items() if key in sites}
        self._steps = {key: steps for key, steps in self._steps.items() if key in sites}

    def of(self, job_id: JobId) -> dict[str, dict[int, RequestTally]]:
        return {key.site: dict(steps) for key, steps in self._steps.items() if key.job_id == job_id}
