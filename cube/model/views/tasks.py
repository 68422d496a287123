"""API views of tasks, including the checks, statistics and logs that come from their nodes."""

import msgspec

from cube.model.views.traffic import RequestView


class TaskPortView(msgspec.Struct, frozen=True):
    """A task's port.

    `address` is the only address to which the port is bound. If `address` is null, the port is
    bound to the task's own address.
    """

    host: int
    target: int
    protocol: str
    address: str | None = None


class HistoryView(msgspec.Struct, frozen=True):
    state: str
    at: str | None
    reason: str
    message: str
    attempt: int


class TaskView(msgspec.Struct, frozen=True, kw_only=True):
    """A task, or a slot that has not been placed.

    For an unplaced slot, `id` is the slot's name, the state is pending, the attempt is 0 and there
    is no node. Task lists omit `checks`.
    """

    id: str
    name: str
    job: str
    group: str
    slot: int
    version: int
    attempt: int
    node_id: str | None
    node_name: str | None
    state: str
    desired: str
    health: str | None
    driver: str
    image: str | None
    image_digest: str | None = (
        None  # digest of the current attempt's image; null if unknown or there is no image
    )
    handle: str | None
    address: str | None
    ip: str | None = None  # the task's own address in the task network
    ports: dict[str, TaskPortView]
    restarts: int
    fence: int = (
        # value of CUBE_FENCE, which is higher than that of any earlier task in the slot; 0 until
        # the task is placed
        0
    )
    exit_code: int | None
    oom_killed: bool
    # number of processes killed for lack of memory; resets after an hour with no kills
    oom_kills: int = 0
    reason: str
    message: str
    created_at: str | None
    started_at: str | None
    finished_at: str | None
    history: tuple[HistoryView, ...]
    checks: tuple[CheckView, ...] | msgspec.UnsetType = msgspec.UNSET
    one_off: bool = False  # the task runs a one-off command, and is not one of its group's replicas
    standby: bool = False  # the task is a one-off that runs a database's standby


class TaskSignalled(msgspec.Struct, frozen=True):
    id: str
    name: str
    signal: str


class TaskChanged(msgspec.Struct, frozen=True):
    id: str
    name: str
    changed: bool
    index: int


class CheckView(msgspec.Struct, frozen=True, kw_only=True):
    """A health check and its latest result for the running attempt.

    `target` is the checked target, with the port as seen inside the task. `passing` and `at` are
    null until the first result. `every` is the interval in seconds, or null if the container engine
    runs the check.
    """

    name: str
    type: str  # http | tcp | exec | image
    target: str
    passing: bool | None = None
    answer: str = ""
    at: str | None = None
    every: float | None = None


class PastStatsView(msgspec.Struct, frozen=True, kw_only=True):
    """An earlier sample of a task's resource usage. See TaskStatsView."""

    attempt: int
    at_ms: int
    cpu_seconds: float | None
    memory_bytes: int | None
    received_bytes: int | None
    sent_bytes: int | None


class TaskStatsView(msgspec.Struct, frozen=True, kw_only=True):
    """A running task's current resource usage, and its totals since the attempt started.

    `at_ms` is the time of the sample on the node's clock. A value is null if the driver cannot
    measure it. `earlier` holds the samples from the last ten minutes, oldest first. It is omitted
    from responses that cover many tasks.
    """

    id: str
    name: str
    node_id: str
    attempt: int
    at: str | None
    at_ms: int
    cpu_seconds: float | None
    memory_bytes: int | None
    memory_limit_bytes: int | None
    pids: int | None
    read_bytes: int | None
    written_bytes: int | None
    received_bytes: int | None
    sent_bytes: int | None
    earlier: tuple[PastStatsView, ...] | msgspec.UnsetType = msgspec.UNSET


class LogLine(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of output, without its line ending.

    `at` is an RFC 3339 time, or null if the driver does not record times. `stream` is stdout,
    stderr, or `cube` for Cube's own notices about the output. A notice without a task concerns the
    node. `raw` holds the line's exact bytes in base64, and is present only if they are not UTF-8.
    `expired` marks a notice about output that was deleted, so that asking again cannot help. In
    the stream `requests`, `task` is JOB.GROUP, and `request` holds the fields of the text.
    """

    at: str | None
    task: str
    task_id: str
    node: str
    stream: str
    text: str
    raw: bytes = b""
    expired: bool = False
    request: RequestView | None = None
