"""Show task progress as one line per state change, or as live bars on a terminal.

`rich` is not used because it takes 50 ms to import, adds 2 MB to the single-file program, and would
not solve the problem of choosing rows for a small screen.
"""

import contextlib
import sys
import threading
import time
from collections.abc import Container, Iterator, Sequence

import msgspec

from cube.cli.exits import clean
from cube.cli.job_state import display_state, serves
from cube.cli.output import Style, note, until
from cube.cli.waiting.screen import Screen, terminal_size
from cube.data.specs.project_files import FILE_VOLUME_SUFFIX
from cube.model.closed_ports import PORT_CLOSED
from cube.model.spelling import Spelling
from cube.model.units import format_duration, format_size, listed
from cube.model.views.tasks import TaskView
from cube.model.views.volumes import OperationView

BAR_WIDTH = 10
SILENCE_S_MAX = 10.0  # without a terminal, a long step prints a line this often
# If there are more tasks than this, show one row per group instead of one row per task.
TASKS_MAX = 12
OPERATIONS_MAX = 3  # maximum number of rows for volumes that are being copied
TROUBLES_MAX = 3  # maximum number of failing tasks listed below the group rows
# If at least this many tasks in a group have the same state and node, they are shown on one line.
_COMBINE_MIN = 4
_ROWS_RESERVED = 2  # terminal rows reserved for the summary and the cursor
_STATE_CHARS = 9  # width reserved for the state, next to the name, node and bar
_TROUBLE = ("failed", "rejected", "lost", "unhealthy")
_STEPS = {
    "pending": 0,
    "scheduled": 1,
    "preparing": 2,
    "starting": 4,
    "running": 6,
    "completed": BAR_WIDTH,
}


def steps_of(task: TaskView) -> int:
    """Return a task's progress on a scale from 0 to BAR_WIDTH."""
    return BAR_WIDTH if serves(task) else _STEPS.get(task.state, 0)


@contextlib.contextmanager
def still(doing: str) -> Iterator[None]:
    """Print a line at intervals while the block runs, unless standard error is a terminal."""
    started_at = time.monotonic()
    ended = threading.Event()

    def report() -> None:
        while not ended.wait(SILENCE_S_MAX):
            note(f"  still {doing} ({_elapsed(started_at)})")

    if not sys.stderr.isatty():
        threading.Thread(target=report, daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _elapsed(since: float) -> str:
    return format_duration(max(1, round(time.monotonic() - since)) * 1000)


class Notice(msgspec.Struct, frozen=True):
    """A problem during a wait. `wait` says what Cube does about it, and leads to the command `hint`."""

    message: str
    wait: str
    hint: str


class Display:
    """The base class for displays of task progress while a command waits.

    `due_at` is the time at which the wait fails if there is no further progress.
    """

    due_at: str | None = None

    def update(self, tasks: Sequence[TaskView], behind: Container[str] = ()) -> None:
        """Show the current state of the tasks.

        `behind` holds the ids of tasks that must be replaced or stopped. They do not count as done,
        even if they are healthy.
        """

    def set_operations(self, operations: Sequence[OperationView]) -> None:
        """Set the volume operations to display. They appear no later than the next update."""

    def set_status(self, text: str) -> None:
        """Show what the command is currently waiting for. Pass "" if there is no message."""

    def notice(self, notice: Notice) -> None:
        """Print a notice that stays on the screen."""
        self.pause()
        note(notice.message)
        note(f"  {notice.wait}: {notice.hint}" if notice.hint else f"  {notice.wait}")

    def pause(self) -> None:
        """Prepare the display for other output to be printed."""

    def interrupted(self) -> None:
        """Prepare the display for other output after Ctrl-C was pressed."""


class Lines(Display):
    """A display that prints one line per state change.

    A change in the message alone, such as a countdown, does not produce a line. After a long
    silence, a line says what is being waited for.
    """

    def __init__(self) -> None:
        self._last: dict[str, tuple[str, str, str]] = {}
        self._steps: dict[str, str] = {}
        self._status_text = ""
        self._copying: list[_Row] = []
        self._started_at = self._printed_at = time.monotonic()

    def _print(self, text: str) -> None:
        self._printed_at = time.monotonic()
        note(f"  {text}")

    def set_operations(self, operations: Sequence[OperationView]) -> None:
        self._copying = [_operation_row(item) for item in operations if item.is_active]
        for operation in self.advanced(operations):
            row = _operation_row(operation)
            self._print(f"{row.name}  {row.node}  {row.word}")

    def advanced(self, operations: Sequence[OperationView]) -> list[OperationView]:
        """Return the operations whose step has changed since the previous call."""
        changes = [one for one in operations if self._steps.get(one.id) != one.step]
        self._steps |= {one.id: one.step for one in changes}
        return changes

    def update(self, tasks: Sequence[TaskView], behind: Container[str] = ()) -> None:
        self._print_changes(tasks, behind)
        if time.monotonic() - self._printed_at >= SILENCE_S_MAX:
            unfinished = [task for task in tasks if steps_of(task) < BAR_WIDTH]
            unfinished.sort(key=lambda task: task.node_id is None)
            steps = [f"{row.name}: {row.word}{row.why}" for row in self._copying]
            steps += [f"{task.name}: {_explained_state(task)}" for task in unfinished]
            what = f"waiting for {steps[0]}" if steps else "watching for failures"
            self._print(f"still {what} ({_elapsed(self._started_at)})")

    def _print_changes(self, tasks: Sequence[TaskView], behind: Container[str]) -> None:
        del behind
        together: dict[tuple[str, str, str], list[TaskView]] = {}
        for task in self.changed(tasks):
            key = (task.group, task.node_name or "–", _explained_state(task))
            together.setdefault(key, []).append(task)
        for (_, node, word), changed in together.items():
            if len(changed) < _COMBINE_MIN:
                for task in changed:
                    self._print(f"{task.name}  {node}  {word}")
            else:
                names = f"{changed[0].name}, {changed[1].name}, … ({len(changed)} tasks)"
                self._print(f"{names}  {node}  {word}")

    def changed(self, tasks: Sequence[TaskView]) -> list[TaskView]:
        """Return the tasks whose state or node has changed since the previous call."""
        changes = []
        for task in tasks:
            wait_reason = task.reason if task.node_id is None else ""
            state = (_state_text(task), task.node_name or "–", wait_reason)
            if self._last.get(task.name) != state:
                self._last[task.name] = state
                changes.append(task)
        return changes

    def set_status(self, text: str) -> None:
        """Print the text, unless it repeats the previous message."""
        if text and text != self._status_text:
            self._status_text = text
            self._print(text)

    def interrupted(self) -> None:
        if sys.stderr.isatty():
            note()  # end the line on which the terminal echoed ^C


class ServiceLines(Lines):
    """A display that prints one line for each step of a compose project's service."""

    def __init__(self, spelling: Spelling) -> None:
        super().__init__()
        self._spelling = spelling
        self._earlier: dict[str, set[str]] = {}  # the tasks of each group that were ready at first
        self._printed: set[tuple[str, str]] = set()
        self._versions: dict[str, int] = {}  # the newest that each group has shown

    def _print_changes(self, tasks: Sequence[TaskView], behind: Container[str]) -> None:
        groups: dict[str, list[TaskView]] = {}
        for task in tasks:
            groups.setdefault(self._spelling.service(task.group), []).append(task)
        width = max(map(len, groups), default=0)
        for name, own in groups.items():
            version = max(task.version for task in own)
            self._versions[name] = max(version, self._versions.get(name, 0))
            if version < self._versions[name] and all(task.state == "completed" for task in own):
                continue  # after a rollback, a one-shot service shows an earlier run
            ready = {task.id for task in own if steps_of(task) == BAR_WIDTH}
            step, why = _service_step(own, self._earlier.setdefault(name, ready), behind)
            if step and (name, step) not in self._printed:
                self._printed.add((name, step))
                self._print(f"{name:<{width}}  {step}{why}")

    def set_status(self, text: str) -> None:
        """Ignore the text, which counts tasks."""


def _service_step(
    tasks: Sequence[TaskView], earlier: set[str], behind: Container[str]
) -> tuple[str, str]:
    """Return a service's step and its reason. The step is "" while the service awaits its turn."""
    new = [task for task in tasks if task.id not in earlier]
    done = sum(_done(task, behind) == BAR_WIDTH for task in tasks)
    for task in new:
        is_restarting = task.state == "pending" and task.attempt > 1
        if is_restarting or display_state(task) in _TROUBLE:
            return "restarting" if is_restarting else display_state(task), _why(task)
    if all(task.state == "completed" for task in tasks):
        return "done" if new else "", ""
    if not new and len(tasks) == len(earlier):
        return "unchanged" if done == len(tasks) else "", ""
    if done:
        return f"{done} of {len(tasks)} running", ""
    hosts = sorted({task.node_name for task in new if task.node_name})
    return ("starting", f" on {listed(hosts, TROUBLES_MAX)}") if hosts else ("", "")


class _Row(msgspec.Struct, frozen=True):
    """One row of the progress display. `done` ranges from 0 to BAR_WIDTH."""

    name: str
    node: str
    done: int
    word: str
    why: str


class ProgressBars(Display):
    """A terminal display with one progress bar per task.

    With many tasks, it shows one bar per group plus the failing tasks. The bars are erased when the
    wait ends, so that only the result stays on the screen.
    """

    def __init__(self, style: Style | None = None) -> None:
        self._style = style
        self._screen = Screen()
        self._started_at = time.monotonic()
        self._status_text = ""
        self._operation_rows: list[_Row] = []

    def set_operations(self, operations: Sequence[OperationView]) -> None:
        self._operation_rows = [_operation_row(one) for one in operations[-OPERATIONS_MAX:]]

    def update(self, tasks: Sequence[TaskView], behind: Container[str] = ()) -> None:
        columns, height = terminal_size()
        height = max(1, height - _ROWS_RESERVED - len(self._operation_rows))
        if len(tasks) <= min(TASKS_MAX, height):
            rows = [_row(task, behind) for task in tasks]
        else:
            rows = _group_rows(tasks, behind)[:height]
        lines = self._render([*self._operation_rows, *rows], columns - 1)
        lines.append(f"  {self._summary(tasks, behind)}"[: columns - 1])
        self._screen.draw(lines)

    def _render(self, rows: Sequence[_Row], width: int) -> list[str]:
        """Render the rows, dropping first the node names and then the bars on a narrow terminal."""
        names = max((len(row.name) for row in rows), default=0)
        nodes = max((len(row.node) for row in rows), default=0)
        has_bars = 2 + names + BAR_WIDTH + 5 + _STATE_CHARS <= width
        has_nodes = nodes > 0 and 2 + names + 2 + nodes + BAR_WIDTH + 5 + _STATE_CHARS <= width
        lines = []
        for row in rows:
            head = f"  {row.name:<{names}}  "
            if has_nodes:
                head += f"{row.node:<{nodes}}  "
            if has_bars:
                head += f"[{'#' * row.done}{'-' * (BAR_WIDTH - row.done)}] "
            line = f"{head}{row.word}{row.why}"[:width]
            if self._style is not None and line.startswith(f"{head}{row.word}"):
                line = f"{head}{self._style.state(row.word)}{line[len(head) + len(row.word) :]}"
            lines.append(line)
        return lines

    def _summary(self, tasks: Sequence[TaskView], behind: Container[str]) -> str:
        finished = [task for task in tasks if _done(task, behind) == BAR_WIDTH]
        word = max((display_state(task) for task in finished), default="running")
        # Say "done" instead of "running", which would be misleading because outdated tasks are also
        # running.
        if any(task.id in behind for task in tasks):
            word = "done"
        text = self._status_text or f"{len(finished)} of {len(tasks)} {word}"
        if self._operation_rows and not tasks:
            text = "waiting for the data"
        seconds = int(time.monotonic() - self._started_at)
        text += f" ({format_duration(seconds * 1000) if seconds else '0s'})"
        is_waiting = len(finished) < len(tasks) and self.due_at is not None
        return f"{text}; deadline in {until(self.due_at or '')}" if is_waiting else text

    def set_status(self, text: str) -> None:
        """Set the status text, which is shown at the next update."""
        self._status_text = text

    def pause(self) -> None:
        self._screen.clear()

    def interrupted(self) -> None:
        self._screen.clear()


def _done(task: TaskView, behind: Container[str]) -> int:
    return 0 if task.id in behind else steps_of(task)


def _row(task: TaskView, behind: Container[str]) -> _Row:
    word = display_state(task)
    if task.id in behind and serves(task):
        word = "waiting" if task.desired == "run" else "stopping"
    done = _done(task, behind)
    return _Row(clean(task.name), clean(task.node_name or "–"), done, word, _why(task))


_OPERATION_STEPS = {
    ("check", "copying"): "comparing the database with its new image",
    ("upgrade", "holding"): "stopped; copying the database into the new version",
    ("backup", "ready"): "waiting to upload the newest commits",
    ("restore", "ready"): "waiting for the other volumes",
    ("move", "holding"): "copying the last changes",
    (
        "failover",
        "copying",
    ): "checking the copy, and waiting until the old host has stopped writing",
    ("failover", "holding"): "switching to the copy",
}


def state_of(operation: OperationView) -> str:
    """Return the step of a move, backup or restore, or why it ended if nothing went wrong."""
    code = "" if operation.failure is None else operation.failure.code
    return {"cancelled": "cancelled", "needs_upgrade": "needs an upgrade"}.get(code, operation.step)


def _operation_row(operation: OperationView) -> _Row:
    source = operation.source
    target = operation.target
    word = _OPERATION_STEPS.get((operation.kind, operation.step)) or state_of(operation)
    done = BAR_WIDTH if operation.step == "done" else 0
    amount = ""
    if operation.is_active and operation.total_bytes > 0:
        done = min(BAR_WIDTH, BAR_WIDTH * operation.done_bytes // operation.total_bytes)
        amount = f": {format_size(operation.done_bytes)} of {format_size(operation.total_bytes)}"
    nodes = target if source == target or operation.kind == "restore" else f"{source} → {target}"
    if operation.kind == "backup" and source != target:
        nodes = f"{source}, from its standby on {target}"
    names = sorted(operation.volumes, key=lambda name: name.endswith(FILE_VOLUME_SUFFIX))
    return _Row(clean(listed(names, 1)), clean(nodes), done, clean(word), amount)


def _group_rows(tasks: Sequence[TaskView], behind: Container[str]) -> list[_Row]:
    """Return one row per group, followed by the first few failing tasks.

    A group's row looks like `web  41 of 100 healthy, 12 starting, 47 pending`.
    """
    groups: dict[str, list[_Row]] = {}
    for task in tasks:
        groups.setdefault(f"{task.job}/{task.group}", []).append(_row(task, behind))
    found = []
    for name, rows in groups.items():
        counts: dict[str, int] = {}
        for row in sorted(rows, key=lambda row: -row.done):
            counts[row.word] = counts.get(row.word, 0) + 1
        (word, count), *others = counts.items()
        rest = "".join(f", {number} {other}" for other, number in others)
        done = sum(row.done for row in rows) // len(rows)
        found.append(_Row(clean(name), "", done, f"{count} of {len(rows)} {word}", rest))
    failing = [row for rows in groups.values() for row in rows if row.word in _TROUBLE]
    return [*found, *failing[:TROUBLES_MAX]]


def _state_text(task: TaskView) -> str:
    if task.reason == PORT_CLOSED:
        return f"running, but {clean(task.message)}"
    is_waiting = task.state == "running" and task.health == "unknown"
    return "running, waiting for health checks to pass" if is_waiting else display_state(task)


def _explained_state(task: TaskView) -> str:
    return _state_text(task) + ("" if task.reason == PORT_CLOSED else _why(task))


def _why(task: TaskView) -> str:
    has_useful_message = task.state in ("pending", "preparing", "failed", "rejected", "lost")
    if has_useful_message or task.health == "unhealthy" or task.reason == PORT_CLOSED:
        text = " ".join((task.message or task.reason).split())  # a check may print several lines
        return f": {clean(text)}" if text else ""
    return ""
