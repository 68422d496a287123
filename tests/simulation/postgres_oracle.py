"""Check the simulated PostgreSQL servers against their clients' ledgers.

Every primary has a client for as long as it runs, even behind a partition. A ledger holds the
commits that were acknowledged to it. Only a restore or a failover that a user asked for may begin
a new ledger, and the data that Cube deletes or overwrites must be complete somewhere else.
"""

import dataclasses

from cube.agent.dependencies import Outside
from cube.agent.node import Loops
from cube.agent.volumes import context_of
from cube.model.cluster import ClusterState
from cube.model.ids import TaskIds
from cube.model.launch import Launch
from cube.model.storage.operations import CopyId, engine_name
from cube.model.storage.standbys import Standby
from cube.model.storage.streams import RUN_DIRECTORY, Database
from cube.model.task import Task
from cube.ports.standbys import Promoter
from cube.postgres.core.commits import standby_name
from cube.postgres.health_loop import HealthLoop
from cube.postgres.primary_loop import PrimaryLoop
from cube.postgres.target_loop import TargetLoop
from cube.volumes.moves import PullImage
from tests.simulation.agent import Agent
from tests.simulation.cluster import Cluster
from tests.simulation.host import Host
from tests.simulation.postgres_servers import (
    FakePrimary,
    FakeProbe,
    FakeReplica,
    Process,
    Servers,
    Wal,
    extends,
)
from tests.simulation.volumes import Data, DataDirectory, Disk, mounted


class Databases(Servers):
    """Simulated volumes that each hold a PostgreSQL database."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.ledgers: dict[str, Wal] = {}  # by Data.lineage
        self.committed_s: dict[str, float] = {}  # when each volume last acknowledged a commit
        self.requested: set[str] = set()  # the ids of the failovers that a user asked for
        self.key = 0  # stands for the cluster key, from which the passwords are derived
        cluster.watch.on_storage = self._on_storage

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
            node=context_of(node, outside),
            probe=lambda task: FakeProbe(self, host, task),
        )
        home = PrimaryLoop(
            node=context_of(node, outside),
            hold=node.hold,
            examine=node.volume_watch.check,
            primary=lambda task, _: FakePrimary(self, host, task),
            password=password,
            health=health,
        )
        target = TargetLoop(
            node=context_of(node, outside),
            new_task_id=lambda: TaskIds(outside.new_id()).at(0),
            disk=lambda: disk,
            replica=replica,
            create=lambda name, *_: disk.create(name),
            detach=detach,
            pull_image=pull_image,
        )

        async def when_caught_up(loop: HealthLoop | PrimaryLoop | TargetLoop) -> None:
            await outside.feed.caught_up.wait()
            await loop.run()

        return target, {
            "health": when_caught_up(health),
            "homes": when_caught_up(home),
            "targets": when_caught_up(target),
        }

    # Servers

    def on_task(self, host: Host, event: str, launch: Launch) -> None:
        ((volume, name),) = mounted(launch).items()
        if any(mount.target == RUN_DIRECTORY for mount in launch.mounts):
            self.on(host).setdefault(name, Data())
        elif event == "started":
            self._start_primary(host, launch, volume, name)
        else:
            self.shut_down(launch)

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

    def acknowledge(self, primary: Process, wal: Wal) -> None:
        lineage = primary.data.lineage
        ledger = self.ledgers.get(lineage, ())
        if extends(ledger, wal):
            return
        is_current = self.homes[primary.volume] == primary.host.name
        others = (one for one in self.processes if one is not primary and one.login is None)
        is_shared = any(one.data.lineage == lineage for one in others)
        if not extends(wal, ledger) or (is_shared and not is_current):
            self.cluster.fail(f"{primary.volume} has a second writer on {primary.host.name}")
        self.cluster.counts["commit: acknowledged"] += len(wal) - len(ledger)
        self.ledgers[lineage] = wal
        if is_current:
            self.committed_s[primary.volume] = self.now_s

    # Checks

    def _lacks(self, data: Data) -> int:
        """Return the number of acknowledged commits that are not in the copy."""
        ledger, wal = self.ledgers.get(data.lineage, ()), data.database.wal if data.database else ()
        return 0 if extends(wal, ledger) else len(set(ledger) - set(wal))

    def _copy(self, node_id: str, name: str, copy_id: CopyId) -> Data:
        host = self.cluster.hosts[node_id.removeprefix("id-")]
        return self.on(host).get(engine_name(name, copy_id), Data())

    def on_tick(self) -> None:
        """Fail if the loss of a home would now lose commits, although the state says otherwise."""
        for one in self.cluster.watch.state.storage.standbys:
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
