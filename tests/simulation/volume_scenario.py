"""A scenario that moves and restores database volumes and drains nodes while injecting faults.

tests/simulation/volumes.py checks every write. This module checks that all operations finish, that
every task ends up running with the latest data, and that obsolete copies are deleted.
"""

import asyncio
import contextlib
import random
from collections.abc import Iterator

import msgspec

from cube.data.volumes.claims import all_volumes
from cube.data.volumes.sets import sets_on
from cube.model.commands import Body
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.job import DriverName, JobSpec, MountSpec, MountType, UpdateOrder, UpdatePolicy
from cube.model.storage.operations import (
    MOVED_COPY_KEEP_MS,
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
    engine_name,
)
from cube.model.storage.requests import OperationKind
from tests.simulation.cluster import Cluster
from tests.simulation.faults import Faults
from tests.simulation.operators import Operator
from tests.simulation.pace import WAKE_UP_S
from tests.simulation.scenario import (
    SETTLE_POLL_INTERVAL_S,
    SETTLE_S,
    RunResult,
    form,
    settle,
    storm,
)
from tests.simulation.users import REQUEST_TIMEOUT_S, User
from tests.simulation.volumes import Volumes
from tests.support.builders import group, job
from tests.support.volume_operations import request_of

DATABASES = 3


class Owner(User):
    """A user who moves, restores, restarts and updates databases."""

    async def deploy(self) -> None:
        for number in range(DATABASES):
            await self.submit(self._database(f"db{number}"))

    def _database(self, name: str) -> JobSpec:
        names = [f"{name}-data", f"{name}-log"][: self.rng.randint(1, 2)]
        database = group(
            driver=DriverName.DOCKER,
            image="database",
            mounts=tuple(MountSpec(MountType.VOLUME, f"/{one}", one) for one in names),
            env={"FAKE_IGNORE_SIGTERM": self.rng.choice("01")},
            update=UpdatePolicy(order=UpdateOrder.STOP_FIRST, min_healthy_ms=0),
        )
        return job(name, {"g": database})

    async def act(self) -> None:
        match self.rng.choice(("move", "move", "move", "move", "restore", "cancel", "change")):
            case "move":
                await self.start(OperationKind.MOVE)
            case "restore":
                await self.start(OperationKind.RESTORE)
            case "cancel":
                await self.cancel()
            case _:
                await self._change_job(self.rng.choice(sorted(self.specs)))

    async def cancel(self) -> None:
        for operation in self.cluster.watch.state.storage.active()[:1]:
            failure = VolumeFailure(FailureCode.CANCELLED)
            await self._propose(AdvanceVolumeOperation(operation.id, OperationStep.FAILED, failure))

    async def _change_job(self, name: str) -> None:
        spec = self.wanted[name]
        if spec is None:
            if await self.ask("POST", f"/v1/jobs/{name}/start"):
                self.wanted[name] = self.specs[name]
        elif self.rng.random() < 0.3:
            if await self.ask("POST", f"/v1/jobs/{name}/stop"):
                self.wanted[name] = None
        else:
            env = {**spec.groups["g"].env, "VERSION": str(self.rng.random())}
            groups = spec.groups | {"g": msgspec.structs.replace(spec.groups["g"], env=env)}
            await self.submit(msgspec.structs.replace(spec, groups=groups))

    async def start(self, kind: OperationKind) -> None:
        state = self.cluster.watch.state
        nodes = sorted(state.nodes)
        volume_set = self.rng.choice([one for id_ in nodes for one in sets_on(state, id_)])
        if kind is OperationKind.MOVE:
            nodes.remove(volume_set.node_id)
        await self._propose(
            request_of(
                kind,
                id=f"{self.rng.getrandbits(48):012x}",
                names=volume_set.names,
                source=volume_set.node_id,
                target=self.rng.choice(nodes),
                snapshot="backup" if kind is OperationKind.RESTORE else "",
            )
        )

    def follow_rollouts(self) -> Iterator[str]:
        """Yield a message for each open rollout, and accept rollbacks, which clock jumps cause."""
        for found in self.cluster.watch.state.jobs.values():
            if found.deployment is not None and found.deployment.is_open:
                yield f"the rollout of {found.name} is not over"
            elif found.deployment is not None and found.deployment.rolls_back:
                self._want(found.spec)

    async def start_stopped_jobs(self) -> None:
        for name in [name for name, spec in self.wanted.items() if spec is None]:
            await self._change_job(name)

    async def _propose(self, body: Body) -> None:
        """Propose the command once through a random node, ignoring outages and unknown outcomes."""
        name = self.rng.choice(sorted(self.cluster.hosts))
        if name in self.cluster.agents:
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await self.cluster.ask(
                    name, lambda agent: agent.view.propose(body, actor="owner"), REQUEST_TIMEOUT_S
                )


class Drainer(Operator):
    """An operator who only cordons and drains nodes. Removing a host would lose its volumes."""

    async def act(self) -> None:
        await self.rng.choice((self.cordon, self.drain, self.drain, self.drain))()


async def run_volume_scenario(
    cluster: Cluster, result: RunResult, rng: random.Random, rounds: int, rests: bool
) -> None:
    now_s = asyncio.get_running_loop().time
    volumes = cluster.volumes = Volumes(cluster)
    await form(cluster)
    owner, operator, faults = Owner(cluster, "owner"), Drainer(cluster, "operator"), Faults(cluster)
    await owner.deploy()
    await settle(cluster, [owner], now_s() + SETTLE_S)
    for _ in range(rounds):
        started_s = now_s()
        await storm([owner], operator, faults, rng, pause_s=(3, 15))
        healed_s = now_s()
        await _settle(cluster, volumes, owner)
        result.settled_s = max(result.settled_s, now_s() - healed_s)
        result.storm_s += now_s() - started_s
        result.commands = len(owner.acknowledged) + len(operator.acknowledged)
    # Make one move hang on purpose. While faults are injected, another fault or a user usually ends
    # a hanging move before the source node's watchdog does.
    volumes.wedge_chance = 1.0
    await owner.start(OperationKind.MOVE)
    await _settle(cluster, volumes, owner)
    if rests:
        result.quiet_s += await _wait_for_clean_up(cluster, volumes)
    for problem in _unfinished(cluster, volumes):
        cluster.fail(problem)


async def _settle(cluster: Cluster, volumes: Volumes, owner: Owner) -> None:
    now_s = asyncio.get_running_loop().time
    until_s = now_s() + SETTLE_S
    while problems := list(_unfinished(cluster, volumes)):
        if now_s() > until_s:
            cluster.fail("volumes do not settle: " + "; ".join(problems))
        await asyncio.sleep(SETTLE_POLL_INTERVAL_S)
    await settle(cluster, [owner], until_s)


def _unfinished(cluster: Cluster, volumes: Volumes) -> Iterator[str]:
    """Yield a message for each active operation, leftover copy and case of missing data."""
    state = cluster.watch.state
    disks = {host.node_id: volumes.on(host) for host in cluster.hosts.values()}
    for operation in state.storage.operations:
        request = operation.request
        if operation.is_active:
            yield f"{request.kind} {request.id} is still {operation.step}"
        name = engine_name(request.names[0], request.id)
        if operation.step is OperationStep.FAILED and name in disks[request.target]:
            yield f"the unfinished copy {name} is not deleted"
    for record in all_volumes(state):
        name = state.storage.data_of(record.node_id, record.name).engine_name
        data = disks[record.node_id].get(name)
        if data is None or data.writes != volumes.acknowledged.get(data.lineage):
            yield f"the current copy {name} lacks acknowledged writes"
    for copy in state.storage.set_aside:
        if (
            copy.replaced_by is OperationKind.RESTORE
            and copy.engine_name not in disks[copy.node_id]
        ):
            yield f"{copy.engine_name}, which a restore set aside, is gone"


async def _wait_for_clean_up(cluster: Cluster, volumes: Volumes) -> float:
    """Wait until the old data of moved volumes has expired, and check that it is deleted."""
    moved = [copy for copy in cluster.watch.state.storage.set_aside if copy.expires]
    nodes = [agent.node for agent in cluster.agents.values()]
    quiet_s = MOVED_COPY_KEEP_MS / 1000 + 3_600
    volumes.is_writing = False
    cluster.pace.rest(nodes, is_leased=False)
    await asyncio.sleep(quiet_s)
    cluster.pace.wake()
    await asyncio.sleep(WAKE_UP_S)
    for copy in moved:
        on_disk = volumes.on(cluster.hosts[copy.node_id.removeprefix("id-")])
        if copy.engine_name in on_disk or copy in cluster.watch.state.storage.set_aside:
            cluster.fail(f"{copy.engine_name}, which a move left behind, is kept forever")
    return quiet_s + WAKE_UP_S
