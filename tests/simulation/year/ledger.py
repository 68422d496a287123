"""The writes that the project's services have acknowledged, and the copies that hold them.

The ledger looks only at the simulated disks and containers. The *current* copy of some data is the
one that last acknowledged a write.
"""

import bisect
import dataclasses
import math
from collections.abc import Callable, Container, Iterable, Iterator
from typing import NamedTuple

from cube.model.storage.copy_names import is_test_volume
from cube.model.storage.operations import STAGING_PREFIX
from tests.simulation.cluster import Cluster
from tests.simulation.host import Host, wall_ms
from tests.simulation.volumes import Data
from tests.simulation.year.project import MAX_LOSS_S

CUT_OFF_S = 27  # the guide: a host that is cut off accepts writes until its lease has ended
CLOCK_DOUBT_S = 15  # how long the cluster's time may follow clocks that have been corrected
FAILOVER, RESTORE, UNDO = "a failover", "a restore", "an undo"  # the ways back in time
Records = tuple[int, ...]


class Write(NamedTuple):
    """The true time of a write, its time on the calendar, and whether most clocks showed that."""

    at_s: float
    wall_ms: int
    has_true_time: bool


@dataclasses.dataclass
class Current:
    """The current copy of some data, and the writes that have not been given up."""

    host: Host
    engine_name: str
    since_s: float
    written_s: float = 0.0
    records: Records = ()


class Rewind(NamedTuple):
    """A change of the current copy that gave up writes which were up to `span_s` apart."""

    name: str
    cause: str
    span_s: float


class Ledger:
    """The ledger. All data is keyed by its name in project.DATA_AT, which is also its lineage."""

    def __init__(
        self,
        cluster: Cluster,
        disk_of: Callable[[Host], dict[str, Data]],
        violate: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._disk_of = disk_of
        self._violate = violate
        self.writes: list[Write] = []  # indexed by record
        self.migrations: dict[str, dict[int, int]] = {}  # the release of each migration's record
        self.event = ""  # what the team is doing
        self.current: dict[str, Current] = {}
        self.rewinds: list[Rewind] = []
        self.may_rewind: set[str] = set()  # the ways back in time to which the team has agreed
        self._settled: tuple[float, set[str]] = 0.0, set()  # when may_rewind ended, and its value
        # The agreed rewinds that each kind of data has yet to show, which only a write can do.
        self._unseen: dict[str, set[str]] = {}
        self.may_delete = False  # the team has agreed to delete old copies
        self.salvageable: set[int] = set()  # the uploads that automatic failovers have given up
        self.left_alone: set[str] = (
            set()
        )  # the data whose last good copy on another host was deleted
        # What it would take to make a copy current, by its id(). For all others, it is a failover.
        self._causes: dict[int, tuple[Data, str]] = {}
        self._unmigrated_by: dict[tuple[str, int], str] = {}  # by database and release
        self._given_up: set[int] = set()  # the writes that old copies must keep

    @property
    def now_s(self) -> float:
        return self._cluster.time.now_s

    def new_record(self) -> int:
        self.writes.append(self.stamp())
        return len(self.writes) - 1

    def stamp(self) -> Write:
        hosts = self._cluster.hosts.values()
        wrong = sum(host.clock.off_ms != 0 for host in hosts)
        return Write(self.now_s, wall_ms(self._cluster.time), 2 * wrong < len(hosts))

    def acknowledge(self, host: Host, engine_name: str, records: Records, started_s: float) -> None:
        """Note that a program which started at `started_s` has acknowledged these records."""
        data = self._disk_of(host)[engine_name]
        name = data.lineage
        current = self.current.setdefault(name, Current(host, engine_name, self.now_s))
        if (current.host, current.engine_name) != (host, engine_name):
            if started_s < current.since_s:
                self._violate(f"{name} has a second writer on {host.name}")
            self._switch(current, set(current.records) - set(records), data, started_s)
            current = self.current[name] = Current(host, engine_name, self.now_s)
            self._cluster.note(f"{name} is now {engine_name} on {host.name}")
        elif records[len(current.records) - 1 :][:1] != current.records[-1:] and current.records:
            self._violate(f"{engine_name} on {host.name} has lost writes in place")
        self._cluster.counts["write: acknowledged"] += 1
        if not self.may_rewind:
            self._unseen.pop(name, None)
        current.records = records
        current.written_s = self.now_s

    def agree_to_rewind(self, cause: str, reference: str, question: str) -> None:
        """Allow a rewind of the whole project, or of the volumes that the question names.

        `reference` is the command's argument.
        """
        self.may_rewind.add(cause)
        for name in self.current:
            if reference == "shop" or f"shop_{name}" in question:
                self._unseen.setdefault(name, set()).add(cause)

    def is_being_rewound(self, name: str, mounted: Container[str]) -> bool:
        """Return True if the copy that was last written may have been replaced, as was agreed."""
        return name in self._unseen and self.current[name].engine_name not in mounted

    def end_consent(self) -> None:
        """Forbid further rewinds. A program that has started may have yet to show an agreed one."""
        self._settled = self.now_s, self.may_rewind
        self.may_rewind = set()

    def on_restored(self, data: Data) -> None:
        self._causes[id(data)] = data, RESTORE

    def _switch(self, previous: Current, lost: set[int], data: Data, started_s: float) -> None:
        name = data.lineage
        old = self._disk_of(previous.host).get(previous.engine_name, Data())
        _, cause = self._causes.pop(id(data), (data, self._origin_of(data)))
        self._causes[id(old)] = old, UNDO
        if not lost:
            return
        span_s = self._span_s(lost)
        self._cluster.note(f"{cause} gives up {span_s:.0f} s of writes to {name}")
        self.rewinds.append(Rewind(name, cause, span_s))
        self._given_up |= lost
        for record, release in self.migrations.get(name, {}).items():
            if record in lost:
                self._unmigrated_by[name, release] = f"{self.event}: after {cause}"
        self._cluster.counts[f"data: taken back by {cause}"] += 1
        settled_s, agreed = self._settled
        is_late = cause in self._unseen.get(name, ()) or (
            cause in agreed and started_s <= settled_s
        )
        if cause in self.may_rewind or is_late:
            self.salvageable.clear()
            return
        if name == "uploads" and self._have_true_times(lost):
            self.salvageable |= lost
        if data.database and old.database and data.database.timeline > old.database.timeline:
            self._violate(f"a standby of {name} takes over without {len(lost)} commits")
        if cause != FAILOVER or span_s > MAX_LOSS_S + CUT_OFF_S:
            self._violate(f"{cause} gives up {span_s:.0f} s of writes to {name} without a question")

    def _have_true_times(self, lost: set[int]) -> bool:
        """Return True if the clocks can tell these writes from those that the copy has.

        Otherwise a salvage may take some for deleted files, which it lists but does not copy.
        """
        since_s = min(self.writes[record].at_s for record in lost) - CLOCK_DOUBT_S
        return all(write.has_true_time for write in self.writes if write.at_s >= since_s)

    def _origin_of(self, standby: Data) -> str:
        """Return FAILOVER, unless the copy merely repeats a restore or an undo that was agreed."""
        records = records_of(standby)  # they may include the write that is being acknowledged
        for data, cause in self._causes.values():
            if cause in self.may_rewind and records_of(data) in (records, records[:-1]):
                return cause
        return FAILOVER

    def _span_s(self, records: Iterable[int]) -> float:
        times_s = [self.writes[record].at_s for record in records]
        return max(times_s) - min(times_s)

    def schema(self, name: str) -> int:
        """Return the newest release whose migration the current data has."""
        records = self.current[name].records if name in self.current else ()
        applied = reversed(self.migrations.get(name, {}).items())
        return next((release for record, release in applied if _has(records, record)), 0)

    def why_unmigrated(self, name: str, release: int) -> str:
        """Return how the database came to lack the release's migration."""
        return self._unmigrated_by.get((name, release), self.event)

    # Copies

    def _copies(self, name: str) -> Iterator[tuple[Host, Data]]:
        for host in self._cluster.hosts.values():
            for engine_name, data in self._disk_of(host).items():
                is_temporary = engine_name.startswith(STAGING_PREFIX) or is_test_volume(engine_name)
                for copy in data, *data.rounds.values():
                    if copy.lineage == name and copy.is_whole and not is_temporary:
                        yield host, copy

    def exposure_s(self, name: str) -> float | None:
        """Return the least span of writes that the loss of the data's host would cost, if any."""
        home = self.current[name].host
        lags_s = [self._lag_s(data) for host, data in self._copies(name) if host is not home]
        return min(lags_s, key=lambda lag_s: -1 if lag_s is None else lag_s, default=math.inf)

    def loss_s(self, name: str) -> float | None:
        """Return the exposure, given that a failover starts a new volume empty."""
        exposure_s = self.exposure_s(name)
        return self._lag_s(Data(name)) if exposure_s == math.inf else exposure_s

    def _lag_s(self, copy: Data) -> float | None:
        """Return the span of the writes that a copy lacks, or None if it lacks none."""
        lost = set(self.current[copy.lineage].records).difference(records_of(copy))
        return self._span_s(lost) if lost else None

    def on_host_lost(self, host_name: str) -> None:
        """Forget what is gone with a host: abandoned uploads, and data that nothing mounts."""
        self.salvageable.clear()
        self.current = {
            name: current
            for name, current in self.current.items()
            if current.host.name != host_name
        }

    def on_destroyed(self, host: Host, data: Data) -> None:
        """Check a copy that Cube is deleting or overwriting."""
        name = data.lineage
        _, cause = self._causes.pop(id(data), (data, ""))
        if name not in self.current or not data.is_whole:
            return
        wanted = set(self.current[name].records)
        # A restored copy that was never written to holds only what its backup holds.
        if cause != RESTORE:
            wanted |= self._given_up
        only_here = wanted.intersection(records_of(data))
        for _, other in self._copies(name):
            if other is not data:
                only_here.difference_update(records_of(other))
        if self.may_delete:
            self._given_up -= only_here
            self.salvageable -= only_here
            only_here &= set(self.current[name].records)
        if only_here:
            self._violate(
                f"{host.name} destroys the only copy of {len(only_here)} writes to {name}"
            )
        was_good = host is not self.current[name].host and (self._lag_s(data) or 0) <= MAX_LOSS_S
        if was_good and (self.exposure_s(name) or 0) > MAX_LOSS_S:
            self.left_alone.add(name)


def records_of(data: Data) -> Records:
    return data.database.wal if data.database else data.records


def _has(records: Records, record: int) -> bool:
    """Return True if a database has the record. Unlike uploads, its records are in order."""
    index = bisect.bisect_left(records, record)
    return records[index : index + 1] == (record,)
