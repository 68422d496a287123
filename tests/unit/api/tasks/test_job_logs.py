"""Tests for streaming a job's merged task logs: ordering, new tasks, failing nodes and termination."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Any

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cube.api.limits.shares import Lane
from cube.api.logs import job_logs, merge
from cube.api.logs.merge import MergedLines
from cube.api.logs.task_logs import Batch, LogQuery
from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.task import Task
from cube.model.views.tasks import LogLine
from tests.fakes.served import SETTINGS, Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.api.job_logs import PATH, chunk, fetch_logs, following
from tests.support.api.streams import two_nodes
from tests.support.api.token_revocation_ends_streams import guarded, rest_of
from tests.support.builders import TERM, World, job_spec, node_facts
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merge, "RETRY_S", 0.01)


async def spread_tasks(first: Served, second: Served) -> tuple[Task, Task, Task]:
    """Run two tasks on the first node and one on the second, with interleaved log output."""
    first.world.submit(job_spec(web={"count": 3}))
    tasks = [
        *first.world.assign("shop", "web", [0, 1]),
        *first.world.assign("shop", "web", [2], "n2"),
    ]
    for number, task in enumerate(tasks):
        first.world.report(task, TaskState.RUNNING)
        chunks = [chunk(10 * turn + number, f"{turn}.{number}\n") for turn in range(3)]
        (second if number == 2 else first).local_tasks.chunks_by_task[task.id] = chunks
    return tasks[0], tasks[1], tasks[2]


async def test_logs_of_all_tasks_are_returned_in_time_order_through_any_node() -> None:
    async with two_nodes() as (first, second):
        tasks = await spread_tasks(first, second)
        for api in (first, second):
            lines = await fetch_logs(api)
            assert [line.text for line in lines] == [f"{a}.{b}" for a in range(3) for b in range(3)]
            assert lines[2] == LogLine(
                "2023-11-14T22:13:20.002Z", "shop.web.2", tasks[2].id, "n2", "stdout", "0.2"
            )
            assert [line.text for line in await fetch_logs(api, "?tail=4")] == [
                "1.2",
                "2.0",
                "2.1",
                "2.2",
            ]
            assert await fetch_logs(api, "?tail=0") == []
            assert len(await fetch_logs(api, "?since=2023-11-14T22:13:20.011Z")) == 5
        # Each node got one request for all of its tasks and did not forward it.
        assert {asked[0] for asked in second.local_tasks.asked} == {tasks[2].id}


async def test_job_logs_can_be_filtered_by_group_stream_and_version() -> None:
    async with served() as api:
        tasks = api.world.running(job_spec(web={}, db={}))
        for task in tasks:
            api.local_tasks.chunks_by_task[task.id] = [
                chunk(1, f"{task.group}\n"), chunk(2, f"{task.group} failed\n", "stderr"),
            ]  # fmt: skip
        assert [line.text for line in await fetch_logs(api, "?group=db")] == ["db", "db failed"]
        assert {line.text for line in await fetch_logs(api, "?stream=stderr")} == {
            "db failed",
            "web failed",
        }
        assert len(await fetch_logs(api, "?version=1")) == 4
        assert await fetch_logs(api, "?version=2") == []
        assert len(await fetch_logs(api, "?tail=&since=&group=&version=")) == 4
        problem = await api.problem("GET", f"{PATH}?group=bd", 404)
        assert "no group bd" in str(problem["detail"]) and "db" in str(problem["hint"])
        await api.problem("GET", "/v1/jobs/none/logs", 404)
        for wrong in (
            "tail=10001",
            "version=0",
            "stream=cube",
            "timestamps=1",
            "slot=-1",
            "task_tail=x",
        ):
            await api.problem("GET", f"{PATH}?{wrong}", 400)


async def test_replica_filter_and_per_task_line_limit_apply_to_logs_from_other_nodes() -> None:
    async with two_nodes() as (first, second):
        tasks = await spread_tasks(first, second)
        for slot, task in enumerate(tasks):
            lines = await fetch_logs(first, f"?slot={slot}&task_tail=20000")
            assert [line.task_id for line in lines] == [task.id] * 3
        assert [asked[2] for asked in second.local_tasks.asked] == [20_000]


@pytest.mark.parametrize("follow", [0, 1])
async def test_log_history_longer_than_the_tail_limit_is_streamed_in_order(follow: int) -> None:
    async with two_nodes() as (first, second):
        tasks = await spread_tasks(first, second)
        for number, task in enumerate(tasks):
            (second if number == 2 else first).local_tasks.chunks_by_task[task.id] = [
                chunk(at, f"{at}\n" * 100) for at in range(number, 120, 3)
            ]
        want = [str(at) for at in range(120) for _ in range(100)]
        assert len(want) > job_logs.LINES_MAX
        async with following(first, f"?tail=all&follow={follow}") as stream:
            assert await stream.texts(len(want)) == want
            if follow:
                await until(lambda: second.local_tasks.followers == 1)
                second.local_tasks.emit(chunk(119, "new\n"))
            assert await stream.texts(1) == ["new"] * follow


async def test_merging_log_history_buffers_only_one_batch_per_source() -> None:
    read = taken = 0

    async def source(_: LogQuery) -> AsyncGenerator[Batch]:
        nonlocal read
        for number in range(100):
            read += 1
            yield [LogLine(f"{number:03}", "t", "t", "n1", "stdout", "x")]

    sources = MergedLines(lambda node, text: LogLine(None, "", "", node, "cube", text))
    for name in "abc":
        sources.add(name, "n1", source, LogQuery(("stdout",), None, 0, follow=False))
    async for lines in sources.past(10):
        assert read - taken <= 3
        taken += len(lines)
    assert taken == 300
    await sources.close()


async def test_job_logs_can_exclude_tasks_that_were_replaced_before_a_given_time() -> None:
    async with served() as api:
        [old] = api.world.running(job_spec(), "n2")
        api.world.report(old, TaskState.FAILED, released=True)
        [new] = api.world.assign("shop", "web", [0])
        api.local_tasks.chunks = [chunk(1, "x\n")]
        lines = await fetch_logs(api, "?current_at=2100-01-01T00:00:00Z")
        assert [line.task_id for line in lines] == [new.id]
        earlier = await fetch_logs(api, "?current_at=2000-01-01T00:00:00Z")
        assert {line.node for line in earlier} == {"n1", "n2"}


async def test_following_logs_until_job_ends_delivers_the_last_lines_from_other_nodes() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        second.local_tasks.chunks = [chunk(1, "last words\n")]
        first.world.do(c.StopJob("shop"))
        first.world.report(task, TaskState.COMPLETED, released=True)
        second.local_tasks.emit(None)
        lines = await fetch_logs(first, "?follow=1&until_done=1")
        assert [line.text for line in lines] == ["last words"]


async def test_following_logs_until_job_ends_does_not_wait_for_a_node_that_is_down() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec(), "n2")
        api.world.do(c.StopJob("shop"))
        api.world.report(task, TaskState.COMPLETED, released=True)
        api.world.do(c.SetNodeStatus(TERM, task.node_id, NodeStatus.DOWN))
        [line] = await fetch_logs(api, "?follow=1&until_done=1")
        assert "is down" in line.text


async def test_following_logs_yields_past_lines_then_heartbeats_and_new_lines() -> None:
    async with served() as api:
        api.world.running(job_spec())
        api.local_tasks.chunks = [chunk(1, "old\n"), chunk(2, "not who")]
        async with following(api, "?follow=1&tail=1") as stream:
            assert await stream.texts(1) == ["old"]
            await until(lambda: api.local_tasks.followers == 1)
            api.local_tasks.emit(chunk(3, "le\n"))
            assert await stream.texts(1) == ["not whole"]
            assert stream.beats >= 1
            next_line = asyncio.create_task(stream.next())
            beats = stream.beats
            await until(lambda: stream.beats >= beats + 2)  # heartbeats keep arriving
            api.local_tasks.emit(chunk(4, "new\n"))
            line = await next_line
            assert line is not None and line.text == "new"
        await until(lambda: api.local_tasks.followers == 0)


async def test_log_stream_includes_new_tasks_and_ends_when_job_is_deleted() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec())
        first.local_tasks.chunks = [chunk(1, "old\n")]
        async with following(first, "?follow=1&tail=0") as stream:
            await until(lambda: first.local_tasks.followers == 1)
            first.world.report(task, TaskState.FAILED, released=True)
            second.local_tasks.chunks = [chunk(9, "begun\n")]
            [later] = first.world.assign("shop", "web", [0], "n2")
            line = await stream.next()
            assert line is not None and (line.text, line.node, line.task_id) == (
                "begun",
                "n2",
                later.id,
            )
            first.local_tasks.emit(chunk(10, "last words\n"))
            assert await stream.texts(1) == ["last words"]
            first.world.do(c.DeleteJob("shop"))
            first.world.report(later, TaskState.COMPLETED)
            for local in (first.local_tasks, second.local_tasks):
                local.emit(None)
                local.emit(None)
            assert await stream.next() is None


async def test_log_stream_does_not_rescan_tasks_on_status_updates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Hundreds of clients may follow a job with thousands of tasks, and each scan takes milliseconds."""
    scans = passes = 0
    update_sources, is_over = job_logs.JobOutput._update_sources, job_logs.JobOutput._is_over

    def counted_scan(output: job_logs.JobOutput, *args: Any, **options: Any) -> bool:
        nonlocal scans
        scans += 1
        return update_sources(output, *args, **options)

    def counted_pass(output: job_logs.JobOutput) -> bool:
        nonlocal passes
        passes += 1
        return is_over(output)

    monkeypatch.setattr(job_logs.JobOutput, "_update_sources", counted_scan)
    monkeypatch.setattr(job_logs.JobOutput, "_is_over", counted_pass)
    async with served() as api:
        [task] = api.world.running(job_spec())
        async with following(api):
            for number in range(1, 6):
                await until(lambda: passes > number)  # noqa: B023 - awaited here
                api.world.report(task, TaskState.RUNNING, message=f"{number}")
            # one scan for the past log lines, and one scan for tasks that were added afterwards
            assert scans == 2


async def test_engine_failure_is_reported_once_and_the_log_stream_continues() -> None:
    async with two_nodes() as (first, second):
        await spread_tasks(first, second)
        first.local_tasks.failure = DriverFailed("engine_down", "docker hangs", transient=True)
        for api in (first, second):
            lines = await fetch_logs(api)
            notices = [(line.node, line.task, line.text) for line in lines if line.stream == "cube"]
            assert notices == [("n1", "", "docker hangs")]  # a single notice covers both tasks
            assert [line.text for line in lines if line.task] == ["0.2", "1.2", "2.2"]
        async with following(first, "?follow=1&tail=0") as stream:
            assert await stream.texts(1) == ["docker hangs"]
            first.local_tasks.failure = None
            await until(lambda: first.local_tasks.followers == 2)


async def test_log_stream_reports_lost_node_and_resumes_when_the_node_returns() -> None:
    world = World(node_facts("n1", 1), node_facts("n2", 2))
    async with served(world, "n1") as first:
        async with served(world, "n2") as second:
            world.running(job_spec(), "n2")
            second.local_tasks.chunks = [chunk(1, "a\n"), chunk(2, "b\n"), chunk(2, "b\n")]
            stack = contextlib.AsyncExitStack()
            stream = await stack.enter_async_context(following(first))
            assert await stream.texts(3) == ["a", "b", "b"]
        line = await stream.next()
        assert line is not None and (line.node, line.stream) == ("n2", "cube")
        async with served(world, "n2") as second:
            second.local_tasks.chunks = [chunk(1, "a\n"), *[chunk(2, "b\n")] * 3, chunk(3, "c\n")]
            assert await stream.texts(2) == ["b", "c"]
            await stack.aclose()


async def test_job_logs_do_not_wait_for_a_node_that_is_down() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec(), "n2")
        api.world.do(c.SetNodeStatus(TERM, task.node_id, NodeStatus.DOWN))
        [line] = await fetch_logs(api)
        assert (line.node, line.stream, line.task) == ("n2", "cube", "") and "is down" in line.text


async def test_job_logs_report_when_tasks_are_omitted_because_of_the_task_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(job_logs, "TASKS_MAX", 2)
    async with served() as api:
        tasks = api.world.running(job_spec(web={"count": 4}))
        api.world.report(tasks[3], TaskState.FAILED, released=True)
        api.local_tasks.chunks = [chunk(1, "x\n")]
        lines = await fetch_logs(api)
        assert [line.text for line in lines if line.task] == ["x", "x"]
        assert "2 older tasks are omitted" in lines[-1].text
        assert tasks[3].id not in {line.task_id for line in lines}


async def test_slow_reader_applies_backpressure_to_log_sources() -> None:
    """Separate tests cover the limit on how far the server reads ahead of the client."""
    read = 0

    async def source(_: LogQuery) -> AsyncGenerator[Batch]:
        nonlocal read
        yield None
        while True:
            read += 1
            yield [LogLine(None, "t", "t", "n1", "stdout", "x")]

    sources = MergedLines(lambda node, text: LogLine(None, "", "", node, "cube", text))
    for name in "abc":
        sources.add(name, "n1", source, LogQuery(("stdout",), 10, 0, follow=True))
    assert [lines async for lines in sources.past(10)] == []
    assert read == 0  # log sources resume reading only after the past lines have been sent
    sources.go_on()
    taken = 0
    for _ in range(5):
        for _ in range(1_000):
            await asyncio.sleep(0)
        assert 0 < read - taken <= merge.BATCHES_WAITING_MAX + 3
        taken += len(await sources.next() or ())
    await sources.close()


async def test_task_logs_match_the_corresponding_lines_in_job_logs() -> None:
    async with two_nodes() as (first, second):
        tasks = await spread_tasks(first, second)
        for api in (first, second):
            lines = await fetch_logs(api, "?format=json&tail=3", f"/v1/tasks/{tasks[2].id}/logs")
            assert lines == [line for line in await fetch_logs(api) if line.task_id == tasks[2].id]
            await api.problem("GET", f"/v1/tasks/{tasks[2].id}/logs?format=xml", 400)


async def test_revoking_token_ends_log_stream_on_every_node() -> None:
    async with guarded() as first, guarded("n2", first.world) as second:
        first.world.running(job_spec(), "n2")
        headers = bearer(IDS["operator"])
        async with first.client.get(f"{PATH}?follow=1", headers=headers) as response:
            assert response.status == 200
            await until(lambda: second.local_tasks.followers == 1)
            assert first.shared.shares.taken(Lane.HOPS) == 1
            first.world.do(c.RemoveToken(IDS["operator"]))
            _, is_whole = await rest_of(response)
            assert not is_whole
        await until(lambda: second.local_tasks.followers == 0)
        await until(lambda: first.shared.shares.taken(Lane.HOPS) == 0)


@pytest.mark.parametrize(
    ("status", "answer", "expected"),
    [
        (429, b'{"type":"","title":"","status":429,"detail":"too many","code":"x"}', "too many"),
        (500, b"<html>", "HTTP status 500"),
        (200, b"nonsense\n", "an invalid line"),
        (200, b"x" * (job_logs.JSON_LINE_BYTES_MAX + 1), "too long"),
    ],
    ids=["busy", "stranger", "nonsense", "endless"],
)
async def test_error_from_another_node_is_reported_in_job_logs(
    status: int, answer: bytes, expected: str
) -> None:
    async def reply(_: web.Request) -> web.Response:
        return web.Response(status=status, body=answer)

    other = web.Application()
    other.router.add_get(PATH, reply)
    async with TestServer(other) as server, served() as api:
        address = f"127.0.0.1:{server.port}"
        api.world.do(c.RegisterNode(node_facts("n2", 2, http_address=address)))
        api.world.running(job_spec(), "n2")
        [line] = await fetch_logs(api)
        assert (line.node, line.stream) == ("n2", "cube") and expected in line.text


async def test_unresponsive_node_is_reported_without_delaying_other_logs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(job_logs, "PATIENCE_S", 0.1)
    monkeypatch.setattr(job_logs, "ANSWER_S", 0.2)
    request_count = 0
    is_over = asyncio.Event()

    async def reply(_: web.Request) -> web.Response:
        nonlocal request_count
        request_count += 1
        await is_over.wait()
        return web.Response()

    other = web.Application()
    other.router.add_get(PATH, reply)
    async with TestServer(other) as server, served() as api:
        address = f"127.0.0.1:{server.port}"
        api.world.do(c.RegisterNode(node_facts("n2", 2, http_address=address)))
        api.world.submit(job_spec(web={"count": 2}))
        api.world.assign("shop", "web", [0])
        api.world.assign("shop", "web", [1], "n2")
        api.local_tasks.chunks = [chunk(1, "here\n")]
        async with following(api) as stream:
            assert await stream.texts(1) == ["here"]
            line = await stream.next()
            assert line is not None and line.node == "n2" and "no response within" in line.text
            # the request to the node is retried, but the failure is not reported again
            await until(lambda: request_count >= 3)
            api.local_tasks.emit(chunk(2, "more\n"))
            assert await stream.texts(1) == ["more"]
        is_over.set()


async def test_log_connections_to_other_nodes_are_limited() -> None:
    settings = msgspec.structs.replace(SETTINGS, log_hops_max=0)
    async with served(settings=settings) as api:
        api.world.running(job_spec(), "n2")
        [line] = await fetch_logs(api)
        assert "0 open log connections to other nodes" in line.text


async def test_flood_of_short_lines_is_merged_in_small_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each log source holds one batch of lines in memory.

    An empty line takes up a hundred times as many bytes in memory as it does in the log.
    """
    sizes, fresh = [], merge.Place.fresh

    def measure(place: merge.Place, lines: list[LogLine]) -> list[LogLine]:
        sizes.append(len(lines))
        return fresh(place, lines)

    monkeypatch.setattr(merge.Place, "fresh", measure)
    async with two_nodes() as (first, second):
        task, _, _ = await spread_tasks(first, second)
        texts = [str(number) if number % 7 == 0 else "" for number in range(5_000)]
        first.local_tasks.chunks_by_task[task.id] = [chunk(0, "\n".join(texts) + "\n")]
        assert [line.text for line in await fetch_logs(first, "?slot=0&tail=all")] == texts
    assert max(sizes) <= 1_000
