"""A scenario that breaks the hosts of databases with standbys, and lets them fail over.

failover_oracle.py checks that nothing bad happens. This module checks that the good things do: a
database comes back in time after a single failure, and all standbys resume after any faults.
"""

import asyncio
import functools
import random
import re
from collections.abc import Callable, Iterable, Iterator

from cube.jobfile.render import render
from cube.model.job import (
    DriverName,
    FailoverMode,
    GroupSpec,
    JobSpec,
    MountSpec,
    MountType,
    OnPartition,
    UpdateOrder,
    UpdatePolicy,
    VolumeOptions,
)
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import engine_name
from cube.model.storage.requests import OperationKind, StartFailover
from cube.model.storage.standbys import AcknowledgeFailover
from cube.model.units import parse_duration_ms
from tests.simulation.cluster import Cluster
from tests.simulation.failover_faults import SILENCES, HostFaults
from tests.simulation.failover_oracle import Oracle, Promise, true_ms
from tests.simulation.scenario import SETTLE_S, RunResult, form, settle, storm
from tests.simulation.users import REQUEST_TIMEOUT_S
from tests.simulation.volume_scenario import Drainer, Owner
from tests.support.builders import group, job

HOSTS_MAX = 5  # further hosts would only slow the run down
POLL_S = 1.0
# Time for an election, the steps of a failover and the start of its tasks.
FAILOVER_SLACK_S = 15.0
# An automatic failover is required only if max_loss covers the interval, a round and an election.
AMPLE_LOSS_MS = 30_000
PROJECT_FAILOVER_S = 30


class DatabaseOwner(Owner):
    """A user who also fails databases over and acknowledges their losses."""

    def __init__(self, cluster: Cluster, oracle: Oracle) -> None:
        super().__init__(cluster, "owner")
        self._oracle = oracle

    async def deploy(self) -> None:
        choose = self.rng.choice
        for spec in (
            self._with_standby("auto", [("data",)], AMPLE_LOSS_MS),
            self._project("ample", 2 * AMPLE_LOSS_MS),
            self._with_standby("pair", [("data", "log"), ("data",)], choose((30_000, 60_000))),
            self._with_standby("logged", [("data", "log")], AMPLE_LOSS_MS),
            self._with_standby("asks", [("data",)], 0),
            self._with_standby("unleased", [("data",)], 0, is_leased=False),
        ):
            is_leased = spec.groups["g"].is_leased
            promise = Promise(is_leased, await self._printed_bound_s(spec))
            self._oracle.promises |= dict.fromkeys(spec.volumes, promise)
            await self.submit(spec)

    def _with_standby(
        self, name: str, mounts: list[tuple[str, ...]], max_loss_ms: int, *, is_leased: bool = True
    ) -> JobSpec:
        """Return a job that has a group for each item of `mounts`. With a loss of 0, it is manual."""
        options = VolumeOptions(max_loss_ms=max_loss_ms or 2 * AMPLE_LOSS_MS)
        failover = FailoverMode.AUTOMATIC if max_loss_ms else FailoverMode.MANUAL
        volumes = [[f"{name}-{one}" for one in names] for names in mounts]
        groups = {key: self._group(one, is_leased) for key, one in zip("gh", volumes, strict=False)}
        return job(name, groups, volumes=dict.fromkeys(volumes[0], options), failover=failover)

    def _project(self, name: str, max_loss_ms: int) -> JobSpec:
        """Return a job that gets its standby and its lease from its own `max_loss`."""
        volume = f"{name}-data"
        groups = {"g": self._group([volume], is_leased=False)}
        options = {volume: VolumeOptions(max_loss_ms=max_loss_ms)}
        return job(name, groups, volumes=options, max_loss_ms=max_loss_ms)

    def _group(self, volumes: list[str], is_leased: bool) -> GroupSpec:
        lease = {
            "on_partition": OnPartition.STOP,
            "lost_after_ms": self.rng.choice((5_000, 15_000, 45_000)),
        }
        return group(
            driver=DriverName.DOCKER,
            image="database",
            mounts=tuple(
                MountSpec(MountType.VOLUME, f"/{one}", one, shared=one == "pair-data")
                for one in volumes
            ),
            env={"FAKE_IGNORE_SIGTERM": self.rng.choice("01")},
            update=UpdatePolicy(order=UpdateOrder.STOP_FIRST, min_healthy_ms=0),
            stop_timeout_ms=self.rng.choice((2_000, 10_000)),
            **(lease if is_leased else {}),
        )

    async def _printed_bound_s(self, spec: JobSpec) -> float | None:
        """Return the longest loss that `cube plan` announces, or None if it announces none."""
        _, body = await self.cluster.ask(
            "n1",
            lambda agent: agent.served.ask("POST", "/v1/jobs/plan", render(spec), spec.name),
            REQUEST_TIMEOUT_S,
        )
        found = re.search(r"(\w+) if it is cut off", body.decode())
        return None if found is None else parse_duration_ms(found[1]) / 1000

    async def act(self) -> None:
        match self.rng.choice(("ack",) * 6 + ("fail over",) * 5 + ("move", "cancel", "change")):
            case "ack":
                await self.acknowledge()
            case "fail over":
                state = self.cluster.watch.state
                down = [
                    one.names[0]
                    for one in state.storage.standbys
                    if state.nodes[one.source].status is not NodeStatus.READY
                ]
                await self.fail_over(self.rng.choice(down or sorted(self._oracle.promises)))
            case "move":
                await self.start(OperationKind.MOVE)
            case "cancel":
                await self.cancel()
            case _:
                await self._change_job(self.rng.choice(sorted(self.specs)))

    async def acknowledge(self) -> None:
        for failover in self.cluster.watch.state.storage.failovers:
            if not failover.is_acknowledged:
                await self._propose(AcknowledgeFailover(failover.id))

    async def fail_over(self, volume: str) -> None:
        """Ask for a failover, without the API's checks, so that the state machine must refuse it."""
        for standby in self.cluster.watch.state.storage.standbys:
            if volume in standby.names and standby.copy is not None:
                request = StartFailover(
                    id=f"{self.rng.getrandbits(48):012x}",
                    names=standby.names,
                    source=standby.source,
                    target=standby.copy.node_id,
                )
                self._oracle.requested.add(request.id)
                await self._propose(request)


async def run_failover_scenario(
    cluster: Cluster, result: RunResult, rng: random.Random, rounds: int, _rests: bool
) -> None:
    """Run the scenario. It has no idle periods, because rounds and leases never rest."""
    now_s = asyncio.get_running_loop().time
    oracle = cluster.volumes = Oracle(cluster)
    for name in list(cluster.hosts)[HOSTS_MAX:]:
        del cluster.hosts[name]
    result.nodes = len(cluster.hosts)
    await form(cluster)
    owner, operator = DatabaseOwner(cluster, oracle), Drainer(cluster, "operator")
    faults = HostFaults(cluster, oracle)
    await owner.deploy()
    await _settle(cluster, oracle, owner)
    for _ in range(rounds):
        started_s = now_s()
        await _drill(cluster, oracle, owner, faults, rng)
        await storm([owner], operator, faults, rng, pause_s=(2, 10))
        healed_s = now_s()
        await _settle(cluster, oracle, owner)
        result.settled_s = max(result.settled_s, now_s() - healed_s)
        result.storm_s += now_s() - started_s
        result.commands = len(owner.acknowledged) + len(operator.acknowledged)
    cluster.counts["leader: elected"] = cluster.watch.terms


async def _drill(
    cluster: Cluster, oracle: Oracle, owner: DatabaseOwner, faults: HostFaults, rng: random.Random
) -> None:
    """Silence one host of a healthy cluster, and require that its databases come back in time."""
    home = rng.choice(sorted(set(oracle.homes.values())))
    due_s, manual = {}, []
    for spec in owner.specs.values():
        volume = next(iter(spec.volumes))
        leases_ms = [one.lost_after_ms + one.stop_timeout_ms for one in spec.groups.values()]
        if oracle.homes[volume] == home and spec.max_loss_ms:
            due_s[volume] = PROJECT_FAILOVER_S + FAILOVER_SLACK_S
        elif oracle.homes[volume] == home and spec.failover is FailoverMode.AUTOMATIC:
            due_s[volume] = max(PROJECT_FAILOVER_S * 1000, *leases_ms) / 1000 + FAILOVER_SLACK_S
        elif oracle.homes[volume] == home:
            manual.append(volume)

    def waiting(volume: str) -> list[str]:
        return [f"{volume} is still on {home}"] if oracle.homes[volume] == home else []

    with faults.inject(rng.choice(SILENCES), home):
        began_s = cluster.time.now_s
        for volume in sorted(due_s, key=due_s.__getitem__):
            await wait_for(cluster, functools.partial(waiting, volume), began_s + due_s[volume])
            cluster.counts["drill: automatic failover in time"] += 1
        until_s = cluster.time.now_s + SETTLE_S
        for volume in manual:
            while waiting(volume):
                if cluster.time.now_s > until_s:
                    cluster.fail(f"{volume} cannot be failed over by hand")
                await owner.fail_over(volume)
                await asyncio.sleep(5 * POLL_S)


async def wait_for(cluster: Cluster, problems: Callable[[], Iterable[str]], until_s: float) -> None:
    while found := list(problems()):
        if cluster.time.now_s > until_s:
            cluster.fail("waiting in vain: " + "; ".join(found))
        await asyncio.sleep(POLL_S)


async def _settle(cluster: Cluster, oracle: Oracle, owner: DatabaseOwner) -> None:
    since_s = cluster.time.now_s
    await owner.start_stopped_jobs()
    await wait_for(cluster, owner.follow_rollouts, since_s + SETTLE_S)
    await settle(cluster, [owner], since_s + SETTLE_S)
    since_s = cluster.time.now_s
    await wait_for(cluster, lambda: _unprotected(cluster, oracle, since_s), since_s + SETTLE_S)
    await settle(cluster, [owner], since_s + SETTLE_S)
    while not all(one.is_acknowledged for one in cluster.watch.state.storage.failovers):
        await owner.acknowledge()
    oracle.check_set_aside()


def _unprotected(cluster: Cluster, oracle: Oracle, since_s: float) -> Iterator[str]:
    """Yield a message for each active operation, outdated standby and leftover copy."""
    storage = cluster.watch.state.storage
    for operation in storage.active():
        yield f"{operation.request.kind} {operation.id} is still {operation.step}"
    for volume in oracle.promises:
        standby = storage.standby_of(cluster.hosts[oracle.homes[volume]].node_id, volume)
        if standby is None or standby.copy is None or standby.copy.at_ms < true_ms(since_s):
            yield f"{volume} has no fresh standby"
    known = {(one.node_id, one.engine_name) for one in storage.copies()}
    for standby in storage.standbys:
        known |= {(id_, engine_name(name, copy)) for id_, name, copy in standby.docker_volumes()}
    for host in cluster.hosts.values():
        for name in sorted(oracle.on(host).keys() - oracle.promises.keys()):
            if (host.node_id, name) not in known:
                yield f"{name} is left over on {host.name}"
