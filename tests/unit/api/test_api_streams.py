"""Tests for streaming responses: resumable events, local and forwarded task logs, and limits."""

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from aiohttp import ClientPayloadError, SocketTimeoutError

from cube.api.limits.shares import Lane
from cube.api.logs.task_logs import read_remote
from cube.model import commands as c
from cube.model.errors import DriverFailed, Unavailable
from cube.model.events import Event
from cube.model.launch import LogChunk
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.task import Task
from tests.fakes.served import SETTINGS, Served, served
from tests.support.api.streams import events, past_events, set_log_output, two_nodes
from tests.support.builders import START_MS, TERM, job_spec, node_facts
from tests.support.waiting import until


async def test_event_stream_can_resume_after_any_event_id() -> None:
    async with served() as api:
        async with events(api) as stream:
            api.world.submit(job_spec(web={"count": 3}))
            api.world.assign("shop", "web", [0, 1, 2])
            received = [await stream.next() for _ in range(4)]
        index = api.world.state.index
        assert [id_ for id_, _, _ in received] == [
            f"{index - 1}.0", f"{index}.0", f"{index}.1", f"{index}.2",
        ]  # fmt: skip
        assert [name for _, name, _ in received] == ["job", "task", "task", "task"]
        data = received[1][2]
        assert data["index"] == index and data["at"].endswith("Z")
        assert (data["topic"], data["kind"], data["task"]) == ("task", "placed", "shop.web.0")
        for position, (id_, _, _) in enumerate(received[:-1]):
            async with events(api, last_id=id_) as stream:
                assert await stream.next() == received[position + 1]
        async with events(api, f"?since={index - 1}") as stream:
            assert (await stream.next())[0] == f"{index}.0"
        async with events(api, "?since=0&topic=job,task") as stream:
            assert (await stream.next())[1] == "job"


async def test_resuming_from_an_expired_event_id_sends_a_reset_event_and_continues() -> None:
    async with served() as api:
        api.world.submit(job_spec())
        api.cluster.forgotten_index = api.world.state.index
        async with events(api, last_id="1.0") as stream:
            id_, name, data = await stream.next()
            assert (id_, name) == ("", "reset") and data == {"index": api.world.state.index}
            api.world.submit(job_spec("later"))
            assert (await stream.next())[2]["job"] == "later"


async def test_event_stream_without_follow_option_returns_stored_events_and_ends() -> None:
    async with served() as api:
        api.world.submit(job_spec(web={"count": 3}))
        api.world.assign("shop", "web", [0, 1, 2])
        index = api.world.state.index
        all_events = await past_events(api)
        assert [name for _, name, _ in all_events][-4:] == ["job", "task", "task", "task"]
        assert all_events[0][1] == "cluster", "from the first that is remembered"
        assert await past_events(api, "&tail=2") == all_events[-2:]
        assert await past_events(api, "&tail=0") == []
        assert await past_events(api, "&tail=1&topic=job") == all_events[-4:-3]
        assert await past_events(api, f"&since={index}.0") == all_events[-2:]
        assert await past_events(api, last_id=f"{index}.1") == all_events[-1:]
        api.cluster.forgotten_index = index - 1
        assert await past_events(api) == all_events[-3:]
        assert [name for _, name, _ in await past_events(api, "&since=1")] == ["reset"]
        for wrong in ("&tail=-1", "&tail=x", "&follow=2"):
            await api.problem("GET", f"/v1/events?follow=0{wrong}", 400)


async def test_event_stream_with_tail_option_starts_with_recent_events() -> None:
    async with served() as api:
        api.world.submit(job_spec("old"))
        async with events(api, "?tail=1") as stream:
            assert (await stream.next())[2]["job"] == "old"
            api.world.submit(job_spec("new"))
            assert (await stream.next())[2]["job"] == "new"


async def test_event_stream_requested_from_a_future_event_id_waits_for_the_node_to_catch_up() -> (
    None
):
    settings = msgspec.structs.replace(SETTINGS, min_index_timeout_ms=10_000)
    async with served(settings=settings) as api:
        ahead = api.world.state.index + 1
        async with events(api, last_id=f"{ahead}.0") as stream:
            await until(lambda: len(api.shared.long_requests) == 1)
            api.world.submit(job_spec("seen-there"))
            api.world.submit(job_spec("new"))
            assert (await stream.next())[2]["job"] == "new"


async def test_idle_event_stream_sends_heartbeats() -> None:
    async with served() as api, events(api) as stream:
        next_event = asyncio.create_task(stream.next())

        def beat() -> bool:
            api.clock.advance(60)
            return stream.heartbeats >= 2

        await until(beat)
        api.world.submit(job_spec())
        assert (await next_event)[1] == "job"


async def test_all_events_of_a_large_raft_log_entry_are_streamed() -> None:
    async with served() as api, events(api) as stream:
        api.world.do(c.RegisterNode(node_facts("big", 3, capacity=_large_capacity())))
        await stream.next()
        api.world.submit(job_spec(web={"count": 2_000, "ports": {}}))
        await stream.next()
        api.world.assign("shop", "web", range(2_000), "big")
        numbers = [int((await stream.next())[0].split(".")[1]) for _ in range(2_000)]
        assert numbers == list(range(2_000))


def _large_capacity() -> Any:
    from cube.model.resources import Resources

    return Resources(1_000_000, 1 << 40, 1 << 40)


async def output(api: Served, task: Task, query: str = "") -> str:
    async with api.client.get(f"/v1/tasks/{task.id}/logs{query}") as response:
        assert response.status == 200, await response.text()
        assert response.content_type == "text/plain"
        return await response.text()


async def test_task_logs_are_plain_text_and_query_options_are_passed_to_the_driver() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        set_log_output(api, "one\n", "!two\n", "three")
        assert await output(api, task) == "one\n!two\nthree"
        assert await output(api, task, "?stream=stderr&tail=5&since=10") == "!two\n"
        api.clock.wall_ms = START_MS
        await output(api, task, "?since=10m&tail=all")
        await output(api, task, "?since=2023-11-14T22:13:20Z")
        both = ("stdout", "stderr")
        assert api.local_tasks.asked == [
            (task.id, both, None, 0, False),
            (task.id, ("stderr",), 5, 10_000, False),
            (task.id, both, None, START_MS - 600_000, False),
            (task.id, both, None, START_MS, False),
        ]
        async with api.client.get("/v1/tasks/shop.web.0/logs") as response:
            assert await response.text() == "one\n!two\nthree"
        for query in ("since=soon", "since=2023-11-14T22:13:20", "tail=-1", "stream=both", "x=1"):
            await api.problem("GET", f"/v1/tasks/{task.id}/logs?{query}", 400)


async def test_log_timestamps_are_added_only_at_the_start_of_each_line() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        at = "2023-11-14T22:13:20.000Z "
        set_log_output(api, "a\nb", "c\n", "!x\n\n", "d\n")
        assert await output(api, task, "?timestamps=1") == f"{at}a\n{at}bc\n{at}!x\n{at}\n{at}d\n"


async def test_logs_of_a_finished_task_can_be_read_by_task_name() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        set_log_output(api, "last words\n")
        api.world.report(task, TaskState.FAILED, released=True)
        async with api.client.get("/v1/tasks/shop.web.0/logs") as response:
            assert await response.text() == "last words\n"
        api.world.submit(job_spec("other"))
        problem = await api.problem("GET", "/v1/tasks/other.web.0/logs", 409)
        assert "is not assigned to a node yet" in str(problem["detail"])
        await api.problem("GET", "/v1/tasks/none.web.0/logs", 404)


async def test_following_logs_stops_when_the_task_exits_or_the_client_disconnects() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        set_log_output(api, "first\n")
        path = f"/v1/tasks/{task.id}/logs?follow=1"
        async with api.client.get(path) as response:
            assert await response.content.readline() == b"first\n"
            api.local_tasks.emit(LogChunk("stdout", b"second\n"))
            assert await response.content.readline() == b"second\n"
            api.world.report(task, TaskState.FAILED)
            api.local_tasks.emit(None)
            api.local_tasks.emit(None)  # the handler reads once more after the task has exited
            assert await response.content.read() == b""
        async with api.client.get(path) as response:
            await response.content.readline()
            await until(lambda: api.local_tasks.followers == 1)
            response.close()
        await until(lambda: api.local_tasks.followers == 0)
        # the handler finishes shortly after the log reader does
        await until(lambda: not api.shared.long_requests)


async def test_following_logs_continues_after_a_task_restart_without_duplicate_lines() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        set_log_output(api, "first\n")
        async with api.client.get(f"/v1/tasks/{task.id}/logs?follow=1&tail=1") as response:
            assert await response.content.readline() == b"first\n"
            api.local_tasks.chunks = [LogChunk("stdout", b"second\n", START_MS + 5_000)]
            api.world.report(task, TaskState.PENDING, attempt=2, reason="exited")
            api.local_tasks.emit(None)  # the driver signals the end of an attempt with None
            assert await response.content.readline() == b"second\n"
            api.world.report(task, TaskState.FAILED, attempt=2)
            api.local_tasks.chunks = []
            api.local_tasks.emit(None)
            api.local_tasks.emit(None)
            assert await response.content.read() == b""
        both = ("stdout", "stderr")
        asked = api.local_tasks.asked
        assert asked[:2] == [(task.id, both, 1, 0, True), (task.id, both, None, START_MS + 1, True)]
        assert set(asked[2:]) <= {(task.id, both, None, START_MS + 5_001, True)}


async def test_gap_in_task_logs_is_marked_where_the_output_was_dropped() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        lost = 12 << 20
        api.local_tasks.chunks = [
            LogChunk("stdout", b"half a li"),
            LogChunk("stdout", b"ne\nmore\n", dropped_bytes=lost),
            LogChunk("stderr", b"", dropped_bytes=lost),
        ]
        notice = (
            "-- cube: about 12 MiB of {} dropped here: it was written faster than it is read --\n"
        )
        want = "half a li\n" + notice.format("stdout") + "ne\nmore\n" + notice.format("stderr")
        assert await output(api, task) == want


async def test_log_request_returns_502_when_the_driver_fails_immediately() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        api.local_tasks.failure = DriverFailed("engine_down", "docker hangs", transient=True)
        for query in ("", "?follow=1"):
            problem = await api.problem("GET", f"/v1/tasks/{task.id}/logs{query}", 502)
            assert problem["code"] == "driver_failed" and problem["detail"] == "docker hangs"


async def test_task_logs_can_be_read_through_any_node() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        set_log_output(second, "from n2\n", "!and more\n")
        assert await output(first, task, "?stream=stdout&tail=3") == "from n2\n"
        assert first.local_tasks.asked == []
        assert second.local_tasks.asked == [(task.id, ("stdout",), 3, 0, False)]
        async with first.client.get(f"/v1/tasks/{task.id}/logs") as response:
            assert response.headers["X-Cube-Node"] == first.cluster.id
        second.local_tasks.failure = DriverFailed("engine_down", "docker hangs", transient=True)
        problem = await first.problem("GET", f"/v1/tasks/{task.id}/logs", 502)
        assert problem["detail"] == "docker hangs"


async def test_client_disconnect_stops_following_logs_on_the_remote_node() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        async with first.client.get(f"/v1/tasks/{task.id}/logs?follow=1") as response:
            second.local_tasks.emit(LogChunk("stdout", b"hello\n"))
            assert await response.content.readline() == b"hello\n"
            response.close()
        await until(lambda: second.local_tasks.followers == 0)


async def test_log_request_error_names_the_unreachable_node() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec(), "n2")  # nothing listens at n2's address
        problem = await api.problem("GET", f"/v1/tasks/{task.id}/logs", 503)
        assert problem["code"] == "node_unreachable" and "node n2" in str(problem["detail"])


async def test_request_is_forwarded_at_most_once() -> None:
    """The task is on n2, but n2's address points back to n1, which could cause a forwarding loop."""
    async with served() as api:
        [task] = api.world.running(job_spec(), "n2")
        facts = api.world.state.nodes[task.node_id].facts
        wrong = msgspec.structs.replace(facts, http_address=api.address)
        api.world.do(c.RegisterNode(wrong))
        problem = await api.problem("GET", f"/v1/tasks/{task.id}/logs", 503)
        assert "not here" in str(problem["detail"])


async def test_forwarded_log_stream_aborts_with_an_error_when_the_node_goes_down() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        async with first.client.get(f"/v1/tasks/{task.id}/logs?follow=1") as response:
            second.local_tasks.emit(LogChunk("stdout", b"hello\n"))
            await response.content.readline()
            node_id = first.world.state.node_names["n2"]
            first.world.do(c.SetNodeStatus(TERM, node_id, NodeStatus.DOWN))
            with pytest.raises((ClientPayloadError, ConnectionError)):
                async with asyncio.timeout(10):
                    await response.content.read()


async def test_socket_timeout_on_a_forwarded_stream_does_not_cause_a_busy_loop() -> None:
    """After a socket timeout, every further read raises TimeoutError immediately."""

    class Silent:
        is_read = False

        async def readany(self) -> bytes:
            assert not self.is_read, "read again: for ever, and nobody else has a turn"
            self.is_read = True
            raise SocketTimeoutError

    async with served() as api:
        call: Any = SimpleNamespace(api=api.shared)
        upstream: Any = SimpleNamespace(content=Silent())
        node = api.world.state.nodes[api.world.state.node_names["n2"]]
        with pytest.raises(Unavailable, match="lost the connection to node n2"):
            await anext(aiter(read_remote(call, node, upstream)))


async def test_client_is_disconnected_if_it_stops_reading_the_stream() -> None:
    settings = msgspec.structs.replace(SETTINGS, stream_write_ms=100)
    async with served(settings=settings) as api:
        [task] = api.world.running(job_spec())
        api.local_tasks.chunks = [LogChunk("stdout", b"x" * 1_000_000)] * 200
        reader, writer = await asyncio.open_connection("127.0.0.1", api.server.port, limit=1024)
        writer.write(f"GET /v1/tasks/{task.id}/logs HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        lasting = api.shared.long_requests
        await until(lambda: len(lasting) == 1)
        await until(lambda: not lasting)
        async with asyncio.timeout(10):
            received = await reader.read()
        assert not received.endswith(b"0\r\n\r\n")  # the truncated response must not look complete
        writer.close()
        await writer.wait_closed()


async def test_streams_are_limited_in_number_and_closed_on_shutdown() -> None:
    settings = msgspec.structs.replace(SETTINGS, streams_max=2)
    async with contextlib.AsyncExitStack() as stack, served(settings=settings) as api:
        first = await stack.enter_async_context(events(api))
        await stack.enter_async_context(events(api))
        problem = await api.problem("GET", "/v1/events", 429)
        assert problem["code"] == "too_many_streams"
        await api.get("/v1/jobs?index=9999&wait=1ms")  # blocking queries have a separate limit
        api.world.submit(job_spec())
        await first.next()
        await asyncio.wait_for(api.server.close(), 5)


async def test_concurrent_requests_are_limited_except_for_heartbeats_and_liveness_checks() -> None:
    settings = msgspec.structs.replace(SETTINGS, requests_max=1, min_index_timeout_ms=10_000)
    async with served(settings=settings) as api:
        ahead = api.world.state.index + 1
        held = asyncio.create_task(api.get(f"/v1/jobs?min_index={ahead}"))
        await until(lambda: api.shared.shares.taken(Lane.REQUESTS) == 1)
        problem = await api.problem("GET", "/v1/jobs", 503)
        assert problem["code"] == "overloaded"
        body = {"node_id": "n9"}
        async with api.client.post("/v1/internal/heartbeat", json=body) as response:
            assert response.status == 200  # an overloaded node must not appear to be dead
        assert await api.get("/v1/livez")
        api.world.submit(job_spec())
        await held


def test_every_event_has_a_topic_that_can_be_used_for_filtering() -> None:
    from typing import get_args

    from cube.api.handlers.events import TOPICS

    assert {kind.__struct_config__.tag for kind in get_args(Event)} == set(TOPICS)
