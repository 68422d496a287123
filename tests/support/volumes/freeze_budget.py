"""A cluster whose standby runs its rounds as the freeze budget allows."""

from collections.abc import Iterable

from msgspec.structs import replace

from cube.api.attention import findings
from cube.api.slots import SlotsOfJobs
from cube.model.findings import Finding, MaxLossUnmet, StandbyBehind
from cube.model.job import JobSpec, VolumeOptions
from cube.model.outcome import Done
from cube.model.storage.standbys import BusyFile
from cube.volumes.core.standby_rounds import round_gap_ms
from tests.support.failovers import StandbyCluster, database

ROUND_MS = 3_000  # without the freeze


def project(*names: str, max_loss_ms: int = 60_000) -> JobSpec:
    return replace(database(*names, options=VolumeOptions()), max_loss_ms=max_loss_ms)


class Paced(StandbyCluster):
    """A cluster whose rounds run when they are due."""

    took_ms = 0

    def gap_ms(self) -> int:
        return round_gap_ms(self.state, self.volume_set(), self.standby, self.took_ms)

    def rounds(self, freezes_ms: Iterable[int], busy: BusyFile | None = None) -> list[int]:
        """Run a round for each freeze, and return the age of the copy that each replaces."""
        ages_ms = []
        for freeze_ms in freezes_ms:
            self.now_ms += self.gap_ms()
            self.took_ms = freeze_ms + ROUND_MS
            record = self.next_round(age_ms=self.took_ms)
            self.now_ms += self.took_ms
            assert record.copy is not None and self.standby.copy is not None
            ages_ms.append(self.now_ms - self.standby.copy.at_ms)
            copy = replace(record.copy, freeze_ms=freeze_ms)
            assert self.do(replace(record, copy=copy, busy_file=busy)) == Done()
        return ages_ms

    def problems(self) -> list[Finding]:
        """Return the standby's findings just before the next round."""
        now_ms = self.now_ms + self.gap_ms()
        found = findings(self.state, now_ms, {}, SlotsOfJobs(), lambda *_: [])
        shown = (finding for finding in found if not finding.is_hidden)
        return [finding for finding in shown if isinstance(finding, MaxLossUnmet | StandbyBehind)]


def too_busy() -> Paced:
    cluster = Paced(project())
    cluster.rounds([8_000] * 3)
    return cluster
