"""Collect the instructions issued during Worker.step, and track their pending results."""

from collections.abc import Callable

from cube.model.cluster import MESSAGE_CHARS_MAX
from cube.model.diagnostics.failures import Failure
from cube.model.ids import TaskId
from cube.worker.core.health import CheckState
from cube.worker.core.instructions import DriverInstruction, Instruction, Probe, Recover
from cube.worker.core.launch import LocalNode
from cube.worker.core.lease import Lease
from cube.worker.core.local_task import Cause, LocalTask
from cube.worker.core.settings import WorkerSettings


class StepContext:
    """The context that this package's functions share during Worker.step.

    Between steps, the context keeps the tokens that identify the instructions in progress. Tokens
    are increasing numbers and are never reused.
    """

    def __init__(
        self, settings: WorkerSettings, node: LocalNode, leased_from_ms: int | None = None
    ) -> None:
        self.settings = settings
        self.node = node
        self.lease = Lease(leased_from_ms)
        self.holds: dict[str, tuple[str, ...]] = {}  # see Assignments.holds
        self.down: set[str] = set()  # the drivers whose engine does not respond
        self.gone: set[str] = set()  # those of them for which that has lasted for `give_up_ms`
        self.now_ms = 0
        self.instructions: list[Instruction] = []
        self.failures: list[tuple[str, Failure]] = []  # see Worker.failures
        self.operations: dict[int, TaskId] = {}
        self.probes: dict[int, tuple[TaskId, str]] = {}
        self.recoveries: dict[int, str] = {}
        self._last_token = 0

    def token(self) -> int:
        self._last_token += 1
        return self._last_token

    def issue(self, local: LocalTask, make: Callable[[int], DriverInstruction]) -> None:
        """Issue an instruction and record it as the task's current operation."""
        assert not local.operation, f"{local.id} has {local.operation} under way"
        local.operation = self.token()
        self.operations[local.operation] = local.id
        self.instructions.append(make(local.operation))

    def issue_probe(
        self, local: LocalTask, check: CheckState, make: Callable[[int], Probe]
    ) -> None:
        check.token = self.token()
        self.probes[check.token] = (local.id, check.spec.name)
        self.instructions.append(make(check.token))

    def note_failure(self, local: LocalTask, attempt: int, cause: Cause) -> None:
        """Record that an attempt has failed, so that its output is kept."""
        task = local.task
        assert task is not None
        failure = Failure(
            task_id=task.id,
            attempt=attempt,
            job_id=task.job_id,
            job=task.job,
            group=task.group,
            slot=task.slot,
            version=task.version,
            reason=cause.reason[:MESSAGE_CHARS_MAX],
            message=cause.message[:MESSAGE_CHARS_MAX],
            exit_code=cause.exit_code,
        )
        self.failures.append((local.driver, failure))

    def issue_recover(self, driver: str) -> None:
        token = self.token()
        self.recoveries[token] = driver
        self.instructions.append(Recover(token, driver))
