"""People who submit, change, stop and delete jobs, and ask again until they know what came of it."""

from __future__ import annotations

import asyncio
import random

import msgspec

from cube.jobfile.render import render
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import CommandId
from cube.model.job import JobSpec, JobType
from tests.simulation import jobs
from tests.simulation.api import NOTHING, command_id
from tests.simulation.cluster import Cluster

JOBS_MAX = 3  # of each user
ASK_S = 6.0


class Acknowledged(msgspec.Struct, frozen=True):
    """A user was told that it happened. `id`: of the command that came of it."""

    id: CommandId
    what: str


class User:
    """`wanted`: by name, the specs that the job may have; None: it is stopped."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.dice = random.Random(f"{name}/{cluster.seed}")
        self.wanted: dict[str, JobSpec | None] = {}
        self.specs: dict[str, JobSpec] = {}
        self.told: list[Acknowledged] = []
        self.is_leaving = False
        self._number = 0

    async def run(self, pause_s: float) -> None:
        """Until `is_leaving`, and then to the end of what was begun."""
        while not self.is_leaving:
            await asyncio.sleep(min(self.dice.expovariate(1 / pause_s), 2 * pause_s))
            await self.act()

    async def ask(self, method: str, path: str, body: object = NOTHING) -> bool:
        """Whether it was done. Whatever fails: one node after the other is asked, until one answers."""
        self._number += 1
        key, what = f"{self.name}-{self._number}", f"{method} {path}"
        while True:
            names = sorted(self.cluster.agents)
            name = self.dice.choice(names) if names else ""
            try:
                status, said = await self.cluster.ask(
                    name, lambda agent: agent.served.ask(method, path, body, key), ASK_S
                )
            except (Unavailable, OutcomeUnknown):
                await asyncio.sleep(self.dice.uniform(0.1, 2.0))
                continue
            self.cluster.note(f"{self.name} {what}: {status}")
            if status in (400, 404, 422, 500):
                self.cluster.fail(f"{what} is answered with {status}: {said.decode()}")
            if status < 300:
                self.told.append(Acknowledged(command_id(method, path, key), what))
            return status < 300

    async def act(self) -> None:
        running = sorted(name for name, spec in self.wanted.items() if spec is not None)
        if len(self.wanted) < JOBS_MAX and (not running or self.dice.random() < 0.4):
            self._number += 1
            await self.submit(jobs.make(self.dice, f"{self.name}-{self._number}"))
            return
        name = self.dice.choice(sorted(self.wanted))
        spec = self.wanted[name]
        if spec is not None:
            await self._change(name, spec)
        elif await self.ask("POST", f"/v1/jobs/{name}/start"):
            self.wanted[name] = self.specs[name]

    async def stop_busy(self) -> None:
        """Nothing is left that needs leaders all the time."""
        for name, spec in self.wanted.items():
            if (
                spec is not None
                and jobs.is_busy(spec)
                and await self.ask("POST", f"/v1/jobs/{name}/stop")
            ):
                self.wanted[name] = None

    async def _change(self, name: str, spec: JobSpec) -> None:
        path = f"/v1/jobs/{name}"
        match self.dice.choice(("scale", "scale", "update", "update", "again", "stop", "delete")):
            case "scale" if spec.type is JobType.SERVICE:
                await self._scale(path, spec)
            case "update":
                await self.submit(jobs.change(self.dice, spec))
            case "again":
                how = "run" if spec.type is JobType.CRON else "restart"
                await self.ask("POST", f"{path}/{how}")
            case "stop":
                if await self.ask("POST", f"{path}/stop"):
                    self.wanted[name] = None
            case "delete":
                if await self.ask("DELETE", path):
                    del self.wanted[name], self.specs[name]
            case _:
                pass

    async def _scale(self, path: str, spec: JobSpec) -> None:
        name = self.dice.choice(sorted(spec.groups))
        if spec.groups[name].everywhere:
            return
        most = 1 if spec.groups[name].lives_alone else jobs.TASKS_MAX
        count = self.dice.randint(0, most)
        if await self.ask("POST", f"{path}/scale", {"group": name, "count": count}):
            self._want(jobs.scaled(spec, name, count))

    async def submit(self, spec: JobSpec) -> None:
        others = [one for name, one in self.specs.items() if name != spec.name]
        if jobs.ports(spec) + sum(map(jobs.ports, others)) > 1:
            return  # there might be more tasks for the port than hosts
        if await self.ask("POST", "/v1/jobs", render(spec)):
            self._want(spec)
            self.cluster.counts[f"job: submit {spec.type}"] += 1

    def _want(self, spec: JobSpec) -> None:
        self.wanted[spec.name] = self.specs[spec.name] = spec
