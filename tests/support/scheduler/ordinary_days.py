"""A compose project on the real reader, scheduler, worker and state machine, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from cube.api.attention import findings, shown
from cube.api.slots import SlotsOfJobs
from cube.model import commands as c
from cube.model.deployment import Deployment
from cube.model.finding_records import FindingCode
from cube.model.ids import NodeId
from cube.model.job import DriverName
from cube.model.launch import RunState
from cube.model.task import Task
from cube.scheduler.why.explain import explain
from tests.fakes.driver import FakeAttempt
from tests.support.scheduler.crash_loops import LedWorld
from tests.support.virtual_time import VirtualClock, run_virtual
from tests.unit.compose.composing import composed

MINUTE_S = 60
STEP_MS = 100
Service = dict[str, Any]
FAILING_CHECK = {"FAKE_EXEC_EXIT_CODE": "1"}


class Project(LedWorld):
    """A compose project on one node, and the problems that `cube status` has shown for it."""

    def __init__(self) -> None:
        super().__init__()
        self.states.do(c.SetEligibility(NodeId("id-b"), False))
        self.reported: set[FindingCode] = set()
        self.starts_s: list[float] = []

    def deploy(self, **services: Service) -> None:
        file = {
            "services": {name: {"image": "app", **tree} for name, tree in services.items()},
            "volumes": {"data": None},
        }
        spec = composed(file).spec
        groups = {
            name: replace(group, driver=DriverName.FAKE) for name, group in spec.groups.items()
        }
        self.states.submit(replace(spec, groups=groups))

    async def watch(self, seconds: float) -> None:
        """Let time pass, and record the starts and the problems."""
        for step in range(round(seconds * 1000 / STEP_MS)):
            await self.pass_ms(STEP_MS)
            new_starts = len(self.host.starts) - len(self.starts_s)
            self.starts_s += [VirtualClock().now_ms() / 1000] * new_starts
            if step % 10 == 0:
                self.reported |= self.problems()

    def problems(self) -> set[FindingCode]:
        now_ms = VirtualClock().now_ms()
        found = findings(
            self.states.state, now_ms, {}, SlotsOfJobs(), lambda s, job: explain(s, now_ms, job)
        )
        return {item.code for item in shown(found, None) if item.subject == "shop"}

    @property
    def deployments(self) -> tuple[Deployment, ...]:
        job = self.states.state.job_named("shop")
        assert job is not None
        return job.deployments

    @property
    def statuses(self) -> list[str]:
        return [deployment.status.value for deployment in self.deployments]

    def live(self, service: str) -> Task:
        tasks = self.states.state.tasks.values()
        [task] = [task for task in tasks if task.group == service and task.live]
        return task

    def running(self, service: str) -> FakeAttempt | None:
        task = self.live(service)
        attempt = self.host.attempts.get((task.node_id, task.id))
        return attempt if attempt and attempt.seen.state is RunState.RUNNING else None

    def fail(self, service: str) -> None:
        """Make the service exit with an error, if it is running."""
        if self.running(service):
            task = self.live(service)
            self.host.end(task.node_id, task.id, 1, VirtualClock().now_ms())

    def pass_checks(self, service: str) -> None:
        attempt = self.running(service)
        assert attempt is not None
        attempt.launch = replace(attempt.launch, env={})

    def ran(self) -> list[str]:
        """Return each started attempt as its service and VERSION, such as `web2`, in order."""
        names = {
            launch.task_id: launch.group + launch.env.get("VERSION", "")
            for launch in reversed(self.host.prepared)
        }
        return [names[task_id] for task_id, _ in self.host.starts]

    def runs_of(self, service: str) -> list[str]:
        """Return the VERSION of each attempt that the service's tasks have been prepared for."""
        launches = (launch for launch in self.host.prepared if launch.group == service)
        versions: dict[tuple[str, int], str] = {}
        for launch in launches:  # a later one only fetches the image of the task's replacement
            versions.setdefault((launch.task_id, launch.attempt), launch.env["VERSION"])
        return list(versions.values())


def in_project(scenario: Callable[[Project], Awaitable[None]]) -> None:
    async def main() -> None:
        project = Project()
        async with project:
            leader = asyncio.get_running_loop().create_task(project.lead())
            await scenario(project)
            leader.cancel()

    run_virtual(main())


def exiting(after_s: float, code: int, **keys: Any) -> Service:
    env = {"FAKE_RUN_FOR_MS": str(round(after_s * 1000)), "FAKE_EXIT_CODE": str(code)}
    return {"restart": "always", "environment": env, **keys}


def versioned(version: int, env: dict[str, str] | None = None, **keys: Any) -> Service:
    return {"restart": "always", "environment": {"VERSION": str(version), **(env or {})}, **keys}


def checked(version: int, env: dict[str, str] | None = None, **keys: Any) -> Service:
    check = {"test": "ready", "interval": "5s", **keys.pop("healthcheck", {})}
    return versioned(version, env, healthcheck=check, **keys)


def with_migration(version: int, web_env: dict[str, str] | None = None) -> dict[str, Service]:
    needs = {"migrate": {"condition": "service_completed_successfully"}}
    return {
        "migrate": {"environment": {"VERSION": str(version), "FAKE_RUN_FOR_MS": "1000"}},
        "web": versioned(version, web_env, depends_on=needs),
    }
