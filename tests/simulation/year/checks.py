"""Compare what the API says about the project with the ledger and the running containers."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from cube.model.lifecycle import NodeStatus
from tests.simulation.year.adapters import World
from tests.simulation.year.builds import release_of
from tests.simulation.year.project import DATA_AT, MAX_LOSS_S, STAGING, Project
from tests.simulation.year.terminal import Terminal

PROMISE_KEPT_S = 0.02  # a forecast is expensive, and one check often follows another at once
FRESH_S = 2.0  # a service works if it has served within this time
# These report an event that is over. They end with the next deploy or run, and need no command.
PAST_EVENTS = ("rollout_failed", "run_failed")


class Promise(NamedTuple):
    """Cube's verdict on the project."""

    verdict: str

    @property
    def is_protected(self) -> bool:
        return self.verdict.startswith("shop is protected:")

    @property
    def is_lossless(self) -> bool:
        return self.is_protected and "no commit in tables" in self.verdict

    def breach(self, name: str, span_s: float | None) -> str:
        """Describe the loss of writes up to `span_s` apart, unless the promise allows it."""
        if span_s is None or (span_s <= MAX_LOSS_S and not (name == "tables" and self.is_lossless)):
            return ""
        return f"{span_s:.0f} s of writes to {name}"


class Protection(NamedTuple):
    """All the protection that Cube claims to give."""

    promise: Promise
    backed_up: frozenset[str]

    def lost_since(self, before: Protection) -> Iterator[str]:
        if before.promise.is_protected and not self.promise.is_protected:
            yield "the failover"
        elif before.promise.is_lossless and not self.promise.is_lossless:
            yield "the promise to lose no commit"
        for name in sorted(before.backed_up - self.backed_up):
            yield f"the backups of {name}"


class Observer:
    """A monitor outside the cluster, which can also look into the hosts."""

    def __init__(self, world: World, terminal: Terminal) -> None:
        self._world = world
        self._cluster = world.cluster
        self._read = terminal.read
        self.revisions = world.revisions
        self._due_s: dict[str, float] = {}  # since when each kind of data has needed a backup
        self._promise = Promise("")
        self._promised_s = 0.0

    def begin_month(self) -> None:
        names = self._world.ledger.current.keys() - self.outages(list(DATA_AT.values()))
        self._due_s = dict.fromkeys(names, self._world.now_s)

    async def deployed(self) -> Project:
        """Return the revision of the file that Cube has, which may be due to a rollback."""
        job = await self._read("/v1/jobs/shop")
        [number] = re.findall(r"revision-(\d+)", json.dumps(job["spec"]))
        return self.revisions[int(number)]

    async def promise(self) -> Promise:
        """Return Cube's verdict, and check that the disks could keep it whichever host died."""
        if self._world.now_s > self._promised_s + PROMISE_KEPT_S:
            self._promise = await self._read_promise()
            self._promised_s = self._world.now_s
        return self._promise

    async def _read_promise(self) -> Promise:
        ledger = self._world.ledger
        names = [name for name in (await self.deployed()).data if name in ledger.current]
        before = {name: ledger.loss_s(name) for name in names}
        projects = (await self._read("/v1/forecast"))["projects"]
        promise = Promise(next((one["verdict"] for one in projects if one["job"] == "shop"), ""))
        self._cluster.note(f"verdict: {promise.verdict}")
        for name in names if promise.is_protected else ():
            if ledger.is_being_rewound(name, self._world.in_use(ledger.current[name].host)):
                continue
            self._cluster.counts["checked: a promise against the disks"] += 1
            # The verdict was true at some instant of the request.
            breach = promise.breach(name, ledger.loss_s(name))
            if breach and promise.breach(name, before[name]):
                self._world.violate(f"shop is said to be protected, but a dead host loses {breach}")
        return promise

    async def _backed_up(self) -> frozenset[str]:
        volumes = (await self._read("/v1/volumes"))["items"]
        names = [volume["name"] for volume in volumes if volume["backup_interval"]]
        return frozenset(
            data for data in DATA_AT.values() if any(f"shop_{data}" in name for name in names)
        )

    async def protection(self) -> Protection:
        return Protection(await self.promise(), await self._backed_up())

    def outages(self, data: list[str], since_s: float = 0.0) -> list[str]:
        """Return the services and the data that do not work, or have not since the given time."""
        world = self._world
        since_s = max(since_s, world.now_s - FRESH_S)
        worked_s = {name: one.written_s for name, one in world.ledger.current.items()}
        worked_s |= world.served_s
        return [name for name in ("web", "worker", *data) if worked_s.get(name, 0) <= since_s]

    async def disorders(self) -> list[str]:
        """Return the ways in which the hosts do not yet run just what the file says."""
        project = await self.deployed()
        wanted = Counter(
            {
                f"db {project.major}": 1,
                "forum 11": 1,
                f"web {project.release}": 1,
                f"worker {project.release}": project.workers,
            }
        )
        running = Counter(
            f"{launch.group} {release_of(launch)}"
            for host in self._cluster.hosts.values()
            for launch in (attempt.launch for attempt in host.running().values())
            if not launch.entrypoint and launch.job != STAGING
        )
        wrong = sorted((wanted - running) + (running - wanted))
        volumes = (await self._read("/v1/volumes"))["items"]
        nodes = self._cluster.watch.state.nodes.values()
        return [
            # A host that has only just returned is not reported, but commands may still refuse it.
            *(f"{node.name} is suspect" for node in nodes if node.status is NodeStatus.SUSPECT),
            *(f"{volume['name']} is busy" for volume in volumes if volume["operation"]),
            *(f"{name} runs {running[name]} times, not {wanted[name]}" for name in wrong),
            *(f"{name} does not work" for name in self.outages(project.data)),
        ]

    async def findings(self) -> list[str]:
        """Return the problems that Cube reports."""
        items = (await self._read("/v1/attention"))["items"]
        return [
            f"{one['summary']}: {one['detail']}"
            for one in items
            if not one["expected"] and one["code"] not in PAST_EVENTS
        ]

    async def exposures(self) -> list[str]:
        """Return the ways in which the project has less protection than Cube has agreed to give."""
        project = await self.deployed()
        backed_up_s = self._world.backed_up_s
        late = [
            f"{name} has had no backup this month"
            for name in sorted((await self._backed_up()).intersection(project.data))
            if backed_up_s.get(name, 0.0) < self._due_s.get(name, 0.0)
        ]
        if late or not project.has_line:
            return late
        promise = await self.promise()
        if len(self._cluster.hosts) == 1 and promise.verdict.startswith("shop has no failover"):
            return []
        return [] if promise.is_protected else [promise.verdict or "there is no verdict"]
