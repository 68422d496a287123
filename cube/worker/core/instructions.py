"""The instructions that the worker's state machine issues.

Instructions run concurrently. Each is answered by one input with the same token, except for WakeAt,
Cancel and Drain, which have no token.
"""

import msgspec

from cube.model.commands import TaskReport
from cube.model.ids import TaskId
from cube.model.job import CheckSpec, Hook
from cube.model.launch import Launch


class Recover(msgspec.Struct, frozen=True):
    """An instruction to list this node's attempts, opening the driver first if necessary.

    The result is a Recovered input.
    """

    token: int
    driver: str

    def describe(self) -> str:
        return f"recover what {self.driver} has"


class Survey(msgspec.Struct, frozen=True):
    """An instruction to check a driver's engine, and to look for the tasks without it if it is down.

    The result is a Surveyed input. See cube.ports.outages.
    """

    token: int
    driver: str
    task_ids: tuple[TaskId, ...]

    def describe(self) -> str:
        return f"survey {self.driver}"


class Prepare(msgspec.Struct, frozen=True):
    token: int
    driver: str
    launch: Launch

    def describe(self) -> str:
        return f"prepare {self.launch.task_name} attempt {self.launch.attempt}"


class Start(msgspec.Struct, frozen=True):
    """An instruction to start an attempt.

    If `test_ports` is True, the start fails with port_taken unless every host port is free. The
    flag is set only if the attempt is certainly not running yet.
    """

    token: int
    driver: str
    launch: Launch
    test_ports: bool

    def describe(self) -> str:
        return f"start {self.launch.task_name} attempt {self.launch.attempt}"


class Inspect(msgspec.Struct, frozen=True):
    token: int
    driver: str
    task_id: TaskId
    attempt: int

    def describe(self) -> str:
        return f"inspect {self.task_id} attempt {self.attempt}"


class Drain(msgspec.Struct, frozen=True):
    """An instruction to watch a task's connections, and to send Drained inputs as they finish."""

    driver: str
    task_id: TaskId

    def describe(self) -> str:
        return f"drain {self.task_id}"


class Stop(msgspec.Struct, frozen=True):
    token: int
    driver: str
    task_id: TaskId
    attempt: int
    stop_signal: str
    timeout_ms: int
    hooks: tuple[Hook, ...] = ()  # run before the signal is sent, within `timeout_ms`

    def describe(self) -> str:
        return f"stop {self.task_id} attempt {self.attempt} with {self.stop_signal or 'its signal'}"


class Kill(msgspec.Struct, frozen=True):
    token: int
    driver: str
    task_id: TaskId
    attempt: int

    def describe(self) -> str:
        return f"kill {self.task_id} attempt {self.attempt}"


class Remove(msgspec.Struct, frozen=True):
    token: int
    driver: str
    task_id: TaskId
    keep_logs: bool

    def describe(self) -> str:
        return f"remove {self.task_id}" + ("" if self.keep_logs else " and its logs")


class Cancel(msgspec.Struct, frozen=True):
    """An instruction to cancel the Prepare instruction with the given token.

    The Prepare instruction still returns a result, which is either success or a failure with the
    code CANCELLED.
    """

    of_token: int

    def describe(self) -> str:
        return f"cancel {self.of_token}"


class Probe(msgspec.Struct, frozen=True):
    """An instruction to run a health check once. The result is a ProbeResult input.

    `address` and `port` specify where the task can be reached; `port` is 0 for an exec check.
    `target` is the port number inside the task, which is the number that users know.
    """

    token: int
    driver: str
    task_id: TaskId
    attempt: int
    check: CheckSpec
    address: str
    port: int
    target: int = 0
    hooks: tuple[Hook, ...] = ()  # post_start hooks, which run instead of the check's command

    def describe(self) -> str:
        return f"probe {self.task_id} {self.check.name}"


class Report(msgspec.Struct, frozen=True):
    """An instruction to propose task reports to the cluster.

    It is answered by Reported or ReportFailed. Only one Report is in progress at a time.
    """

    token: int
    reports: tuple[TaskReport, ...]

    def describe(self) -> str:
        return "report " + ", ".join(f"{r.task_id} {r.state}" for r in self.reports)


class WakeAt(msgspec.Struct, frozen=True):
    """An instruction to call step() at the given monotonic time, even if there are no inputs.

    Each WakeAt instruction replaces the previous one.
    """

    at_ms: int

    def describe(self) -> str:
        return f"wake at {self.at_ms}"


DriverInstruction = Prepare | Start | Inspect | Stop | Kill | Remove
Instruction = Recover | Survey | DriverInstruction | Cancel | Drain | Probe | Report | WakeAt
