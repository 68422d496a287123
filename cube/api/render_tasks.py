"""Pure functions that turn tasks and unfilled slots into API views."""

from collections.abc import Container, Sequence
from typing import cast

import msgspec

from cube.api.render import rfc3339
from cube.api.slots import Unplaced
from cube.model.closed_ports import PORT_CLOSED
from cube.model.cluster import ClusterState, Node
from cube.model.diagnostics.explain import Explanation
from cube.model.diagnostics.memory import describe_oom_kills
from cube.model.exposure import public_ports_of
from cube.model.ids import TaskId
from cube.model.job import GroupSpec
from cube.model.lifecycle import Desired, Health, TaskState
from cube.model.network.addressing import task_address
from cube.model.parsing.addresses import is_loopback
from cube.model.task import HistoryEntry, Task, TaskPort
from cube.model.views.tasks import HistoryView, TaskPortView, TaskView

UNPLACED_REASON = "unplaced"


def _bound_address(task: Task, public: Container[str], port: TaskPort) -> str | None:
    """Return the specific address that a task's port is bound to, or None if there is none.

    A host port that other hosts cannot reach is bound to the loopback address.
    """
    if task.number and port.name not in public and not is_loopback(port.address):
        return "127.0.0.1"
    return port.address or None


def task_view(
    task: Task,
    node: Node | None,
    group: GroupSpec | None,
    range_: str = "",
    public: Container[str] = (),
) -> TaskView:
    """Return the view of a task.

    `node` is None if the node has been removed, and `group` is None if the task's job version is no
    longer stored. `range_` is the address range of the task network, and `public` names the task's
    public host ports.
    """
    return TaskView(
        id=task.id,
        name=task.name,
        job=task.job,
        group=task.group,
        slot=task.slot,
        version=task.version,
        attempt=task.attempt,
        node_id=task.node_id,
        node_name=None if node is None else node.name,
        state=task.state.value,
        desired=task.desired.value,
        health=None if task.shown_health is Health.NONE else task.shown_health.value,
        driver=task.driver,
        image=(group.image or None) if group is not None else None,
        image_digest=task.image_digest or None,
        handle=task.handle or None,
        address=(task.address or None)
        if node is None
        else node.facts.public or task.address or node.facts.advertise,
        ip=task_ip(task, node, range_),
        ports={
            port.name: TaskPortView(
                port.host, port.target, port.protocol.value, _bound_address(task, public, port)
            )
            for port in task.ports
        },
        restarts=task.restarts,
        fence=task.fence,
        exit_code=task.exit_code,
        oom_killed=task.oom_killed,
        oom_kills=task.oom_kills if task.state is TaskState.RUNNING else 0,
        reason=PORT_CLOSED if task.closed_port and task.state is TaskState.RUNNING else task.reason,
        message=_message(task, group),
        created_at=rfc3339(task.created_at_ms),
        started_at=rfc3339(task.started_at_ms),
        finished_at=rfc3339(task.finished_at_ms),
        history=tuple(_history(entry) for entry in _by_time(task)),
        one_off=bool(task.one_off),
        standby=task.is_standby and not task.is_upgrade,
    )


def _message(task: Task, group: GroupSpec | None) -> str:
    message = task.shown_message
    if not task.oom_kills or task.state is not TaskState.RUNNING:
        return message
    kills = describe_oom_kills(task.oom_kills, 0 if group is None else group.memory_max_bytes)
    return f"{kills}; {message}" if message else kills


def task_ip(task: Task, node: Node | None, range_: str) -> str | None:
    if node is None or not (range_ and node.number and task.number):
        return None
    return task_address(range_, node.number, task.number)


def _by_time(task: Task) -> Sequence[HistoryEntry]:
    """Return the task's history merged with its exec sessions, in time order."""
    if not task.execs:
        return task.history
    return sorted((*task.history, *task.execs), key=lambda entry: entry.at_ms)


def _history(entry: HistoryEntry) -> HistoryView:
    return HistoryView(
        entry.state.value,
        rfc3339(entry.at_ms),
        entry.reason,
        entry.message,
        entry.attempt,
    )


def unplaced_view(row: Unplaced, explanations: Sequence[Explanation] | None) -> TaskView:
    """Return the view of a slot without a task. `explanations` is None if none were computed."""
    group = row.job.spec.groups[row.group]
    reason = UNPLACED_REASON
    message = f"not placed yet; see cube why {row.job.name}"
    for explanation in explanations or ():
        if explanation.group == row.group and row.slot in explanation.slots:
            reason = explanation.kind
            message = explanation.summary
            break
    return TaskView(
        id=row.name,
        name=row.name,
        job=row.job.name,
        group=row.group,
        slot=row.slot,
        version=row.job.version,
        attempt=0,
        node_id=None,
        node_name=None,
        state=TaskState.PENDING.value,
        desired=Desired.RUN.value,
        health=None,
        driver=group.driver.value,
        image=group.image or None,
        image_digest=None,
        handle=None,
        address=None,
        ports={},
        restarts=0,
        fence=0,
        exit_code=None,
        oom_killed=False,
        reason=reason,
        message=message,
        created_at=rfc3339(row.job.versions[-1].created_at_ms),
        started_at=None,
        finished_at=None,
        history=(),
    )


CACHED_TASKS_MAX = 4_096  # each cached task takes about 1 KiB, and a page holds at most 1,000 tasks


class RenderedTasks:
    """A cache of tasks encoded as JSON. An entry is valid while the task and its node are unchanged.

    A list of a hundred tasks may be requested thousands of times between two changes. The values
    are immutable, so an identity test detects changes. Each task in a list then costs only a lookup
    and is not encoded again.
    """

    def __init__(self) -> None:
        self._cache: dict[TaskId, tuple[Task, Node | None, object, TaskView]] = {}

    def of(self, state: ClusterState, task: Task) -> TaskView:
        """Return the task's view as pre-encoded JSON, which can be embedded but not inspected."""
        node = state.nodes.get(task.node_id)
        cached = self._cache.get(task.id)
        job = state.jobs.get(task.job_id) if task.ports else None  # a new version can close a port
        if cached is not None and cached[0] is task and cached[1] is node and cached[2] is job:
            return cached[3]
        view = task_view(
            task,
            node,
            state.group_of(task),
            state.settings.network.range,
            public_ports_of(state, task),
        )
        raw = cast("TaskView", msgspec.Raw(msgspec.json.encode(view)))
        if len(self._cache) > 2 * len(state.tasks):  # old entries keep whole jobs in memory
            self._cache = {id_: entry for id_, entry in self._cache.items() if id_ in state.tasks}
        if cached is None and len(self._cache) >= CACHED_TASKS_MAX:
            del self._cache[next(iter(self._cache))]
        self._cache[task.id] = (task, node, job, raw)
        return raw
