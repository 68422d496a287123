"""A cluster in which tests run the scheduler manually and inspect its plans."""

from typing import Any

from cube.model import commands as c
from cube.model.cluster import ClusterState, NodeFacts
from cube.model.deployment import Deployment
from cube.model.ids import NodeId
from cube.model.job import (
    GroupSpec,
    JobSpec,
)
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState
from cube.model.next_images import wanted_pull
from cube.model.outcome import PlanApplied
from cube.model.task import Task
from cube.scheduler.plan import Scheduler
from cube.scheduler.plan_draft import Plan
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations


class Cluster(Machine):
    """A state machine together with a scheduler.

    `silent_ms` maps each node that is down to the time since the leader last heard from that node.
    If `silent_ms` is None, the leader does not provide this information.
    """

    def __init__(self, *nodes: str | NodeFacts, state: ClusterState | None = None) -> None:
        super().__init__(*nodes, state=state)
        self.scheduler = Scheduler()
        self.pulls = True  # whether the nodes finish pulling the images of an update
        self.silent_ms: dict[NodeId, int] | None = None

    def plan(self) -> Plan:
        self.now_ms = self.next_ms()
        seed = f"seed-{self.state.index}"
        plan = self.scheduler.plan(self.state, self.now_ms, self.term, seed, self.silent_ms)
        if plan.command is not None:
            outcome = self.do(plan.command, actor="leader")
            assert isinstance(outcome, PlanApplied)
            assert outcome.refused == ()
        assert violations(self.state) == []
        return plan

    def change_leader(self) -> None:
        """Switch to a new leader that has the state but no memory of earlier plans."""
        self.term += 1
        self.scheduler = Scheduler()

    def settle(self) -> None:
        """Run the scheduler and simulate the nodes, repeating until the state stops changing."""
        for _ in range(50):
            before = self.state.index
            self.plan()
            self.advance_tasks()
            if self.state.index == before:
                return
        raise AssertionError("the scheduler does not come to rest")

    def roll(self, until_ms: int = 3_600_000) -> None:
        """Run the cluster until it is stable, for at most `until_ms` of simulated time.

        Whenever the state stops changing, the clock jumps to the scheduler's next wake-up time.
        """
        end_ms = self.now_ms + until_ms
        for _ in range(500):
            before = self.state.index
            plan = self.plan()
            self.advance_tasks()
            if self.state.index != before:
                continue
            if plan.wake_at_ms is None or plan.wake_at_ms > end_ms:
                return
            self.now_ms = plan.wake_at_ms
        raise AssertionError("the scheduler does not come to rest")

    def advance_tasks(self) -> None:
        """Simulate the nodes starting and stopping tasks to match the desired state.

        A task whose command is `broken` fails instead of running.
        """
        for task in list(self.state.tasks.values()):
            self.advance_task(task)

    def advance_task(self, task: Task) -> None:
        if task.ended:
            return
        if task.desired is not Desired.RUN:
            self.report(task.id, "stopping")
            self.report(task.id, "completed", exit_code=143, released=True)
        elif self.is_broken(task):
            self.report(task.id, "failed", exit_code=1, reason="exited", released=True)
        elif task.state is not TaskState.RUNNING or task.health is Health.UNHEALTHY:
            health = Health.NONE if task.health is Health.NONE else Health.HEALTHY
            self.report(task.id, "running", health=health)
        elif self.pulls and (pull := wanted_pull(self.state, self.state.tasks[task.id])):
            self.do(c.ReportImage(*pull))

    def is_broken(self, task: Task) -> bool:
        made_from = self.state.group_of(task)
        return made_from is not None and made_from.command == ("broken",)

    def deployment(self, job_name: str = "web") -> Deployment:
        """Return the job's latest deployment."""
        found = self.state.job_named(job_name)
        assert found is not None
        return found.deployments[-1]

    def live(self, job_name: str, group_name: str = "g") -> dict[int, Task]:
        found = self.state.job_named(job_name)
        assert found is not None
        tasks = [
            task
            for task in self.state.tasks_of_job(found.id)
            if task.live and task.group == group_name
        ]
        assert len({task.slot for task in tasks}) == len(tasks)
        return {task.slot: task for task in tasks}

    def where(self, job_name: str) -> dict[int, str]:
        return {
            slot: self.state.nodes[task.node_id].name for slot, task in self.live(job_name).items()
        }

    def fail(self, task: Task, exit_code: int = 1) -> None:
        self.report(task.id, "failed", exit_code=exit_code, reason="exited", released=True)

    def node(self, name: str) -> NodeId:
        return self.state.node_names[name]

    def down(self, name: str, status: NodeStatus = NodeStatus.DOWN) -> None:
        self.do(c.SetNodeStatus(self.term, self.node(name), status))


def one(**changes: Any) -> dict[str, GroupSpec]:
    return {"g": group(**changes)}


def web(count: int = 3, **changes: Any) -> JobSpec:
    return job("web", one(count=count, **changes))
