"""Test projects' backups on this node. The rules are in cube.volumes.core.verification."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from cube.asyncutil.background_tasks import cancel_all
from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.cluster.state_feed import until
from cube.data.protection.failovers import is_gone
from cube.data.recovery.isolated_specs import isolated
from cube.data.recovery.project_backups import project_sets
from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.commands import Body
from cube.model.errors import DriverFailed, Unavailable, VolumeFailed
from cube.model.ids import JobId
from cube.model.job import JobSpec
from cube.model.levels import LEVEL_0_8
from cube.model.outcome import Rejected
from cube.model.sessions import one_line
from cube.model.storage.operations import DETAIL_CHARS_MAX, FailureCode, VolumeFailure, id_from_seed
from cube.model.storage.verifications import (
    EndVerification,
    OpenTestCopy,
    RestoreTest,
    StartTestCopy,
    VerifyResult,
)
from cube.model.task import Task
from cube.ports.cluster import MemberStats
from cube.ports.volumes import VolumeDisk, VolumeSnapshot
from cube.volumes.backup_schedule_loop import TRIAL_SPACE_FACTOR
from cube.volumes.context import NodeContext
from cube.volumes.core import copy_plans, database_checks, verification
from cube.volumes.core.moves import space_needed_bytes
from cube.volumes.redis_loop import Execute
from cube.volumes.workers import Workers

POLL_S = 1.0
OPENING_POLL_S = 0.2  # a user is waiting
SCHEDULE_POLL_S = 30.0
SAVE_POLL_S = 10.0
SAVE_WAIT_MS = 120_000  # the cluster saves its state and images soon after a deploy


@dataclass(kw_only=True)
class VerifyLoop:
    """The loops that start the weekly tests, and run those that are assigned to this node.

    `snapshots` takes the names of volumes, separated by commas. `fetch_image` takes a group and a
    version. `callers` returns a job's groups that were refused a name outside the cluster. `hide`
    redacts a task's secrets. `checks` returns scripts like those in core.database_checks.
    `check_rebuild` raises VolumeFailed unless the saved state and images can start the project.
    `is_in_use` returns whether a user's command runs in one of a job's tasks.
    """

    node: NodeContext
    supervisor: LoopSupervisor
    disk: Callable[[], VolumeDisk]
    snapshots: Callable[[str], Awaitable[list[VolumeSnapshot]]]
    fetch_image: Callable[[ClusterState, Job, str, int], Awaitable[object]]
    measure: Callable[[], MemberStats]
    callers: Callable[[JobId], Container[str]]
    execute: Execute
    hide: Callable[[Task, str], str]
    checks: Callable[[], Sequence[str]]
    check_rebuild: Callable[[str, JobVersion], Awaitable[None]]
    is_in_use: Callable[[JobId], bool]

    async def run_schedule(self) -> None:
        """Start the tests that are due here, and end those whose node has died."""
        node = self.node
        await node.caught_up.wait()
        while True:
            await until(node.states, _may_have_tests)
            await asyncio.sleep(SCHEDULE_POLL_S)
            state = node.state
            for project, test in state.storage.running_tests():
                if is_gone(state, test.node_id):
                    name = state.name_of_node(test.node_id)
                    result = VerifyResult(failure=VolumeFailure(FailureCode.NODE_DOWN, name))
                    await node.try_to_propose(EndVerification(project, test.id, result))
            id_ = id_from_seed(node.new_id())
            if request := verification.next_test(state, node.id, node.clock.now_ms(), id_):
                await node.try_to_propose(request)

    async def run_tests(self) -> None:
        await self.node.caught_up.wait()
        await Workers(self.node.states, self._wanted, self._run).run(
            self.supervisor, "restore test"
        )

    def _wanted(self, state: ClusterState) -> dict[str, object]:
        running = state.storage.running_tests()
        return {test.id: project for project, test in running if test.node_id == self.node.id}

    async def _run(self, id_: str) -> None:
        for project, test in self.node.state.storage.running_tests():
            if test.id == id_:
                await self._run_test(project, test)

    async def _run_test(self, project: str, test: RestoreTest) -> None:
        run = _Run(self, project, test)
        steps = asyncio.create_task(run.run()), asyncio.create_task(run.watch_room())
        try:
            done, _ = await asyncio.wait(steps, return_when=asyncio.FIRST_COMPLETED)
            result = done.pop().result()
        except VolumeFailed as error:
            result = VerifyResult(failure=error.failure, service=run.service)
        finally:
            await cancel_all(*steps)
        end = EndVerification(project, test.id, replace(result, backup_at_ms=run.at_ms))
        while await self.node.try_to_propose(end) is None:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)


def _may_have_tests(state: ClusterState) -> bool:
    return bool(state.settings.volumes.repository or state.storage.running_tests())


class _Run:
    """One test. `service` is the group that it is working on, and `at_ms` the backup's time."""

    def __init__(self, loop: VerifyLoop, project: str, test: RestoreTest) -> None:
        self._loop = loop
        self._node = loop.node
        self._project = project
        self._test = test
        self.service = ""
        self.at_ms = test.result.backup_at_ms

    async def run(self) -> VerifyResult:
        """Run the test to its end. An open copy outlives the agent. May raise VolumeFailed."""
        test = self._test
        result = test.result if test.opened_at_ms else await self._start_and_check()
        keep_ms = test.choice.keep_ms if test.choice else 0
        if result.failure is not None or not keep_ms:
            return result
        if not test.opened_at_ms:
            opened = replace(result, backup_at_ms=self.at_ms)
            await self._require(OpenTestCopy(self._project, test.id, opened))
        await self._keep_open((test.opened_at_ms or self._node.clock.now_ms()) + keep_ms)
        return result

    async def _keep_open(self, until_ms: int) -> None:
        """Wait until this time, and for the commands in the copy, unless someone removes it."""
        while self._node.clock.now_ms() < until_ms or self._loop.is_in_use(self._test.copy_id):
            if not all(map(self._node.state.job_named, (self._project, self._test.copy))):
                return
            await asyncio.sleep(POLL_S)

    async def _start_and_check(self) -> VerifyResult:
        state = self._node.state
        test = self._test
        if state.storage.operation(test.id) or test.copy_id in state.jobs:
            raise VolumeFailed(FailureCode.INTERRUPTED, state.name_of_node(self._node.id))
        names = {name for found in project_sets(state, self._project) for name in found.names}
        snapshots = []
        if state.settings.volumes.repository:  # data that was set aside needs none
            snapshots = await self._loop.snapshots(",".join(sorted(names)))
        job = self._job(self._project)
        restore = copy_plans.plan_restore(self._node.state, job, test, snapshots)
        self.at_ms = restore.at_ms
        spec = isolated(restore.version.spec, test.copy, test.node_id, test.service)
        if test.service and test.service not in spec.groups:
            return VerifyResult(failure=VolumeFailure(FailureCode.NO_SERVICE), service=test.service)
        await self._check_room(restore.size_bytes, spec if test.service else restore.version.spec)
        for self.service in spec.groups:
            await self._loop.fetch_image(state, job, self.service, restore.version.version)
        self.service = ""
        await self._require(restore.command)
        await self._wait_for_restore()
        await self._require(StartTestCopy(self._project, test.id, restore.version.version))
        if test.service:
            result = await self._wait_for_service(restore.version.spec)
            return replace(result, omitted=restore.omitted)
        result = await self._wait_for_services(restore.version.spec)
        if result.failure is not None:
            return result
        result = await self._check_databases(replace(result, omitted=restore.omitted))
        if state.level >= LEVEL_0_8 and test.choice is None:
            await self._check_rebuild(restore.version)
        return result

    async def watch_room(self) -> VerifyResult:
        """Return once the test must give way."""
        while not verification.must_give_way(self._node.state, self._test):
            await asyncio.sleep(POLL_S)
            with contextlib.suppress(Unavailable):
                if verification.spare_memory_bytes(self._loop.measure()) < 0:
                    return VerifyResult(failure=VolumeFailure(FailureCode.NO_MEMORY))
        return VerifyResult(failure=VolumeFailure(FailureCode.GAVE_WAY))

    def _job(self, name: str) -> Job:
        job = self._node.state.job_named(name)
        if job is None or (job.stopped and name == self._test.copy):
            raise VolumeFailed(FailureCode.CANCELLED)
        return job

    async def _check_room(self, size_bytes: int, spec: JobSpec) -> None:
        needed_bytes = TRIAL_SPACE_FACTOR * space_needed_bytes(size_bytes)
        if needed_bytes > (free_bytes := await self._loop.disk().free_bytes()):
            raise VolumeFailed(FailureCode.NO_SPACE, f"{needed_bytes} {free_bytes}")
        with contextlib.suppress(Unavailable):
            spare_bytes = verification.spare_memory_bytes(self._loop.measure())
            if spare_bytes < verification.memory_needed_bytes(spec):
                raise VolumeFailed(FailureCode.NO_MEMORY)

    async def _require(self, body: Body) -> None:
        outcome = await self._node.try_to_propose(body)
        if outcome is None:
            raise VolumeFailed(FailureCode.REFUSED, "the cluster had no leader")
        if isinstance(outcome, Rejected):
            raise VolumeFailed(FailureCode.REFUSED, outcome.message)

    async def _wait_for_restore(self) -> None:
        def has_ended(state: ClusterState) -> bool:
            return all(one.request.batch != self._test.id for one in state.storage.active())

        await until(self._node.states, has_ended)
        for part in self._node.state.storage.operations:
            failure = part.failure if part.request.batch == self._test.id else None
            if failure and failure.code is not FailureCode.OTHER_PART:
                raise VolumeFailed(failure.code, failure.detail)

    async def _wait_for_services(self, original: JobSpec) -> VerifyResult:
        while (result := self._verdict(original)) is None:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return result

    def _verdict(self, original: JobSpec) -> VerifyResult | None:
        copy = self._job(self._test.copy)
        callers = self._loop.callers(copy.id)
        now_ms = self._node.clock.now_ms()
        return verification.judge(self._node.state, copy, original, callers, now_ms)

    async def _wait_for_service(self, original: JobSpec) -> VerifyResult:
        """Wait until the chosen service is up and the databases answer, or else for the verdict."""
        service = self._test.service
        clock = self._node.clock
        until_ms = clock.monotonic_ms() + verification.START_MS_MAX
        while True:
            copy = self._job(self._test.copy)
            servers = verification.servers_awaited(self._node.state, copy, service)
            codes = {await self._ask(task) for task in servers or ()}
            if servers is not None and codes <= {0}:
                return VerifyResult()
            is_recovering = database_checks.RECOVERING in codes and clock.monotonic_ms() < until_ms
            if not is_recovering and (verdict := self._verdict(original)):
                return verification.result_for_service(self._node.state, copy, service, verdict)
            await asyncio.sleep(OPENING_POLL_S)

    async def _ask(self, server: Task) -> int | None:
        """Return the exit code of database_checks.ANSWERS, or None if it cannot run."""
        argv = "sh", "-c", database_checks.ANSWERS
        try:
            result = await self._loop.execute(server, argv, database_checks.ANSWER_TIMEOUT_MS)
        except DriverFailed:
            return None
        return result.exit_code

    async def _check_databases(self, result: VerifyResult) -> VerifyResult:
        """Add the databases' own verdicts to the result. Raise VolumeFailed if one finds damage."""
        state = self._node.state
        checked = []
        unchecked = []
        tasks = verification.newest_tasks(state, self._job(self._test.copy))
        for self.service, task in tasks.items():
            if self.service in result.excuses or not mounted_by(state, task):
                continue
            for script in self._loop.checks():
                if await self._passes(task, script):
                    checked.append(self.service)
                    break
            if self.service not in checked and verification.should_be_checked(state, task):
                unchecked.append(self.service)
        self.service = ""
        return replace(result, checked=tuple(checked), unchecked=tuple(unchecked))

    async def _check_rebuild(self, version: JobVersion) -> None:
        """Test the saved state and images, which may take a while to arrive after a deploy."""
        clock = self._node.clock
        until_ms = clock.monotonic_ms() + SAVE_WAIT_MS
        while True:
            try:
                return await self._loop.check_rebuild(self._project, version)
            except VolumeFailed as error:
                if error.failure.code is not FailureCode.NOT_SAVED:
                    raise
                if clock.monotonic_ms() < until_ms:
                    await asyncio.sleep(SAVE_POLL_S)
                    continue
                if verification.is_fresh(self._job(self._project), clock.now_ms()):
                    raise VolumeFailed(FailureCode.BEING_SAVED, error.failure.detail) from None
                raise

    async def _passes(self, task: Task, script: str) -> bool:
        try:
            result = await self._loop.execute(
                task, ("sh", "-c", script), database_checks.TIMEOUT_MS
            )
        except DriverFailed:
            return False  # the image may have no shell
        if result.exit_code == database_checks.DAMAGED:
            report = self._loop.hide(task, result.output.decode(errors="replace"))
            detail = one_line(" ".join(report.split()), DETAIL_CHARS_MAX)
            raise VolumeFailed(FailureCode.DAMAGED, detail)
        return result.exit_code == 0
