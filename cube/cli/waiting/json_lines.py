"""The `-o json` output of commands that wait, with one JSON object per line.

The first line describes the change, the last line the outcome, and the lines in between report task
updates. docs/reference/scripts.md documents the fields.
"""

import time
from collections.abc import Container, Sequence

import click
import msgspec

from cube.cli.errors import to_command_error
from cube.cli.exits import INTERRUPTED, OK, TIMED_OUT
from cube.cli.output import out
from cube.cli.waiting.progress import Display, Lines, Notice
from cube.client.clustertime import now
from cube.model.views.jobs import JobChanged
from cube.model.views.nodes import NodeChanged
from cube.model.views.tasks import TaskChanged, TaskView
from cube.model.views.volumes import OperationView


class _Change(msgspec.Struct, frozen=True, kw_only=True, tag="change", tag_field="event"):
    """The first output line, which describes the requested change.

    `changed` is False if the request had no effect. `version` is the job's version, or 0 if no job
    is involved.
    """

    at: str
    job: str = ""
    version: int = 0
    deployment: str = ""
    task: str = ""
    node: str = ""
    changed: bool


class _Task(msgspec.Struct, frozen=True, kw_only=True, tag="task", tag_field="event"):
    """An output line for a task whose state or node has changed.

    `node` is empty until the task is placed.
    """

    at: str
    job: str
    group: str
    task: str
    version: int
    node: str
    state: str
    health: str | None
    message: str


class _Volume(msgspec.Struct, frozen=True, kw_only=True, tag="volume", tag_field="event"):
    """An output line for a move, backup or restore that has reached a new step."""

    at: str
    operation: OperationView


class _Notice(msgspec.Struct, frozen=True, kw_only=True, tag="notice", tag_field="event"):
    """An output line for a task that is unhealthy or keeps failing. See Notice."""

    at: str
    message: str
    wait: str
    hint: str
    deadline_at: str | None


class _Outcome(msgspec.Struct, frozen=True, kw_only=True, tag="outcome", tag_field="event"):
    """The last output line, which describes how the command ended.

    `result` is done, detached, waiting (for a user to promote canaries), failed, timed_out or
    interrupted. `code` is the exit code.
    """

    at: str
    result: str
    code: int
    job: str
    version: int
    deployment: str
    task: str
    node: str
    message: str
    why: str
    hint: str
    addresses: tuple[str, ...]
    seconds: float


class TaskLines(Display):
    """A display that prints task updates as JSON lines."""

    def __init__(self) -> None:
        self._lines = Lines()

    def set_operations(self, operations: Sequence[OperationView]) -> None:
        for operation in self._lines.advanced(operations):
            _print(_Volume(at=_timestamp(), operation=operation))

    def notice(self, notice: Notice) -> None:
        super().notice(notice)
        _print(_Notice(at=_timestamp(), deadline_at=self.due_at, **msgspec.structs.asdict(notice)))

    def update(self, tasks: Sequence[TaskView], behind: Container[str] = ()) -> None:
        del behind
        for task in self._lines.changed(tasks):
            _print(
                _Task(
                    at=_timestamp(),
                    job=task.job,
                    group=task.group,
                    task=task.name,
                    version=task.version,
                    node=task.node_name or "",
                    state=task.state,
                    health=task.health,
                    message=task.message or task.reason,
                )
            )


class JsonReport:
    """The JSON report of one command. It prints nothing unless `is_enabled` is True (`-o json`)."""

    def __init__(self, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._began = time.monotonic()
        self._change = _Change(at="", changed=False)

    def change(self, answer: JobChanged | TaskChanged | NodeChanged) -> None:
        """Record and print the API's response to the request that made the change."""
        if isinstance(answer, JobChanged):
            subject = {"job": answer.name, "deployment": answer.deployment_id or ""}
        else:
            subject = {"task" if isinstance(answer, TaskChanged) else "node": answer.name}
        version = answer.version if isinstance(answer, JobChanged) else 0
        at = _timestamp()
        change = _Change(at=at, changed=answer.changed, version=version, **subject)
        self._change = change
        self._print(change)

    def done(self, message: str, result: str = "done", addresses: Sequence[str] = ()) -> None:
        self._end(result, OK, message, addresses=tuple(addresses))

    def failed(self, error: BaseException, *, has_address: bool) -> None:
        """Print the outcome line for the error that ended the command.

        Nothing is printed for unexpected errors.
        """
        command_error = to_command_error(error, has_address=has_address)
        if command_error is None:
            # click raises Abort on Ctrl-C or end of input at a prompt.
            is_user = isinstance(error, KeyboardInterrupt | click.Abort) or (
                getattr(error, "exit_code", None) == INTERRUPTED
            )
            if is_user:
                self._end("interrupted", INTERRUPTED, "stopped watching")
            return
        result = "timed_out" if command_error.code == TIMED_OUT else "failed"
        self._end(
            result, command_error.code, command_error.what, command_error.why, command_error.hint
        )

    def _end(
        self,
        result: str,
        code: int,
        message: str,
        why: str = "",
        hint: str = "",
        addresses: tuple[str, ...] = (),
    ) -> None:
        subject = self._change
        self._print(
            _Outcome(
                at=_timestamp(),
                result=result,
                code=code,
                job=subject.job,
                version=subject.version,
                deployment=subject.deployment,
                task=subject.task,
                node=subject.node,
                message=message,
                why=why,
                hint=hint,
                addresses=addresses,
                seconds=round(time.monotonic() - self._began, 1),
            )
        )

    def _print(self, line: msgspec.Struct) -> None:
        if self._is_enabled:
            _print(line)


def _timestamp() -> str:
    """Return the current time in the API's timestamp format."""
    return now().isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _print(line: msgspec.Struct) -> None:
    out(msgspec.json.encode(line).decode())
