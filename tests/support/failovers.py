"""A scheduler cluster whose volumes have a standby, with helpers for rounds and failovers."""

from typing import Any

from cube.data.protection.project_leases import needing_project_lease
from cube.data.volumes.sets import VolumeSet, set_of
from cube.model import commands as c
from cube.model.job import DriverName, FailoverMode, JobSpec, OnPartition, VolumeOptions
from cube.model.outcome import Done, Outcome
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.standbys import (
    AssignStandby,
    FenceFailover,
    RecordStandbyRound,
    Standby,
    StandbyCopy,
)
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import Machine, group, job
from tests.support.volume_operations import advance, node_id, start, volumes

# lost_after of 30 s and stop_timeout of 5 s, plus 1 % for clock drift and 2 s for late timers
LEASE_MS = 37_350
MANUAL, AUTOMATIC = FailoverMode.MANUAL, FailoverMode.AUTOMATIC
PROTECTED = VolumeOptions(max_loss_ms=30_000)  # with a round every 10 s


def database(
    *names: str,
    options: VolumeOptions = PROTECTED,
    failover: FailoverMode = AUTOMATIC,
    **changes: Any,
) -> JobSpec:
    """Return the job "db". Its group has a lease of its own if it fails over automatically."""
    names = names or ("data",)
    values: dict[str, Any] = {"driver": DriverName.DOCKER, "image": "db", "mounts": volumes(*names)}
    if options.max_loss_ms and failover is AUTOMATIC:
        values |= {"on_partition": OnPartition.STOP, "stop_timeout_ms": 5_000}
    groups = {"g": group(**(values | changes))}
    return job("db", groups, volumes=dict.fromkeys(names, options), failover=failover)


def postgres(name: str = "data", **changes: Any) -> JobSpec:
    """Return the job "db", with a database that is streamed."""
    env = {"PGDATA": volumes(name)[0].target}
    return database(name, env=env, on_partition=OnPartition.KEEP, **changes)


def report_leases(machine: Machine) -> None:
    """Make the reports with which the nodes take and give up their tasks' project leases."""
    tasks = list(machine.state.tasks.values())
    needed = needing_project_lease(machine.state, tasks)
    for task in 2 * tasks:
        if task.has_project_lease != (task.id in needed):
            leases = {task.id: task.id in needed}
            machine.do(c.ReportTasks(task.node_id, (), leases, machine.state.index))


class StandbyCluster(Cluster):
    """The nodes "a" to "d". The job runs on "a", and "b" has a good copy unless `target` is empty."""

    def __init__(self, spec: JobSpec | None = None, target: str = "b") -> None:
        super().__init__("a", "b", "c", "d")
        self.running(spec or database(), "a")
        self.roll()
        if target:
            assert self.assign_standby(target) == Done()
            assert self.round() == Done()
            report_leases(self)

    @property
    def standby(self) -> Standby:
        """Return the newest standby."""
        return self.state.storage.standbys[-1]

    def volume_set(self, home: str = "a", name: str = "data") -> VolumeSet:
        found = set_of(self.state, node_id(self, home), name)
        assert found is not None
        return found

    def assign_standby(self, target: str, home: str = "a", id_: str = "") -> Outcome:
        """Propose a standby, whose id is `standbyTARGET` by default."""
        return self.do(
            AssignStandby(
                id=id_ or f"standby{target}",
                source=node_id(self, home),
                target=node_id(self, target),
                names=self.volume_set(home).names,
            )
        )

    def next_round(self, ahead_ms: int = 0, age_ms: int = 0) -> RecordStandbyRound:
        standby, at_ms = self.standby, self.now_ms + ahead_ms
        copy = StandbyCopy(node_id=standby.target, copy_id=standby.copy_id, at_ms=at_ms)
        return RecordStandbyRound(id=standby.id, round=standby.round + 1, copy=copy, age_ms=age_ms)

    def round(self, code: FailureCode | None = None) -> Outcome:
        """Record a round that succeeded now, or that failed with `code`."""
        if code is None:
            return self.do(self.next_round())
        id_, number = self.standby.id, self.standby.round + 1
        return self.do(RecordStandbyRound(id=id_, round=number, failure=VolumeFailure(code)))

    def fence(self, silent_ms: int = LEASE_MS, id_: str = "first1") -> Outcome:
        return self.do(FenceFailover(term=self.term, id=id_, silent_ms=silent_ms))

    def fail_over(self, home: str = "a", target: str = "b", id_: str = "first1") -> None:
        """Run a manual failover to its end, one lease from now. The home must be gone."""
        names = self.volume_set(home).names
        assert start(self, "failover", home, target, names, id_=id_) == Done()
        self.now_ms += LEASE_MS
        self.fence(id_=id_)
        advance(self, "done", id_)
        assert self.result == "done"

    def remove_node(self, name: str) -> None:
        self.down(name)
        self.now_ms += LEASE_MS
        assert self.do(c.RemoveNode(self.node(name))) == Done()

    @property
    def result(self) -> str:
        """Return the last operation's failure code, or else its step."""
        operation = self.state.storage.operations[-1]
        return operation.step if operation.failure is None else operation.failure.code

    def discarded(self) -> set[str]:
        return {f"{one.engine_name} on {one.node_id}" for one in self.state.storage.discarded}

    def set_aside(self) -> set[str]:
        return {f"{one.engine_name} on {one.node_id}" for one in self.state.storage.set_aside}
