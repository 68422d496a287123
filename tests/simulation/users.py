"""Simulated users who submit, change, stop and delete jobs.

Users retry each request until its outcome is known.
"""

import asyncio
import random

import msgspec

from cube.jobfile.render import render
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import CommandId
from cube.model.job import JobSpec, JobType
from tests.simulation import jobs
from tests.simulation.api import NO_BODY, command_id
from tests.simulation.cluster import Cluster

JOBS_MAX = 3  # maximum number of jobs per user
REQUEST_TIMEOUT_S = 6.0


class Acknowledged(msgspec.Struct, frozen=True):
    """A request that the API acknowledged. `id` is the id of the resulting command."""

    id: CommandId
    what: str


class User:
    """A simulated user. `wanted` maps each job name to its desired spec, or to None for a stopped job."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.rng = random.Random(f"{name}/{cluster.seed}")
        self.wanted: dict[str, JobSpec | None] = {}
        self.specs: dict[str, JobSpec] = {}
        self.acknowledged: list[Acknowledged] = []
        self.is_leaving = False
        self._number = 0

    async def run(self, pause_s: float) -> None:
        """Perform random actions until `is_leaving` is set, always finishing the current action."""
        while not self.is_leaving:
            await asyncio.sleep(min(self.rng.expovariate(1 / pause_s), 2 * pause_s))
            await self.act()

    async def ask(self, method: str, path: str, body: object = NO_BODY) -> bool:
        """Send a request to random nodes until one responds.

        Return True if the request succeeded.
        """
        self._number += 1
        key, what = f"{self.name}-{self._number}", f"{method} {path}"
        while True:
            names = sorted(self.cluster.agents)
            name = self.rng.choice(names) if names else ""
            try:
                status, response_body = await self.cluster.ask(
                    name, lambda agent: agent.served.ask(method, path, body, key), REQUEST_TIMEOUT_S
                )
            except Unavailable, OutcomeUnknown:
                await asyncio.sleep(self.rng.uniform(0.1, 2.0))
                continue
            self.cluster.note(f"{self.name} {what}: {status}")
            if status in (400, 404, 422, 500):
                self.cluster.fail(f"{what} is answered with {status}: {response_body.decode()}")
            if status < 300:
                self.acknowledged.append(Acknowledged(command_id(method, path, key), what))
            return status < 300

    async def act(self) -> None:
        running = sorted(name for name, spec in self.wanted.items() if spec is not None)
        if len(self.wanted) < JOBS_MAX and (not running or self.rng.random() < 0.4):
            self._number += 1
            await self.submit(jobs.make(self.rng, f"{self.name}-{self._number}"))
            return
        name = self.rng.choice(sorted(self.wanted))
        spec = self.wanted[name]
        if spec is not None:
            await self._change(name, spec)
        elif await self.ask("POST", f"/v1/jobs/{name}/start"):
            self.wanted[name] = self.specs[name]

    async def stop_busy(self) -> None:
        """Stop cron jobs and jobs that need leases, because they would keep the leader busy."""
        for name, spec in self.wanted.items():
            if (
                spec is not None
                and jobs.is_busy(spec)
                and await self.ask("POST", f"/v1/jobs/{name}/stop")
            ):
                self.wanted[name] = None

    async def _change(self, name: str, spec: JobSpec) -> None:
        path = f"/v1/jobs/{name}"
        match self.rng.choice(("scale", "scale", "update", "update", "again", "stop", "delete")):
            case "scale" if spec.type is JobType.SERVICE:
                await self._scale(path, spec)
            case "update":
                await self.submit(jobs.change(self.rng, spec))
            case "again":
                action = "run" if spec.type is JobType.CRON else "restart"
                await self.ask("POST", f"{path}/{action}")
            case "stop":
                if await self.ask("POST", f"{path}/stop"):
                    self.wanted[name] = None
            case "delete":
                if await self.ask("DELETE", path):
                    del self.wanted[name], self.specs[name]
            case _:
                pass

    async def _scale(self, path: str, spec: JobSpec) -> None:
        name = self.rng.choice(sorted(spec.groups))
        if spec.groups[name].everywhere:
            return
        max_count = 1 if spec.groups[name].forbids_overlap else jobs.TASKS_MAX
        count = self.rng.randint(0, max_count)
        if await self.ask("POST", f"{path}/scale", {"group": name, "count": count}):
            self._want(jobs.scaled(spec, name, count))

    async def submit(self, spec: JobSpec) -> None:
        others = [one for name, one in self.specs.items() if name != spec.name]
        if jobs.ports(spec) + sum(map(jobs.ports, others)) > 1:
            return  # there might not be enough hosts for all the tasks that need the fixed port
        if await self.ask("POST", "/v1/jobs", render(spec)):
            self._want(spec)
            self.cluster.counts[f"job: submit {spec.type}"] += 1

    def _want(self, spec: JobSpec) -> None:
        self.wanted[spec.name] = self.specs[spec.name] = spec
