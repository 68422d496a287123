"""The leader's loop that measures autoscaled groups and proposes their counts."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

import msgspec

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.autoscaling import CpuSample
from cube.model.cluster import ClusterState, Job
from cube.model.commands import AutoscaleGroup
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.log import LogStatus
from cube.ports.remote import Redirected, RemoteNodes
from cube.scheduler import autoscale
from cube.statemachine.handlers.autoscaling import may_grow

REQUESTS_MAX = 64  # nodes that are asked at the same time

_Group = tuple[JobId, str]

_log = logging.getLogger(__name__)


class AutoscaleLoop:
    """The loop around cube.scheduler.autoscale.

    Unless this node leads and a running job has an autoscaled group, the loop only waits for the
    state to change. Its samples and histories last for one term.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        log_status: Callable[[], LogStatus],
        states: States,
        clock: Clock,
        cluster_ms: Callable[[], int],
        remote: RemoteNodes,
        own_samples: Callable[[], Awaitable[Sequence[CpuSample]]],
        propose: Propose,
    ) -> None:
        self._node_id = node_id
        self._log_status = log_status
        self._states = states
        self._clock = clock
        self._cluster_ms = cluster_ms
        self._remote = remote
        self._own_samples = own_samples
        self._propose = propose
        self._requests = asyncio.Semaphore(REQUESTS_MAX)
        self._samples: dict[TaskId, CpuSample] = {}
        self._histories: dict[_Group, autoscale.History] = {}

    async def run(self) -> None:
        term = 0
        while True:
            state = self._states.state
            status = self._log_status()
            groups = _autoscaled(state) if status.leads else []
            if not groups or status.term != term:
                self._samples = {}
                self._histories = {}
                term = status.term
            started_ms = self._clock.monotonic_ms()
            if groups:
                await self._round(state, groups, term)
            else:
                await self._states.changed(state.index)
            spent_ms = self._clock.monotonic_ms() - started_ms
            await asyncio.sleep(max(0, autoscale.ROUND_MS - spent_ms) / 1000)

    async def _round(self, state: ClusterState, groups: list[_Group], term: int) -> None:
        samples = await self._measure(state, groups)
        used_milli = autoscale.rates(self._samples, samples)
        self._samples = samples
        state = self._states.state
        now_ms = self._clock.monotonic_ms()
        known, self._histories = self._histories, {}
        commands = []
        for job_id, name in _autoscaled(state):
            job = state.jobs[job_id]
            group = job.spec.groups[name]
            assert group.autoscale is not None
            load = msgspec.structs.replace(
                autoscale.load_of(group, _tasks(state, job, name), used_milli),
                rollout=job.version if job.deployment and job.deployment.is_open else 0,
                may_grow=may_grow(state, job),
            )
            history = known.get((job_id, name))
            if history is None:  # a figure needs two samples
                self._histories[job_id, name] = autoscale.first_history(group.count, now_ms)
                continue
            decision, self._histories[job_id, name] = autoscale.decide(
                group.autoscale, load, history, now_ms
            )
            last = job.scaling[name][-1] if name in job.scaling else None
            if decision and autoscale.is_worth_recording(decision, last, self._cluster_ms()):
                commands.append(AutoscaleGroup(term, job_id, job.version, name, decision))
        for command in commands:
            try:
                await self._propose(command, actor=f"leader:{self._node_id}")
            except (Unavailable, OutcomeUnknown) as error:
                _log.warning("proposal_failed command=AutoscaleGroup cause=%s", error)
                return

    async def _measure(self, state: ClusterState, groups: list[_Group]) -> dict[TaskId, CpuSample]:
        """Return a sample of each warm task whose node answers."""
        now_ms = self._cluster_ms()
        wanted: dict[NodeId, set[TaskId]] = {}
        for job_id, name in groups:
            job = state.jobs[job_id]
            for task in _tasks(state, job, name):
                if autoscale.is_warm(job.spec.groups[name], task, now_ms):
                    wanted.setdefault(task.node_id, set()).add(task.id)
        answers = await asyncio.gather(*(self._ask(state, node_id) for node_id in wanted))
        return {
            sample.task_id: sample
            for task_ids, answer in zip(wanted.values(), answers, strict=True)
            for sample in answer
            if sample.task_id in task_ids  # a node speaks only for its own tasks
        }

    async def _ask(self, state: ClusterState, node_id: NodeId) -> Sequence[CpuSample]:
        if node_id == self._node_id:
            return await self._own_samples()
        node = state.nodes.get(node_id)
        try:
            async with self._requests:
                return await self._remote.cpu_samples(node.facts.http_address) if node else ()
        except Unavailable, Redirected:
            return ()


def _autoscaled(state: ClusterState) -> list[_Group]:
    return [
        (job.id, name)
        for job in state.jobs.values()
        if not job.stopped
        for name, group in job.spec.groups.items()
        if group.autoscale is not None
    ]


def _tasks(state: ClusterState, job: Job, group: str) -> list[Task]:
    return [task for task in state.tasks_of_job(job.id) if task.group == group]
