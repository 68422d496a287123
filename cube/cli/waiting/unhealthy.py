"""Say why a rollout's task is not healthy, how long Cube waits for it, and how to give up."""

import enum
import time
from collections.abc import Iterable
from typing import NamedTuple

from cube.cli.exits import clean
from cube.cli.job_state import serves
from cube.cli.output import until
from cube.cli.waiting.progress import Display, Notice
from cube.model.closed_ports import PORT_CLOSED
from cube.model.reasons import TaskReason
from cube.model.views.jobs import DeploymentView
from cube.model.views.tasks import TaskView


class _Cause(enum.Enum):
    CHECK = enum.auto()
    PORT = enum.auto()
    SLOW_START = enum.auto()


# How long a cause must last to be reported. A task whose check was changed in place shows the old
# result for a moment, and every site's port is closed at first. Nodes report no failed check during
# a start period, which lasts 30 s by default.
_PATIENCE_S = {_Cause.CHECK: 1.0, _Cause.PORT: 10.0, _Cause.SLOW_START: 40.0}


class Outlook(NamedTuple):
    """How long a wait may last, and the command that ends it. See Notice."""

    wait: str
    hint: str = ""
    has_deadline: bool = True


class UnhealthyTasks:
    """A reporter that gives one notice for each cause in each group of a version.

    A notice without a deadline, as during a migration, is repeated once there is one.
    """

    def __init__(self, display: Display) -> None:
        self._display = display
        self._since: dict[tuple[str, _Cause], float] = {}  # by task id
        self._had_deadline: dict[tuple[int, str, _Cause], bool] = {}  # of each notice

    def report(self, tasks: Iterable[TaskView], version: int, outlook: Outlook) -> None:
        """Report the version's tasks that do not serve."""
        at = time.monotonic()
        troubled = {
            (task.id, _cause_of(task)): task
            for task in tasks
            if (task.version, task.state, task.desired) == (version, "running", "run")
            if not serves(task)
        }
        self._since = {key: self._since.get(key, at) for key in troubled}
        for (id_, cause), task in troubled.items():
            is_due = at - self._since[id_, cause] >= _PATIENCE_S[cause]
            key = version, task.group, cause
            had_deadline = self._had_deadline.get(key)
            if is_due and not had_deadline and had_deadline != outlook.has_deadline:
                self._had_deadline[key] = outlook.has_deadline
                self._display.notice(Notice(_describe(task, cause), outlook.wait, outlook.hint))


def _cause_of(task: TaskView) -> _Cause:
    if task.health == "unhealthy" or task.reason == TaskReason.CHECK_FAILING:
        return _Cause.CHECK
    return _Cause.PORT if task.reason == PORT_CLOSED else _Cause.SLOW_START


def _describe(task: TaskView, cause: _Cause) -> str:
    state = "unhealthy" if task.health == "unhealthy" else "not healthy yet"
    why = "" if cause is _Cause.SLOW_START else clean(task.message)
    return f"{task.name} is {state}: {why or 'its health checks have not passed'}"


def outlook_of(deployment: DeploymentView) -> Outlook:
    due_at = deployment.deadline_at
    wait = f"Cube waits up to {until(due_at)}" if due_at else "Cube keeps waiting"
    back = f" and go back to v{deployment.falls_back_to}" if deployment.falls_back_to else ""
    hint = f"cube deployment fail {deployment.id}"
    return Outlook(f"{wait}; to give up now{back}", hint, has_deadline=due_at is not None)
