"""Run the simulated PostgreSQL servers, and check them against their clients' ledgers.

Every primary has a client for as long as it runs, even behind a partition. A ledger holds the
commits that were acknowledged to it. Only a restore or a failover that a user asked for may begin
a new ledger, and the data that Cube deletes or overwrites must be complete somewhere else.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable

from cube.agent.dependencies import Outside
from cube.agent.node import Loops
from cube.model.cluster import ClusterState
from cube.model.ids import TaskId, TaskIds
from cube.model.launch import Launch
from cube.model.storage.operations import engine_name
from cube.model.storage.standbys import Standby
from cube.model.storage.streams import RUN_DIRECTORY, Database, ServerFault
from cube.model.task import Task
from cube.ports.standbys import Promoter
from cube.postgres.core.commits import standby_name
from cube.postgres.health_loop import HealthLoop
from cube.postgres.home_loop import HomeLoop
from cube.postgres.target_loop import TargetLoop
from cube.volumes.moves import PullImage
from tests.simulation.agent import Agent
from tests.simulation.cluster import Cluster
from tests.simulation.host import Host
from tests.simulation.postgres_servers import FakePrimary, FakeProbe, FakeReplica, Process
from tests.simulation.volumes import Data, DataDirectory, Disk, Volumes, mounted

TICK_S = 0.25  # each primary commits once in this time
FLUSH_CHANCE, SLOW_FLUSH_CHANCE = 0.6, 0.1  # that a standby catches up in a tick
CUT_OFF_S = 30.0  # the guide lets a home stop a database that has lacked its standby for this long
Wal = tuple[int, ...]


class Databases(Volumes):
    """Simulated volumes that each hold a PostgreSQL database."""

    discards_mounted_copies = True

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.wedge_chance = 0.0
        self.ledgers: dict[str, Wal] = {}  # by Data.lineage
        self.committed_s: dict[str, float] = {}  # when each volume last acknowledged a commit
        self.requested: set[str] = set()  # the ids of the failovers that a user asked for
        self.key = 0  # stands for the cluster key, from which the passwords are derived
        self.on_checkpoint: Callable[[Process], None] = lambda _: None
        self.on_step: Callable[[str, str], None] = lambda _step, _volume: None
        self.processes: list[Process] = []
        self.faults: dict[tuple[str, str], ServerFault] = {}  # of primaries, by host and volume
        self.new_record = itertools.count().__next__
        cluster.watch.on_storage = self._on_storage
        cluster.main.call_soon(self._tick)

    @property
    def now_s(self) -> float:
        return self.cluster.time.now_s

    def database_loops(
        self, agent: Agent, outside: Outside, disk: Disk, pull_image: PullImage
    ) -> tuple[Promoter | None, Loops]:
        host, node = agent.host, agent.node

        def password(standby_id: str) -> str:
            return f"{standby_id}/{self.key}"

        def replica(standby: Standby, _: Database, task: Task) -> FakeReplica:
            return FakeReplica(self, host, task, (standby_name(standby.id), password(standby.id)))

        async def detach(name: str) -> None:
            await disk.names()
            if (data := self.on(host)[name]).database:
                data.database = dataclasses.replace(data.database, is_standby=False, waits_for="")

        health = HealthLoop(
            node_id=node.id,
            states=outside.feed,
            clock=outside.time,
            propose=node.proposer.propose,
            probe=lambda task: FakeProbe(self, host, task),
        )
        home = HomeLoop(
            node_id=node.id,
            states=outside.feed,
            clock=outside.clock,
            propose=node.proposer.propose,
            hold=node.hold,
            examine=node.volume_watch.check,
            primary=lambda task, _: FakePrimary(self, host, task),
            password=password,
            health=health,
        )
        target = TargetLoop(
            node_id=node.id,
            states=outside.feed,
            clock=outside.clock,
            propose=node.proposer.propose,
            new_task_id=lambda: TaskIds(outside.new_id()).at(0),
            disk=lambda: disk,
            replica=replica,
            create=lambda name, *_: disk.create(name),
            detach=detach,
            pull_image=pull_image,
        )

        async def when_caught_up(loop: HealthLoop | HomeLoop | TargetLoop) -> None:
            await outside.feed.caught_up.wait()
            await loop.run()

        return target, {
            "health": when_caught_up(health),
            "homes": when_caught_up(home),
            "targets": when_caught_up(target),
        }

    # Servers

    def fault_of(self, primary: Process) -> ServerFault | None:
        return self.faults.get((primary.host.name, primary.volume))

    def _works(self, primary: Process) -> bool:
        """Return True if the server commits. If its postmaster is paused, its sessions go on."""
        return self.fault_of(primary) in (None, ServerFault.PAUSED)

    def data_in(self, host: Host, launch: Launch) -> Data:
        (name,) = mounted(launch).values()
        return self.on(host)[name]

    def process_in(self, launch: Launch) -> Process | None:
        return next((one for one in self.processes if one.launch is launch and one.is_alive), None)

    def primary_for(self, host: Host, launch: Launch, password: str = "") -> Process | None:
        """Return the primary that a standby's task reaches, and that accepts any given password."""
        for one in reversed(self.processes):
            links = {(host.name, one.host.name), (one.host.name, host.name)}
            if one.login is None and one.volume in mounted(launch) and one.is_alive:
                is_reachable = links.isdisjoint(self.cluster.network.cut) and self._works(one)
                if is_reachable and password in ("", one.files.password):
                    return one
        return None

    def start(self, process: Process) -> None:
        if any(one.data is process.data and one.is_alive for one in self.processes):
            self.cluster.fail(f"two servers run in one copy of {process.volume}")
        process.change(is_shut_down=False)
        process.is_waiting = bool(process.files.waits_for)
        self.processes.append(process)

    def on_task(self, host: Host, event: str, launch: Launch) -> None:
        ((volume, name),) = mounted(launch).items()
        if any(mount.target == RUN_DIRECTORY for mount in launch.mounts):
            self.on(host).setdefault(name, Data())
        elif event == "started":
            self._start_primary(host, launch, volume, name)
        elif (process := self.process_in(launch)) and launch.env["FAKE_IGNORE_SIGTERM"] != "1":
            process.change(wal=(*process.files.wal, self.new_record()), is_shut_down=True)
            for standby in self.processes:
                if standby.login and standby.volume == volume and standby.is_alive:
                    self._stream(standby, flush_chance=1.0)

    def _start_primary(self, host: Host, launch: Launch, volume: str, name: str) -> None:
        if volume not in self.homes:
            self.on(host)[name] = Data(volume, is_whole=True)
        data = self.on(host).setdefault(name, Data())
        data.database = data.database or DataDirectory()
        if not data.is_whole or data.database.is_standby:
            self.cluster.fail(f"{launch.task_name} starts on the unfinished copy {name}")
        # A host that has missed a failover may restart the old server, which must commit nothing.
        if self.cluster.watch.state.storage.data_of(host.node_id, volume).engine_name == name:
            self.homes[volume] = host.name
            if lost := self._lacks(data):
                self.cluster.fail(f"{name} on {host.name} starts without {lost} of its commits")
        self.start(Process(host, launch, data))

    def _tick(self) -> None:
        self.processes = [one for one in self.processes if one.is_alive]
        for one in self.processes:
            if one.login is not None:
                is_slow = one.host.name in self.breaking
                self._stream(one, SLOW_FLUSH_CHANCE if is_slow else FLUSH_CHANCE)
        for one in self.processes:
            if one.login is None:
                self._commit(one)
                self._allow_stop_if_cut_off(one)
        self._check_claims(self.cluster.watch.state)
        self.cluster.main.call_later(TICK_S, self._tick)

    def _allow_stop_if_cut_off(self, primary: Process) -> None:
        name = primary.files.waits_for
        _, answered_s = primary.senders.get(name, (0, 0.0))
        primary.alone_s = primary.alone_s + TICK_S if name and answered_s < self.now_s else 0.0
        if primary.alone_s >= CUT_OFF_S:
            self.cluster.watch.held.add(TaskId(primary.launch.task_id))

    def _stream(self, standby: Process, flush_chance: float) -> None:
        assert standby.login is not None
        name = standby.login[0]
        primary = self.primary_for(standby.host, standby.launch)
        if primary is None or name not in primary.files.slots or standby.host.disk.is_broken:
            return
        files, own = primary.files, standby.files
        # The password is checked only when the standby connects, and is read from a file.
        is_admitted = files.password.startswith(standby.login[1].partition("/")[0])
        if primary.flushed(name, self.now_s) is None and not is_admitted:
            return
        if own.timeline > files.timeline or not _extends(files.wal, own.wal):
            return
        if standby.host.rng.random() < flush_chance:
            standby.change(wal=files.wal, timeline=files.timeline, forks=files.forks)
            standby.data.lineage = primary.data.lineage
        primary.senders[name] = len(standby.files.wal), self.now_s

    def _commit(self, primary: Process) -> None:
        if self.now_s >= primary.reads_at_s:
            primary.is_waiting = bool(primary.files.waits_for)
        if primary.host.disk.is_broken or not self._works(primary):
            return
        primary.change(wal=(*primary.files.wal, self.new_record()))
        wal, lineage = primary.files.wal, primary.data.lineage
        if primary.is_waiting:
            wal = wal[: primary.flushed(primary.files.waits_for, self.now_s) or 0]
        ledger = self.ledgers.get(lineage, ())
        if _extends(ledger, wal):
            return
        is_current = self.homes[primary.volume] == primary.host.name
        others = (one for one in self.processes if one is not primary and one.login is None)
        is_shared = any(one.data.lineage == lineage for one in others)
        if not _extends(wal, ledger) or (is_shared and not is_current):
            self.cluster.fail(f"{primary.volume} has a second writer on {primary.host.name}")
        self.cluster.counts["commit: acknowledged"] += len(wal) - len(ledger)
        self.ledgers[lineage] = wal
        if is_current:
            self.committed_s[primary.volume] = self.now_s

    # Checks

    def _lacks(self, data: Data) -> int:
        """Return the number of acknowledged commits that are not in the copy."""
        ledger, wal = self.ledgers.get(data.lineage, ()), data.database.wal if data.database else ()
        return 0 if _extends(wal, ledger) else len(set(ledger) - set(wal))

    def _copy(self, node_id: str, name: str, copy_id: str) -> Data:
        host = self.cluster.hosts[node_id.removeprefix("id-")]
        return self.on(host).get(engine_name(name, copy_id), Data())

    def _check_claims(self, state: ClusterState) -> None:
        """Fail if the loss of a home would now lose commits, although the state says otherwise."""
        for one in state.storage.standbys:
            if one.copy is not None and one.in_sync:
                home = self._copy(one.source, one.names[0], one.source_copy_ids[0])
                copy = self._copy(one.copy.node_id, one.names[0], one.copy.copy_id)
                if lost := self._lacks(dataclasses.replace(copy, lineage=home.lineage)):
                    self.cluster.fail(f"{one.names[0]} is said to be in sync, but lacks {lost}")

    def _on_storage(self, before: ClusterState, after: ClusterState) -> None:
        known = {one.id for one in before.storage.failovers}
        for one in after.storage.failovers:
            if one.id in known:
                continue
            how = "automatic" if one.is_automatic else "manual"
            self.cluster.counts[
                f"failover: {how}, {'lossless' if one.is_lossless else 'lossy'}"
            ] += 1
            if one.id in self.requested and not one.is_lossless:
                current = after.storage.data_of(one.target, one.names[0])
                self._copy(one.target, one.names[0], current.copy_id).lineage = one.id

    def check_expendable(self, host: Host, data: Data) -> None:
        """Fail unless another copy has the acknowledged commits of one that is about to be lost."""
        if data.database is None or not data.is_whole:
            return
        kept = set(data.database.wal) & set(self.ledgers.get(data.lineage, ()))
        copies = (one for host in self.cluster.hosts.values() for one in self.on(host).values())
        others = (one.database for one in copies if one is not data and one.is_whole)
        if kept and not any(one and kept <= set(one.wal) for one in others):
            self.cluster.fail(f"{host.name} destroys the only copy of commits of {data.lineage}")


def _extends(wal: Wal, earlier: Wal) -> bool:
    """Return True if `wal` begins with `earlier`. Records are unique, so the last one tells."""
    return len(wal) >= len(earlier) and (not earlier or wal[len(earlier) - 1] == earlier[-1])
