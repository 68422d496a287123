"""/v1/jobs/{job}/logs: the output of all tasks of a job as one stream, through any node.

The node that is asked reads its own tasks, and asks each other node once for all of that node's.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator
from functools import partial
from urllib.parse import quote

import aiohttp
import msgspec
from aiohttp import web

from cube.api import forwarding, query
from cube.api.call import Call
from cube.api.errors import Problem, did_you_mean
from cube.api.limits.shares import Lane
from cube.api.logs.lines import CUBE, LINE_BYTES_MAX, Newest, encode
from cube.api.logs.merge import LINES_AT_ONCE, MergedLines
from cube.api.logs.task_logs import (
    HEARTBEAT,
    NDJSON,
    Batch,
    LogQuery,
    new_response,
    read_lines,
    read_query,
    read_remote,
)
from cube.api.lookup import find_job, shown
from cube.api.render import rfc3339
from cube.api.security.auth import FORWARDED, share_of
from cube.api.streams import relay
from cube.model.cluster import ClusterState, Job, Node
from cube.model.errors import Unavailable
from cube.model.ids import JobId, NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.task import Task
from cube.model.task_ids import JobTaskIds
from cube.model.views.answers import ProblemView
from cube.model.views.tasks import LogLine

TASKS_MAX = 50  # of one node, read at once: each holds a thread or open files there
LINES_MAX = 10_000  # of the past; /v1/tasks/{task}/logs has all of a task
TAIL_DEFAULT = 100
JSON_LINE_BYTES_MAX = 8 * LINE_BYTES_MAX  # a control character takes six bytes
PATIENCE_S = 2.0  # of who follows, for the past of a slow engine
LONG_PATIENCE_S = 20.0  # of others, who want all of it in order
FOR_NODES = 1.25  # more of it: another node has the same patience
ANSWER_S = 30.0  # to the first line of another node, which may wait for its state and its engine
_LINE = msgspec.json.Decoder(LogLine)
_PROBLEM = msgspec.json.Decoder(ProblemView)


class Wanted(msgspec.Struct, frozen=True):
    """`is_all`: all lines of the past, as far as they can be held. `group` empty, `version` 0: any."""

    log: LogQuery
    is_all: bool
    group: str
    version: int

    def takes(self, task: Task) -> bool:
        return self.group in ("", task.group) and self.version in (0, task.version)


async def show_job_logs(call: Call) -> web.StreamResponse:
    """Return the output of all tasks of a job, a JSON object for each line."""
    job = find_job(call.state, call.path("job"))
    wanted = _read_wanted(call, job)
    output = _Output(call, job, wanted).pieces()
    return await relay(
        call, new_response(NDJSON), output, follow=wanted.log.follow, heartbeat=HEARTBEAT
    )


def _read_wanted(call: Call, job: Job) -> Wanted:
    """Raises Problem."""
    asked, log = call.query, read_query(call, LINES_MAX)
    is_all = log.tail is None and bool(asked.get("tail") or asked.get("since"))
    if log.tail is None:
        log = msgspec.structs.replace(log, tail=LINES_MAX if is_all else TAIL_DEFAULT)
    group = asked.get("group", "")
    groups = {*job.spec.groups, *(task.group for task in call.state.tasks_under(job))}
    if group and group not in groups:
        hint = did_you_mean(group, groups) or f"groups: {', '.join(sorted(groups))}"
        raise Problem("not_found", f"job {job.name} has no group {shown(group)}", hint=hint)
    version = query.integer(asked, "version", 0, 1) if asked.get("version") else 0
    return Wanted(log, is_all, group, version)


class _Output:
    """One answer. Asked by another node, it is of this node's tasks only."""

    def __init__(self, call: Call, job: Job, wanted: Wanted) -> None:
        self._call, self._job, self._wanted = call, job, wanted
        self._cluster = call.api.cluster
        self._here = self._cluster.node_id()
        self._is_for_node = FORWARDED in call.request.headers
        self._sources = MergedLines(self._say)
        self._known: set[str] = set()  # tasks of this node and other nodes that are read, or were
        self._has_told = False  # that some are left out

    def _say(self, node: str, text: str) -> LogLine:
        return LogLine(rfc3339(self._call.api.host_clock.now_ms()), "", "", node, CUBE, text)

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        sources, log = self._sources, self._wanted.log
        try:
            self._look(log, is_first=True)
            past = await self._past()
            for start in range(0, len(past), LINES_AT_ONCE):
                yield encode(past[start : start + LINES_AT_ONCE])
            past.clear()
            if log.follow:
                yield HEARTBEAT
                sources.run("", self._keep_looking())
            sources.go_on()
            while (lines := await sources.next()) is not None:
                yield encode(lines)
        finally:
            await sources.close()

    async def _past(self) -> list[LogLine]:
        newest = Newest(self._wanted.log.tail or 0)
        patience_s = PATIENCE_S if self._wanted.log.follow else LONG_PATIENCE_S
        await self._sources.read_past(newest, patience_s * (1 if self._is_for_node else FOR_NODES))
        lines = newest.in_order()
        if self._wanted.is_all and newest.left_out:
            text = f"older lines are left out: only the last {len(lines)} could be put in order"
            note = self._say(self._cluster.state().name_of_node(self._here), text)
            lines.insert(0, msgspec.structs.replace(note, at=lines[0].at))
        return lines

    async def _keep_looking(self) -> None:
        """For tasks that come later, which are read from their beginning; until there can be none."""
        ask = msgspec.structs.replace(self._wanted.log, tail=None, since_ms=0)
        seen: object = None
        while not self._is_over():
            # Tasks change all the time, and which there are does not: a look takes milliseconds.
            state = self._cluster.state()
            there = self._ids(state), state.nodes
            if there != seen or self._wanted.version:  # which a task may get where it is
                seen = there if self._look(ask) else None
            await asyncio.sleep(self._call.api.settings.stream_poll_ms / 1000)

    def _ids(self, state: ClusterState) -> dict[JobId, JobTaskIds]:
        """Of the tasks of the job and its runs."""
        job = state.jobs.get(self._job.id, self._job)
        return {one.id: state.ids_of_job(one.id) for one in (job, *state.runs_of(job))}

    def _is_over(self) -> bool:
        job = self._cluster.state().jobs.get(self._job.id)
        return job is None or job.deleted

    def _look(self, ask: LogQuery, *, is_first: bool = False) -> bool:
        """Begin to read what is not read yet. False: some of it has no place now. Tasks that have not ended
        come first, then the newest: in a job in trouble, those that failed last."""
        state, sources = self._cluster.state(), self._sources
        ids = self._ids(state)
        nodes = () if self._is_for_node else self._other_nodes(state, ids.values())
        tasks = [
            task
            for task in state.tasks_of_node(self._here)
            if task.job_id in ids and self._wanted.takes(task)
        ]
        tasks.sort(key=lambda task: (task.ended, -task.created_at_ms))
        there = {*nodes, *(task.id for task in tasks)}
        self._known = {name for name in self._known if name in there or sources.is_reading(name)}
        for node_id in nodes:
            if node_id not in self._known and _may_answer(state.nodes.get(node_id)):
                self._known.add(node_id)
                name = state.name_of_node(node_id)
                sources.add(node_id, name, partial(self._read_node, node_id), ask)
        fresh = [task for task in tasks if task.id not in self._known]
        here = state.name_of_node(self._here)
        room = max(0, TASKS_MAX - sum(sources.is_reading(task.id) for task in tasks))
        for task in fresh[:room]:
            self._known.add(task.id)
            sources.add(task.id, here, partial(read_lines, self._call, task), ask)
        left_out = fresh[room:]
        if left_out and not self._has_told:
            self._has_told = True
            sources.tell(
                here,
                f"{len(left_out)} older tasks are left out: at most {TASKS_MAX} of a node are read at "
                "once; choose a group or a version",
            )
        if is_first:  # what they said before is not said among what comes
            self._known.update(task.id for task in left_out)
        return is_first or not left_out

    def _other_nodes(self, state: ClusterState, jobs: Iterable[JobTaskIds]) -> set[NodeId]:
        """Those that have tasks which are wanted."""
        tasks = (state.tasks[task_id] for ids in jobs for task_id in ids)
        return {task.node_id for task in tasks if self._wanted.takes(task)} - {self._here}

    async def _read_node(self, node_id: NodeId, ask: LogQuery) -> AsyncGenerator[Batch, None]:
        """All of the job's tasks there. Raises Problem, Unavailable, ClientError."""
        node = self._cluster.state().nodes.get(node_id)
        if node is None or self._is_over():
            return
        if node.status is NodeStatus.DOWN:
            raise Unavailable("the node is down; the output of its tasks cannot be read")
        path = f"/v1/jobs/{quote(self._job.name, safe='')}/logs"
        opening = forwarding.opened(
            self._call, node, path, parameters=self._parameters(ask), lasts=ask.follow
        )
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(_hop(self._call))
            try:
                async with asyncio.timeout(ANSWER_S):
                    upstream = await stack.enter_async_context(opening)
            except TimeoutError:  # a frozen agent accepts, too
                raise Unavailable("the node is not responding") from None
            if upstream.status != 200:
                await _raise_refusal(node, upstream)
                return
            pieces = read_remote(self._call, node, upstream)
            async with contextlib.aclosing(_lines_of(pieces)) as batches:
                async for lines in batches:
                    yield lines

    def _parameters(self, ask: LogQuery) -> dict[str, str]:
        found = {
            "stream": ",".join(ask.streams),
            "tail": "all" if ask.tail is None or self._wanted.is_all else str(ask.tail),
            "follow": str(int(ask.follow)),
        }
        if ask.since_ms:
            found["since"] = f"{ask.since_ms / 1000:.3f}"
        if self._wanted.group:
            found["group"] = self._wanted.group
        if self._wanted.version:
            found["version"] = str(self._wanted.version)
        return found


def _may_answer(node: Node | None) -> bool:
    return node is not None and node.status is not NodeStatus.LEFT


@contextlib.contextmanager
def _hop(call: Call) -> Iterator[None]:
    """A connection to another node, counted. Raises Problem."""
    shares = call.api.shares
    trust = call.api.cluster.state().trust
    token, is_operator = share_of(call.identity, call.request.headers, trust)
    full = shares.take(Lane.HOPS, token, is_operator=is_operator)
    if full is not None:
        raise Problem("too_many_streams", full)
    try:
        yield
    finally:
        shares.give_back(Lane.HOPS, token)


async def _raise_refusal(node: Node, upstream: aiohttp.ClientResponse) -> None:
    """Nothing is raised where the job is gone there."""
    answer = await forwarding.pass_on(upstream)
    assert isinstance(answer.body, bytes)
    try:
        told = _PROBLEM.decode(answer.body)
    except msgspec.MsgspecError:
        raise Unavailable(f"the node answered with HTTP status {upstream.status}") from None
    if told.code == "no_route":
        raise Unavailable(
            f"the node runs Cube {node.facts.version}, which cannot send the output of a job; "
            "`cube logs` reads it task by task"
        )
    if told.code != "not_found":
        raise Unavailable(told.detail)


async def _lines_of(pieces: AsyncIterator[bytes]) -> AsyncGenerator[Batch, None]:
    """What another node sends. Raises Unavailable."""
    rest = b""
    async for piece in pieces:
        *whole, rest = (rest + piece).split(b"\n")
        lines: list[LogLine] = []
        try:
            for data in whole:
                if data:
                    lines.append(_LINE.decode(data))
                    continue
                if lines:
                    yield lines
                yield None
                lines = []
        except msgspec.MsgspecError as error:
            raise Unavailable(f"the node sent a line that cannot be read: {error}") from None
        if len(rest) > JSON_LINE_BYTES_MAX:
            raise Unavailable("the node sent a line that is too long")
        if lines:
            yield lines
