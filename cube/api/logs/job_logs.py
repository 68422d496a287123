"""The handler for /v1/jobs/{job}/logs, which merges the output of a job's tasks from all nodes.

The node that receives the request reads the output of its own tasks, and sends one request to each
other node for the rest.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from functools import partial
from typing import Protocol
from urllib.parse import quote

import aiohttp
import msgspec
from aiohttp import web

from cube.api import forwarding, query
from cube.api.call import Call
from cube.api.errors import Problem, did_you_mean
from cube.api.handlers.jobs.failures import ask_nodes
from cube.api.limits.shares import Lane
from cube.api.logs.kept_output import by_source, read_kept
from cube.api.logs.lines import CUBE, LINE_BYTES_MAX, Newest, drain_as_json
from cube.api.logs.merge import MergedLines
from cube.api.logs.selection import Failed, Selection
from cube.api.logs.task_logs import (
    HEARTBEAT,
    NDJSON,
    STREAMS,
    TAIL_MAX,
    Batch,
    LogQuery,
    new_response,
    read_lines,
    read_query,
    read_remote,
    read_since_ms,
    reserve,
)
from cube.api.lookup import find_job, shown
from cube.api.render import rfc3339
from cube.api.security.auth import FORWARDED
from cube.api.streams import relay
from cube.model.cluster import ClusterState, Job, Node
from cube.model.diagnostics.failures import Failure
from cube.model.errors import Unavailable
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.lifecycle import NodeStatus
from cube.model.task import Task
from cube.model.task_ids import JobTaskIds
from cube.model.views.answers import ProblemView
from cube.model.views.tasks import LogLine

TASKS_MAX = 50  # maximum number of tasks whose logs one request reads concurrently on one node
# maximum numeric value of `tail`, because the requested lines are held in memory
LINES_MAX = 10_000
TAIL_DEFAULT = 100
# A request that buffers more past output than this needs a slot in Lane.TAILS. A single line never
# exceeds this size.
SMALL_TAIL_BYTES = 384 * 1024
# allows for JSON escaping, where a control character takes six bytes
JSON_LINE_BYTES_MAX = 8 * LINE_BYTES_MAX
# how long a request that follows the logs waits for past output from a slow engine
PATIENCE_S = 2.0
# How long to wait for past output when not following the logs. This timeout is longer, because
# complete, ordered output matters more in that case.
HISTORY_TIMEOUT_S = 20.0
# Wait longer for other nodes, because they apply the same timeout to their own tasks.
REMOTE_TIMEOUT_FACTOR = 1.25
# timeout for the first line from another node, which may be waiting for its state to catch up or
# for its engine to respond
ANSWER_S = 30.0
_LINE = msgspec.json.Decoder(LogLine)
_PROBLEM = msgspec.json.Decoder(ProblemView)


class Wanted(msgspec.Struct, frozen=True):
    """The part of a job's output that a request selects.

    `log.tail` limits the number of past lines per task, and `total` limits the number across all
    tasks. Tasks that had completed or been replaced by `current_at_ms` are omitted, unless that
    field is 0 (see selection.outdated).
    """

    log: LogQuery
    total: int | None
    tasks: Selection
    current_at_ms: int
    until_done: bool
    failed: Failed
    failure: str  # the id of a failure or of its task, or empty for all


async def show_job_logs(call: Call) -> web.StreamResponse:
    """Return the output of all tasks of a job, as one JSON object per line."""
    job = find_job(call.state, call.path("job"))
    call.job = job.name
    wanted = read_wanted(call, job)
    return await JobOutput(call, job, wanted, _TaskSources(call, job, wanted)).respond()


def read_wanted(call: Call, job: Job, *, has_failures: bool = True) -> Wanted:
    """Parse the query of a job log request. Raise Problem if it is invalid."""
    parameters = call.query
    log = read_query(call, LINES_MAX)
    total = log.tail
    if not any(parameters.get(name) for name in ("tail", "task_tail", "since")):
        total = TAIL_DEFAULT
    tail = total
    if parameters.get("task_tail"):
        tail = query.integer(parameters, "task_tail", 0, 0, TAIL_MAX)
    failed = _read_failed(call, log) if has_failures else Failed.OMIT
    follow = log.follow and failed is not Failed.ONLY
    return Wanted(
        msgspec.structs.replace(log, tail=tail, follow=follow, marks_past=True),
        total,
        _read_selection(call, job),
        read_since_ms(parameters.get("current_at", ""), call.api.host_clock.now_ms(), "current_at"),
        query.flag(parameters, "until_done"),
        failed,
        parameters.get("failure", ""),
    )


def _read_failed(call: Call, log: LogQuery) -> Failed:
    if text := call.query.get("failed"):
        if text not in tuple(Failed):
            hint = f"expected one of: {', '.join(Failed)}"
            raise Problem("bad_parameter", f"failed: unknown value {shown(text)}", hint=hint)
        return Failed(text)
    is_for_node = FORWARDED in call.request.headers
    return Failed.INCLUDE if log.since_ms and not is_for_node else Failed.OMIT


def _read_selection(call: Call, job: Job) -> Selection:
    parameters = call.query
    group = parameters.get("group", "")
    groups = {*job.spec.groups, *(task.group for task in call.state.tasks_under(job))}
    if group and group not in groups:
        hint = did_you_mean(group, groups) or f"groups: {', '.join(sorted(groups))}"
        raise Problem("not_found", f"job {job.name} has no group {shown(group)}", hint=hint)
    slot = query.integer(parameters, "slot", 0, 0) if parameters.get("slot") else None
    version = query.integer(parameters, "version", 0, 1) if parameters.get("version") else 0
    return Selection(group, slot, version)


class Sources(Protocol):
    """The places that one request's lines come from, on this node and on others."""

    resource: str  # the last part of the route at which other nodes serve their lines
    content: str  # the words for a node's lines, as in "its requests cannot be read"

    async def prepare(self, merged: MergedLines) -> list[LogLine]:
        """Get ready for the other methods, and return the notices that precede all lines."""

    def other_nodes(self, state: ClusterState) -> Mapping[NodeId, Mapping[str, str]]:
        """Return the other nodes to read from, each with its extra query parameters."""

    def add_local(self, merged: MergedLines, log_query: LogQuery, *, is_first: bool) -> bool:
        """Add this node's new sources to `merged`. Return False if one must wait for a free slot."""


class _TaskSources:
    """The tasks of a job, and the output that nodes keep of their failed attempts."""

    resource = "logs"
    content = "the output of its tasks"

    def __init__(self, call: Call, job: Job, wanted: Wanted) -> None:
        self._call = call
        self._job = job
        self._wanted = wanted
        self._cluster = call.api.cluster
        self._here = self._cluster.node_id()
        self._is_for_node = FORWARDED in call.request.headers
        self._known: set[TaskId] = set()  # the local tasks that are being read or have been read
        self._has_warned = False  # whether the client was warned that some tasks are omitted
        self._outdated: set[TaskId] = set()
        self._failures: list[Failure] = []  # those of this node, until they are added
        self._with_failures: set[NodeId] = set()  # the nodes that keep failed attempts of the job
        if wanted.current_at_ms:
            tasks = call.state.tasks_under(job)
            self._outdated = wanted.tasks.outdated(tasks, wanted.current_at_ms)

    async def prepare(self, merged: MergedLines) -> list[LogLine]:
        self._failures = await self._find_failures(merged)
        return self._expired()

    def other_nodes(self, state: ClusterState) -> dict[NodeId, dict[str, str]]:
        """Return the other nodes that have failures, or tasks matching the request."""
        tasks = (state.tasks[one] for ids in _task_ids(state, self._job).values() for one in ids)
        with_tasks = {task.node_id for task in tasks if self._takes(task)}
        for_failures = {"failed": self._wanted.failed, "failure": self._wanted.failure}
        return {
            node_id: for_failures if node_id in self._with_failures else {}
            for node_id in (with_tasks | self._with_failures) - {self._here}
        }

    def add_local(self, merged: MergedLines, log_query: LogQuery, *, is_first: bool) -> bool:
        """Add this node's new tasks. Return False if one must wait for a free slot.

        Unfinished tasks have priority, followed by the newest tasks. In a failing job, the newest
        tasks are the latest failures.
        """
        state = self._cluster.state()
        ids = _task_ids(state, self._job)
        tasks = [
            task
            for task in state.tasks_of_node(self._here)
            if task.job_id in ids and self._takes(task)
        ]
        tasks.sort(key=lambda task: (task.ended, -task.created_at_ms))
        current = {task.id for task in tasks}
        self._known = {one for one in self._known if one in current or merged.is_reading(one)}
        fresh = [task for task in tasks if task.id not in self._known]
        here = state.name_of_node(self._here)
        free_slots = max(0, TASKS_MAX - sum(merged.is_reading(task.id) for task in tasks))
        for task in fresh[:free_slots]:
            self._known.add(task.id)
            merged.add(task.id, here, partial(read_lines, self._call, task), log_query)
        left_out = fresh[free_slots:]
        if left_out and not self._has_warned:
            self._has_warned = True
            merged.add_notice(
                here,
                f"{len(left_out)} older tasks are omitted (the limit is {TASKS_MAX} per node); "
                "specify a group or a version",
            )
        if is_first:
            # skip these tasks permanently, so that their old output never appears among live lines
            self._known.update(task.id for task in left_out)
            self._add_failures(merged, self._failures)
            self._failures = []
        return is_first or not left_out

    def _takes(self, task: Task) -> bool:
        if self._wanted.failed is Failed.ONLY:
            return False
        return self._wanted.tasks.takes(task) and task.id not in self._outdated

    def _expired(self) -> list[LogLine]:
        """Return a notice if the request covers a time whose tasks have been deleted."""
        wanted = self._wanted
        log = self._wanted.log
        is_recent = not log.since_ms and (wanted.current_at_ms or log.tail is not None)
        if self._is_for_node or is_recent or wanted.failed is Failed.ONLY:
            return []
        until_ms = wanted.tasks.forgotten_until_ms(self._job)
        if until_ms <= log.since_ms:
            return []
        text = (
            f"output from before {rfc3339(until_ms)} may be missing: older tasks of "
            f"{self._job.name} are no longer kept"
        )
        return [LogLine(None, "", "", "", CUBE, text, expired=True)]

    async def _find_failures(self, merged: MergedLines) -> list[Failure]:
        """Return the wanted failures of this node, and find the other nodes that have any."""
        wanted = self._wanted
        state = self._cluster.state()
        if wanted.failed is Failed.OMIT:
            return []
        if not self._is_for_node:
            answers, missing = await ask_nodes(self._call, self._job, wanted.log.since_ms)
            read_anyway = self.other_nodes(state)
            for node_id, why in missing.items():
                if node_id not in read_anyway:
                    text = f"{why}; any failed attempts on it are missing"
                    merged.add_notice(state.name_of_node(node_id), text)
            self._with_failures = set(answers)
            if self._here not in answers:
                return []
        try:
            failures = await self._cluster.failures.of_job(self._job.id)
        except Unavailable as error:
            merged.add_notice(state.name_of_node(self._here), str(error))
            return []
        return [
            failure
            for failure in failures
            if wanted.tasks.takes(failure)
            and wanted.failure in ("", failure.id, failure.task_id)
            and failure.at_ms >= wanted.log.since_ms
        ]

    def _add_failures(self, merged: MergedLines, failures: list[Failure]) -> None:
        log = msgspec.structs.replace(self._wanted.log, follow=False)
        if log.tail == 0:
            return
        here = self._cluster.state().name_of_node(self._here)
        read_tasks = {one.task_id for one in failures if merged.is_reading(one.task_id)}
        for number, part in enumerate(by_source(failures)):
            source = partial(read_kept, self._call, part, read_tasks)
            merged.add(f"failures {number}", here, source, log)


def _task_ids(state: ClusterState, job: Job) -> dict[JobId, JobTaskIds]:
    """Return a mapping from job ids to task ids, covering the job and all its runs."""
    job = state.jobs.get(job.id, job)
    return {run.id: state.ids_of_job(run.id) for run in (job, *state.runs_of(job))}


def is_removed(state: ClusterState, job_id: JobId) -> bool:
    job = state.jobs.get(job_id)
    return job is None or job.deleted


class JobOutput:
    """The merged output for one request. A request from another node covers only local sources."""

    def __init__(self, call: Call, job: Job, wanted: Wanted, sources: Sources) -> None:
        self._call = call
        self._job = job
        self._wanted = wanted
        self._sources = sources
        self._cluster = call.api.cluster
        self._here = self._cluster.node_id()
        self._is_for_node = FORWARDED in call.request.headers
        self._merged = MergedLines(self._notice)
        self._known: set[NodeId] = set()  # the other nodes that are being read or have been read

    def _notice(self, node: str, text: str) -> LogLine:
        return LogLine(rfc3339(self._call.api.host_clock.now_ms()), "", "", node, CUBE, text)

    async def respond(self) -> web.StreamResponse:
        heartbeat = HEARTBEAT if self._wanted.log.follow else b""
        # Failures become notices in the stream, so the response need not wait for its first line.
        response = new_response(NDJSON)
        return await relay(self._call, response, self._pieces(), follow=True, heartbeat=heartbeat)

    async def _pieces(self) -> AsyncGenerator[bytes]:
        merged = self._merged
        log = self._wanted.log
        try:
            notices = await self._sources.prepare(merged)
            self._update_sources(log, is_first=True)
            for piece in drain_as_json(notices):
                yield piece
            async with contextlib.aclosing(self._past()) as past:
                async for batch in past:
                    for piece in drain_as_json(batch):
                        yield piece
            if log.follow:
                yield HEARTBEAT
                merged.run("", self._watch_for_new_tasks())
            merged.go_on()
            while (lines := await merged.next()) is not None:
                for piece in drain_as_json(lines):
                    yield piece
        finally:
            await merged.close()

    async def _past(self) -> AsyncGenerator[list[LogLine]]:
        timeout_s = PATIENCE_S if self._wanted.log.follow else HISTORY_TIMEOUT_S
        timeout_s *= 1 if self._is_for_node else REMOTE_TIMEOUT_FACTOR
        async with contextlib.aclosing(self._merged.past(timeout_s)) as batches:
            if self._wanted.total is None:
                async for lines in batches:
                    yield lines
                return
            newest = Newest(self._wanted.total)
            is_large = False
            with contextlib.ExitStack() as slot:
                async for lines in batches:
                    newest.add(lines)
                    if not is_large and newest.size_bytes > SMALL_TAIL_BYTES:
                        is_large = True
                        self._reserve_tail(slot, newest)
                if newest.is_cut and newest.bytes_max > SMALL_TAIL_BYTES:
                    here = self._cluster.state().name_of_node(self._here)
                    text = "older lines were omitted (too large); request all lines to see them"
                    self._merged.add_notice(here, text)
                yield newest.take()

    def _reserve_tail(self, slot: contextlib.ExitStack, newest: Newest) -> None:
        """Reserve a request slot for buffering a large amount of past output.

        If no slot is free, keep fewer lines and notify the client.
        """
        try:
            slot.enter_context(reserve(self._call, Lane.TAILS))
        except Problem as problem:
            newest.limit_to(SMALL_TAIL_BYTES)
            here = self._cluster.state().name_of_node(self._here)
            self._merged.add_notice(here, f"older lines are omitted: {problem}")

    async def _watch_for_new_tasks(self) -> None:
        """Read the full output of each new task.

        Continue until the job is removed or all selected tasks have ended.
        """
        log_query = msgspec.structs.replace(
            self._wanted.log, tail=None, since_ms=0, marks_past=False
        )
        previous: object = None
        while not self._is_over():
            # Rescan only when the set of tasks or nodes changes. A scan takes milliseconds, and
            # task states change constantly.
            state = self._cluster.state()
            current = _task_ids(state, self._job), state.nodes
            # When filtering by version, always rescan, because a task's version can change in
            # place.
            if current != previous or self._wanted.tasks.version:
                previous = current if self._update_sources(log_query) else None
            if self._wanted.until_done and previous is not None and self._is_done(state):
                self._merged.stop_retrying()
                return
            await asyncio.sleep(self._call.api.settings.stream_poll_ms / 1000)

    def _is_done(self, state: ClusterState) -> bool:
        """Return True if the selected tasks have ended and no more matching tasks are expected."""
        job = state.jobs[self._job.id]
        selection = self._wanted.tasks
        if selection.expects_tasks(job, self._call.api.slots.summary(state, job).status):
            return False
        return all(task.ended for task in state.tasks_under(job) if selection.takes(task))

    def _is_over(self) -> bool:
        return is_removed(self._cluster.state(), self._job.id)

    def _update_sources(self, log_query: LogQuery, *, is_first: bool = False) -> bool:
        """Start reading any new sources of output. Return False if one must wait for a free slot."""
        state = self._cluster.state()
        merged = self._merged
        nodes = {} if self._is_for_node else self._sources.other_nodes(state)
        self._known = {one for one in self._known if one in nodes or merged.is_reading(one)}
        for node_id, extra in nodes.items():
            name = state.name_of_node(node_id)
            if node_id not in self._known and _may_answer(state.nodes.get(node_id)):
                self._known.add(node_id)
                merged.add(node_id, name, partial(self._read_node, node_id, extra), log_query)
            elif is_first and node_id in state.nodes:
                text = f"the node has left; {self._sources.content} cannot be read"
                merged.add_notice(name, text)
        return self._sources.add_local(merged, log_query, is_first=is_first)

    async def _read_node(
        self, node_id: NodeId, extra: Mapping[str, str], log_query: LogQuery
    ) -> AsyncGenerator[Batch]:
        """Yield the job's output from another node. `extra` is added to the query.

        May raise Problem, Unavailable or ClientError.
        """
        node = self._cluster.state().nodes.get(node_id)
        if node is None or self._is_over():
            return
        if node.status is NodeStatus.DOWN:
            raise Unavailable(f"the node is down; {self._sources.content} cannot be read")
        path = f"/v1/jobs/{quote(self._job.name, safe='')}/{self._sources.resource}"
        parameters = {**self._parameters(log_query), **extra}
        opening = forwarding.opened(
            self._call, node, path, parameters=parameters, lasts=log_query.follow
        )
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(reserve(self._call, Lane.HOPS))
            try:
                async with asyncio.timeout(ANSWER_S):
                    upstream = await stack.enter_async_context(opening)
            # a timeout is needed because the kernel accepts connections even if the agent is frozen
            except TimeoutError:
                raise Unavailable("the node is not responding") from None
            if upstream.status != 200:
                await _raise_remote_error(upstream)
                return
            pieces = read_remote(self._call, node, upstream)
            async with contextlib.aclosing(_lines_of(pieces)) as batches:
                async for lines in batches:
                    yield lines

    def _parameters(self, log_query: LogQuery) -> dict[str, str]:
        wanted = self._wanted
        found = {
            "tail": "all" if log_query.tail is None or wanted.total is None else str(wanted.total),
            "follow": str(int(log_query.follow)),
        }
        if log_query.streams != STREAMS:
            found["stream"] = ",".join(log_query.streams)
        if log_query.tail not in (None, wanted.total):
            found["task_tail"] = str(log_query.tail)
        if log_query.since_ms:
            found["since"] = f"{log_query.since_ms / 1000:.3f}"
        if wanted.current_at_ms:
            found["current_at"] = f"{wanted.current_at_ms / 1000:.3f}"
        if wanted.until_done:
            found["until_done"] = "1"
        if wanted.tasks.group:
            found["group"] = wanted.tasks.group
        if wanted.tasks.slot is not None:
            found["slot"] = str(wanted.tasks.slot)
        if wanted.tasks.version:
            found["version"] = str(wanted.tasks.version)
        return found


def _may_answer(node: Node | None) -> bool:
    return node is not None and node.status is not NodeStatus.LEFT


async def _raise_remote_error(upstream: aiohttp.ClientResponse) -> None:
    """Raise Unavailable for another node's error response, unless the job no longer exists there."""
    answer = await forwarding.relay_response(upstream)
    assert isinstance(answer.body, bytes)
    try:
        problem = _PROBLEM.decode(answer.body)
    except msgspec.MsgspecError:
        raise Unavailable(f"the node returned HTTP status {upstream.status}") from None
    if problem.code != "not_found":
        raise Unavailable(problem.detail)


async def _lines_of(pieces: AsyncIterator[bytes]) -> AsyncGenerator[Batch]:
    """Decode another node's NDJSON stream into batches of lines. Raise Unavailable if it is malformed."""
    rest = b""
    async for piece in pieces:
        *complete, rest = (rest + piece).split(b"\n")
        lines: list[LogLine] = []
        try:
            for data in complete:
                if data:
                    lines.append(_LINE.decode(data))
                    continue
                if lines:
                    yield lines
                yield None
                lines = []
        except msgspec.MsgspecError as error:
            raise Unavailable(f"the node sent an invalid line: {error}") from None
        if len(rest) > JSON_LINE_BYTES_MAX:
            raise Unavailable("the node sent a line that is too long")
        if lines:
            yield lines
