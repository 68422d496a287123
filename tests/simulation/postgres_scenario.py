"""A scenario that breaks the hosts of databases with a streaming standby.

postgres_oracle.py checks that no commit is lost. This module checks that commits resume in time
after a single failure, that a hiccup changes nothing, and that every database is writable and in
sync again after any faults.
"""

import asyncio
import contextlib
import functools
import random
from collections.abc import Iterator

from msgspec.structs import replace

from cube.asyncutil.timeouts import within
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.job import (
    DriverName,
    FailoverMode,
    JobSpec,
    MountSpec,
    MountType,
    PortSpec,
    UpdateOrder,
    UpdatePolicy,
    VolumeOptions,
)
from cube.model.storage.operations import OperationStep
from cube.model.storage.requests import OperationKind
from cube.model.storage.streams import ServerFault
from cube.postgres.core.commits import STALL_MS
from tests.simulation.cluster import Cluster
from tests.simulation.failover_faults import SILENCES, STEP_WAIT_S, HostFaults
from tests.simulation.failover_scenario import HOSTS_MAX, wait_for
from tests.simulation.postgres_oracle import Databases
from tests.simulation.postgres_servers import PGDATA, Process
from tests.simulation.scenario import SETTLE_S, RunResult, form, settle, storm
from tests.simulation.volume_scenario import Drainer, Owner
from tests.support.builders import group, job
from tests.support.volume_operations import request_of

DATABASES = 3
# How long commits may wait after the loss of one host. Both allow for an election.
HOME_LOST_S, STANDBY_LOST_S = 15.0, 12.0
AGENT_LOST_S = 85.0  # the same, if only the agent is gone for good
SERVER_LOST_S = 80.0  # the same, if only the server has a fault
SERVER_FAULTS = (ServerFault.DOWN, ServerFault.HUNG, ServerFault.PAUSED)
# The longest faults that must change nothing.
HICCUPS_S = {
    HostFaults.host_paused: 8.0,
    HostFaults.agent_frozen: 60.0,
    HostFaults.agent_killed: 60.0,
}
TRAP_CHANCE = 0.4  # that a fault is aimed at a standby that is about to join
STEP_CHANCE = 0.15  # that any fault is aimed at another step of a standby


def _streamed(spec: JobSpec) -> JobSpec:
    groups = {"g": replace(spec.groups["g"], command=())}
    volumes = {spec.name: VolumeOptions(max_loss_ms=60_000)}
    return replace(spec, groups=groups, volumes=volumes, failover=FailoverMode.AUTOMATIC)


def _streams(spec: JobSpec) -> bool:
    return spec == _streamed(spec)


class DatabaseOwner(Owner):
    """A user who also turns the option off and on, rotates the key and fails over by hand."""

    def __init__(self, cluster: Cluster, world: Databases) -> None:
        super().__init__(cluster, "owner")
        self._world = world

    async def deploy(self) -> None:
        for number in range(DATABASES):
            await self.submit(self._database(f"db{number}"))

    def _database(self, name: str) -> JobSpec:
        database = group(
            driver=DriverName.DOCKER,
            image="postgres",
            mounts=(MountSpec(MountType.VOLUME, PGDATA, name),),
            ports={"sql": PortSpec(target=5432, any_host=True)},
            env={"FAKE_IGNORE_SIGTERM": self.rng.choice("001")},
            update=UpdatePolicy(order=UpdateOrder.STOP_FIRST, min_healthy_ms=0),
        )
        return _streamed(job(name, {"g": database}))

    async def act(self) -> None:
        name = self.rng.choice(sorted(self.specs))
        common = ("swap", "swap", "swap", "cancel", "change", "fail over")
        match self.rng.choice((*common, *common, "move", "restore", "option", "key")):
            case "swap":
                await self._promote(name, OperationKind.MOVE)
            case "fail over":
                await self._promote(name, OperationKind.FAILOVER)
            case "move":
                await self.start(OperationKind.MOVE)
            case "restore":
                await self.start(OperationKind.RESTORE)
            case "cancel":
                await self.cancel()
            case "key":
                self._world.key += 1
            case "option" if spec := self.wanted[name]:
                await self.submit(self._unstreamed(spec) if _streams(spec) else _streamed(spec))
            case _:
                await self._change_job(name)

    def _unstreamed(self, spec: JobSpec) -> JobSpec:
        """Return the job without a standby, or with one that is copied in rounds."""
        if self.rng.choice((True, False)):
            return replace(spec, volumes={spec.name: VolumeOptions(max_loss_ms=0)})
        groups = {"g": replace(spec.groups["g"], command=("--wal_level=minimal",))}
        return replace(spec, groups=groups, failover=FailoverMode.MANUAL)

    async def _promote(self, name: str, kind: OperationKind) -> None:
        for standby in self.cluster.watch.state.storage.standbys:
            if name in standby.names:
                id_ = f"{self.rng.getrandbits(48):012x}"
                self._world.requested.add(id_)
                target = standby.copy.node_id if standby.copy else standby.target
                await self._propose(
                    request_of(kind, id=id_, names=(name,), source=standby.source, target=target)
                )

    async def turn_option_on(self) -> None:
        for spec in list(self.specs.values()):
            if not _streams(spec):
                await self.submit(_streamed(spec))


class DatabaseFaults(HostFaults):
    """A fault injector that also aims at swaps, and at each step of a standby."""

    aimed_kinds = (OperationKind.FAILOVER, OperationKind.MOVE)

    def __init__(self, cluster: Cluster, world: Databases) -> None:
        super().__init__(cluster, world)
        self._world = world

    async def run(self, pause_s: float) -> None:
        joining = self._joining()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(super().run(pause_s))
            tasks.create_task(self._aim_at_steps(tasks))
            tasks.create_task(self._break_servers())
            while True:
                primary = await joining.get()
                if self.rng.random() < TRAP_CHANCE:
                    tasks.create_task(self._trap(primary))

    @contextlib.contextmanager
    def broken_server(self, volume: str, fault: ServerFault) -> Iterator[None]:
        key = self._world.homes[volume], volume
        self.cluster.counts[f"fault: server {fault}"] += 1
        self._world.faults[key] = fault
        try:
            yield
        finally:
            del self._world.faults[key]

    async def _break_servers(self) -> None:
        while True:
            volume = self.rng.choice(sorted(self._world.homes))
            with self.broken_server(volume, self.rng.choice(SERVER_FAULTS)):
                await asyncio.sleep(self.rng.uniform(1, SERVER_LOST_S))
            await asyncio.sleep(self.rng.uniform(0, SERVER_LOST_S))

    def _joining(self) -> asyncio.Queue[Process]:
        """Return a queue that receives each primary that is about to claim that it is in sync."""
        joining: asyncio.Queue[Process] = asyncio.Queue()
        loop = asyncio.get_running_loop()
        self._world.on_checkpoint = lambda one: loop.call_soon(joining.put_nowait, one)  # type: ignore[assignment]
        return joining

    def _standby_steps(self) -> asyncio.Queue[tuple[str, str]]:
        """Return a queue that receives each step that a standby begins, and its volume."""
        steps: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        loop = asyncio.get_running_loop()
        self._world.on_step = lambda *step: loop.call_soon(steps.put_nowait, step)  # type: ignore[assignment]
        return steps

    async def _aim_at_steps(self, tasks: asyncio.TaskGroup) -> None:
        steps = self._standby_steps()
        while True:
            step, volume = await steps.get()
            if self.rng.random() < STEP_CHANCE:
                self.cluster.counts[f"timed: failure while {step}"] += 1
                tasks.create_task(self._break_a_host_of(volume))

    async def partial_return(self) -> None:
        """Let a home reach the log during its slow failover, while it still counts as down."""
        volume, home = self.rng.choice(sorted(self._world.homes.items()))
        standby = self.cluster.watch.state.storage.standby_of(
            self.cluster.hosts[home].node_id, volume
        )
        with self.inject(HostFaults.partition_of_host, home):
            if standby is None or not await self._reaches(volume, OperationStep.HOLDING):
                return
        with (
            self.inject(HostFaults.partition_except_raft, home),
            self.inject(HostFaults.proposals_delayed, standby.target.removeprefix("id-")),
        ):
            await asyncio.sleep(self.rng.uniform(5, 20))

    async def late_claim(self, *, loses_slot: bool = False) -> None:
        """Let a claim to be in sync arrive after the home's next agent has given up the standby.

        With `loses_slot`, it arrives during a refill instead. These are the worst cases of `_trap`,
        which other faults seldom leave undisturbed.
        """
        standby = self.rng.choice(
            [one for one in self.cluster.watch.state.storage.standbys if one.stream]
        )
        home, target = standby.source.removeprefix("id-"), standby.target.removeprefix("id-")
        third = self.cluster.hosts[min(self.cluster.hosts.keys() - {home, target})]
        if self._leader() in (home, target):
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await self.cluster.ask(
                    home, lambda agent: agent.view.transfer_leadership(third.node_id), 5.0
                )

        def partition_from_standby(faults: HostFaults, _name: str) -> Iterator[None]:
            return faults._without({(home, target), (target, home)})

        with self.inject(partition_from_standby, home):
            await asyncio.sleep(2 * STALL_MS / 1000)
        await within(STEP_WAIT_S, self._joining().get())
        # An agent that lives on soon proposes a release, which would overtake a later claim.
        delay_s = 5.0 if loses_slot else 30.0
        with self.inject(HostFaults.proposals_delayed, home):
            self.network.stalled[home] = delay_s
            await asyncio.sleep(1.5)
        if loses_slot:
            for one in self._world.processes:
                if one.host.name == home and one.volume in standby.names:
                    self._lose_slot(one)
            await within(STEP_WAIT_S, self._standby_steps().get())
        else:
            with self.inject(HostFaults.agent_killed, home):
                await asyncio.sleep(0.1)
        with self.inject(partition_from_standby, home):
            await asyncio.sleep(delay_s)

    def _lose_slot(self, primary: Process) -> None:
        self.cluster.counts["fault: slot lost"] += 1
        primary.change(slots=frozenset())

    async def _trap(self, primary: Process) -> None:
        """Delay the claim that a standby is in sync, and meanwhile make it untrue."""
        home, storage = primary.host, self.cluster.watch.state.storage
        if (standby := storage.standby_of(home.node_id, primary.volume)) is None:
            return
        with self.inject(HostFaults.proposals_delayed, home.name):
            await asyncio.sleep(self.rng.uniform(0.3, 2.0))
        if self.rng.random() < 0.5:
            with self.inject(HostFaults.agent_killed, home.name):
                await asyncio.sleep(0.1)
        if self.rng.random() < 0.4 and primary.is_alive:
            self._lose_slot(primary)
        else:
            with self.inject(HostFaults.partition_of_host, standby.target.removeprefix("id-")):
                await asyncio.sleep(self.rng.uniform(1, 30))


async def run_postgres_scenario(
    cluster: Cluster, result: RunResult, rng: random.Random, rounds: int, _rests: bool
) -> None:
    """Run the scenario. It has no idle periods, because the databases never rest."""
    world = cluster.volumes = Databases(cluster)
    for name in list(cluster.hosts)[HOSTS_MAX:]:
        del cluster.hosts[name]
    result.nodes = len(cluster.hosts)
    await form(cluster)
    owner, operator = DatabaseOwner(cluster, world), Drainer(cluster, "operator")
    faults = DatabaseFaults(cluster, world)
    await owner.deploy()
    await _settle(cluster, world, owner)
    await _server_drill(cluster, world, faults, rng)
    for _ in range(rounds):
        await owner.turn_option_on()
        await _settle(cluster, world, owner)
        started_s = world.now_s
        await faults.partial_return()
        await _settle(cluster, world, owner)
        for loses_slot in (False, True):
            await faults.late_claim(loses_slot=loses_slot)
            await _settle(cluster, world, owner)
        await _hiccups(cluster, world, faults, rng)
        await _settle(cluster, world, owner)
        await _drill(cluster, world, faults, rng)
        await storm([owner], operator, faults, rng, pause_s=(4, 20))
        healed_s = world.now_s
        await _settle(cluster, world, owner)
        result.settled_s = max(result.settled_s, world.now_s - healed_s)
        result.storm_s += world.now_s - started_s
        result.commands = len(owner.acknowledged) + len(operator.acknowledged)


async def _hiccups(
    cluster: Cluster, world: Databases, faults: HostFaults, rng: random.Random
) -> None:
    """Silence homes briefly, and require that every task and every standby's copy is kept."""

    def roles() -> object:
        standbys = cluster.watch.state.storage.standbys
        fills = {standby.id: standby.stream and standby.stream.fills for standby in standbys}
        return dict(world.homes), fills, cluster.touched

    for fault, duration_s in HICCUPS_S.items():
        name = rng.choice(sorted(set(world.homes.values())))
        before = roles()
        with faults.inject(fault, name):
            await asyncio.sleep(duration_s)
        await asyncio.sleep(HOME_LOST_S)
        if roles() != before:
            cluster.fail(f"{fault.__name__} on {name} changed {before} to {roles()}")
        cluster.counts["drill: hiccup changed nothing"] += 1


async def _drill(
    cluster: Cluster, world: Databases, faults: HostFaults, rng: random.Random
) -> None:
    """Silence one host of a healthy cluster, and require that all databases commit again in time."""
    name = rng.choice(sorted(set(world.homes.values())))
    moving = {volume for volume, home in world.homes.items() if home == name}
    began_s = world.now_s

    def waiting(volumes: set[str]) -> Iterator[str]:
        for volume in sorted(volumes):
            if world.homes[volume] == name or world.committed_s[volume] < began_s + 1:
                yield f"{volume} has not resumed since the loss of {name}"

    fault = rng.choice(SILENCES)
    with faults.inject(fault, name):
        others = functools.partial(waiting, world.homes.keys() - moving)
        await wait_for(cluster, others, began_s + STANDBY_LOST_S)
        limit_s = AGENT_LOST_S if fault in HICCUPS_S else HOME_LOST_S
        await wait_for(cluster, functools.partial(waiting, moving), began_s + limit_s)
        cluster.counts[f"drill: commits resumed in {int(world.now_s - began_s):02} s"] += 1


async def _server_drill(
    cluster: Cluster, world: Databases, faults: DatabaseFaults, rng: random.Random
) -> None:
    """Require that a broken server is replaced in time, and that one that is recovering is not."""
    broken, recovering = rng.sample(sorted(world.homes), 2)
    before = dict(world.homes)
    with (
        faults.broken_server(broken, rng.choice(SERVER_FAULTS)),
        faults.broken_server(recovering, ServerFault.RECOVERING),
    ):
        await asyncio.sleep(SERVER_LOST_S)
    moved = [volume for volume, home in world.homes.items() if home != before[volume]]
    if moved != [broken]:
        cluster.fail(f"the server of {broken} was broken, but {moved} failed over")
    cluster.counts["drill: broken server replaced"] += 1


async def _settle(cluster: Cluster, world: Databases, owner: DatabaseOwner) -> None:
    until_s = world.now_s + SETTLE_S
    await owner.start_stopped_jobs()
    await wait_for(cluster, owner.follow_rollouts, until_s)
    for _ in range(2):  # the first calm may be the one before a standby is reassigned
        await settle(cluster, [owner], until_s)
        await wait_for(cluster, lambda: _unprotected(cluster, world, owner), until_s)


def _unprotected(cluster: Cluster, world: Databases, owner: DatabaseOwner) -> Iterator[str]:
    storage = cluster.watch.state.storage
    for operation in storage.active():
        yield f"{operation.request.kind} {operation.id} is still {operation.step}"
    for volume, home in world.homes.items():
        node_id = cluster.hosts[home].node_id
        standby = storage.standby_of(node_id, volume)
        if world.now_s - world.committed_s.get(volume, 0.0) > 1:
            yield f"{volume} does not commit"
        if not _streams(owner.specs[volume]):
            if storage.data_of(node_id, volume).is_replicated:
                yield f"{volume} still has Cube's settings"
        elif standby is None or not standby.in_sync:
            yield f"{volume} is not in sync: {standby}"
        elif standby.failed_failovers:
            yield f"earlier failovers still count against {volume}"
