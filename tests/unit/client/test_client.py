"""Tests for the client against the real API: typed responses, errors, failover and streams."""

import asyncio
import contextlib
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from functools import partial

import msgspec
import pytest

from cube.client import ApiProblem, BadAnswer, Client, NoAgent, StreamBroken, retries
from cube.client.errors import Unreachable
from cube.client.transport import Address, parse_address
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.launch import LogChunk
from cube.model.lifecycle import TaskState
from tests.fakes.served import SETTINGS, Served, served
from tests.support.builders import START_MS, World, job_spec

HELLO = b"""
name = "hello"
type = "service"
[groups.web]
count = 2
driver = "process"
command = ["true"]
"""


async def in_thread[T](call: Callable[[], T]) -> T:
    return await asyncio.wait_for(asyncio.to_thread(call), 20)


@contextlib.asynccontextmanager
async def clients(*apis: Served, before: tuple[str, ...] = ()) -> AsyncIterator[Client]:
    with Client([*before, *(api.address for api in apis)], timeout_s=5) as client:
        yield client


@contextlib.asynccontextmanager
async def two(world: World) -> AsyncIterator[tuple[Served, Served, Client]]:
    """Yield two nodes of one cluster and a client that tries them in order."""
    async with (
        served(world, "n1") as first,
        served(world, "n2") as second,
        clients(first, second) as client,
    ):
        yield first, second, client


def closed_port() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{probe.getsockname()[1]}"


async def test_every_client_method_returns_a_typed_response() -> None:
    async with served() as api, clients(api) as client:

        def everything() -> None:
            assert client.is_alive()
            assert client.status().leader is not None
            submitted = client.submit(HELLO, expected_version=0)
            assert (submitted.version, submitted.changed) == (1, True)
            assert client.scale("hello", "web", 3).version == 2
            assert client.job("hello").groups["web"].count == 3
            assert [job.name for job in client.jobs(type_="service")] == ["hello"]
            assert [v.version for v in client.versions("hello")] == [1, 2]
            assert client.why("hello").explanations == ()
            assert [t.state for t in client.tasks(job="hello")] == ["pending"] * 3
            assert client.task("hello.web.1").id == "hello.web.1"
            assert client.stop_job("hello").changed and client.start_job("hello").changed
            assert client.delete_job("hello").changed
            assert [node.name for node in client.nodes()] == ["n1", "n2"]
            assert client.drain("n2", "5m").changed and client.node("n2").draining
            assert client.end_drain("n2").changed and client.set_eligible("n2", False).changed
            assert client.set_labels("n2", {"zone": "a"}).changed
            assert client.node("n2").labels == {"zone": "a"}
            assert client.services() == []
            assert client.raft().leader is not None and client.transfer_leadership().term == 1
            assert b'"items"' in client.read_raw("/v1/jobs", prefix="x")

        await in_thread(everything)
        assert client._transport.index == api.world.state.index


async def test_api_error_raised_by_the_client_exposes_all_details_of_the_response() -> None:
    async with served() as api, clients(api) as client:
        with pytest.raises(ApiProblem) as caught:
            await in_thread(lambda: client.submit(HELLO.replace(b"count", b"cuont")))
        problem = caught.value
        assert (problem.status, problem.code) == (422, "invalid_job")
        assert problem.errors[0].path == "groups.web.cuont" and "count" in problem.errors[0].hint
        for call, status in (
            (lambda: client.job("none"), 404),
            (lambda: client.remove_node("n2"), 409),
            (lambda: client.submit(HELLO, expected_version=7), 412),
            (lambda: client.job("../../etc"), 404),
            (lambda: client.tasks(state="runing"), 400),
        ):
            with pytest.raises(ApiProblem) as caught:
                await in_thread(call)
            assert caught.value.status == status
        with pytest.raises(ApiProblem) as caught:
            await in_thread(lambda: client.node("0000"))
        assert len(caught.value.candidates) == 2


async def test_client_fetches_all_pages_of_a_list() -> None:
    async with served() as api, clients(api) as client:
        api.world.submit(job_spec(web={"count": 2_500}))
        tasks = await in_thread(client.tasks)
        assert len({task.id for task in tasks}) == 2_500


async def test_client_tries_next_address_when_connection_is_refused() -> None:
    async with served() as api, clients(api, before=(closed_port(),)) as client:
        assert (await in_thread(client.status)).node.name == "n1"
    with Client([closed_port(), closed_port()]) as client, pytest.raises(NoAgent) as caught:
        await in_thread(client.status)
    assert [cause for _, cause in caught.value.causes] == ["connection refused"] * 2


async def test_client_skips_an_unavailable_node_and_raises_a_503_error_if_all_nodes_fail() -> None:
    world = World()
    async with two(world) as (first, second, client):
        first.cluster.injected_error = Unavailable("no leader")
        assert (await in_thread(lambda: client.submit(HELLO))).changed
        second.cluster.not_joined = "joining"
        with pytest.raises(ApiProblem) as caught:
            await in_thread(lambda: client.stop_job("hello"))
        assert caught.value.status == 503


async def test_write_with_unknown_outcome_is_retried_with_same_idempotency_key() -> None:
    world = World()
    async with two(world) as (first, second, client):
        propose = first.cluster.propose

        async def lose_the_answer(*args: object, **named: object) -> object:
            await propose(*args, **named)  # type: ignore[arg-type]
            raise OutcomeUnknown("the leader went away")

        first.cluster.propose = lose_the_answer  # type: ignore[assignment]
        submitted = await in_thread(lambda: client.submit(HELLO))
        # the retry returns the result of the first attempt
        assert (submitted.version, submitted.changed) == (1, True)
        assert len(world.state.jobs) == 1 and len(second.cluster.proposed) == 1


async def test_write_on_dropped_connection_is_retried_with_same_idempotency_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # shorten the TLS probe, which this server never answers
    monkeypatch.setattr("cube.client.causes.PROBE_TIMEOUT_S", 0.1)
    async with served() as api:
        keys: list[str] = []

        async def drop(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            # the final connection is the client's TLS probe
            with contextlib.suppress(asyncio.IncompleteReadError):
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                keys.extend(
                    line for line in head.splitlines() if line.startswith("Idempotency-Key")
                )
            writer.transport.abort()

        dropping = await asyncio.start_server(drop, "127.0.0.1", 0)
        port = dropping.sockets[0].getsockname()[1]
        async with clients(api, before=(f"127.0.0.1:{port}",)) as client:
            assert (await in_thread(lambda: client.submit(HELLO))).changed
        assert len(keys) == 1
        with Client([f"127.0.0.1:{port}"]) as client, pytest.raises(NoAgent) as caught:
            await in_thread(lambda: client.submit(HELLO))
        assert len(keys) == 3 and keys[1] == keys[2]
        assert caught.value.causes[0][1] is Unreachable.CONNECTION_CLOSED
        dropping.close()
        await dropping.wait_closed()


async def test_client_reconnects_when_agent_closes_an_idle_connection() -> None:
    async with served() as api, clients(api) as client:
        await in_thread(client.status)
        assert api.server.runner is not None and api.server.runner.server is not None
        for protocol in list(api.server.runner.server.connections):
            protocol.force_close()
        assert (await in_thread(lambda: client.submit(HELLO))).changed


async def test_client_never_reads_state_older_than_its_last_write() -> None:
    """Node n2 never catches up. The read waits on n2 for the write to appear and then falls back to n1."""
    world, stale = World(), World()
    async with (
        served(world, "n1") as first,
        served(stale, "n2") as second,
        clients(first) as writer,
        clients(second, first) as reader,
    ):
        await in_thread(lambda: writer.submit(HELLO))
        reader._transport.index = writer._transport.index
        assert (await in_thread(lambda: reader.job("hello"))).version == 1


async def test_command_keeps_waiting_during_a_leader_election(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The surviving agent does not yet have the log entries that the failed leader acknowledged."""
    monkeypatch.setattr(retries, "RETRY_DELAY_S", 0.01)
    monkeypatch.setattr(retries, "REPORT_AFTER_S", 0)
    async with served() as api, clients(api) as client:
        client._transport.index = api.world.state.index + 1
        for limit_s in (None, 0.1):
            if limit_s is not None:
                client.keep_trying(limit_s, lambda: None)
            with pytest.raises(ApiProblem, match="only reached index"):
                await in_thread(client.jobs)
        # The cluster catches up as soon as the client reports that it is retrying.
        loop = asyncio.get_running_loop()
        elect = partial(loop.call_soon_threadsafe, api.world.submit, job_spec("shop"))
        client.keep_trying(60, elect)
        assert [job.name for job in await in_thread(client.jobs)] == ["shop"]


async def test_lost_quorum_is_reported_only_once_while_a_command_waits() -> None:
    async with served() as api, clients(api) as client:
        warnings: list[str] = []
        client.keep_trying(1, lambda: None)
        client.on_no_quorum(lambda: warnings.append("no quorum"))
        for leader in ("n1", None, None):
            api.cluster.leader = leader
            await in_thread(client.jobs)
            assert warnings == ([] if leader else ["no quorum"])


async def test_task_logs_are_returned_as_an_iterator_of_chunks() -> None:
    async with served() as api, clients(api) as client:
        [task] = api.world.running(job_spec())
        api.local_tasks.chunks = [LogChunk("stdout", b"x" * 100_000 + b"\n", START_MS)] * 3
        pieces = await in_thread(lambda: list(client.logs(task.id, tail=3, streams=("stdout",))))
        assert b"".join(pieces) == (b"x" * 100_000 + b"\n") * 3
        stamped = await in_thread(lambda: b"".join(client.logs(task.id, timestamps=True)))
        assert stamped.startswith(b"2023-11-14T22:13:20.000Z x")
        follower = client.logs("shop.web.0", follow=True, tail=1)
        await in_thread(lambda: next(follower))
        await in_thread(follower.close)  # type: ignore[attr-defined]
        api.local_tasks.failure = DriverFailed("engine_down", "hangs", transient=True)
        with pytest.raises(ApiProblem) as caught:
            await in_thread(lambda: list(client.logs(task.id)))
        assert caught.value.status == 502


async def test_interrupted_log_stream_raises_an_error_instead_of_ending_silently() -> None:
    async with served() as api, clients(api) as client:
        [task] = api.world.running(job_spec())
        api.local_tasks.chunks = [LogChunk("stdout", b"half", START_MS)]
        pieces = client.logs(task.id, follow=True)
        assert await in_thread(lambda: next(pieces)) == b"half"
        for stream in list(api.shared.long_requests):
            stream.cancel()
        with pytest.raises(StreamBroken):
            await in_thread(lambda: next(pieces))


async def test_event_stream_resumes_after_failing_over_to_the_next_agent() -> None:
    world = World()
    async with two(world) as (first, _, client):
        stream = client.events(topics=("job",), since=str(world.state.index))
        world.submit(job_spec("a"))
        event = await in_thread(lambda: next(stream))
        assert (event.name, event.data["job"]) == ("job", "a")
        await first.server.close()
        world.submit(job_spec("b"))
        world.submit(job_spec("c"))
        found = [(await in_thread(lambda: next(stream))).data["job"] for _ in range(2)]
        assert found == ["b", "c"]
        await in_thread(stream.close)  # type: ignore[attr-defined]


async def test_client_detects_server_that_is_not_a_cube_agent() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        body = b"[]" if b"/v1/status" in head else b"not today"
        status = b"200 OK" if body == b"[]" else b"418 Teapot"
        writer.write(b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    with Client([f"127.0.0.1:{server.sockets[0].getsockname()[1]}"]) as client:
        with pytest.raises(BadAnswer):
            await in_thread(client.status)
        with pytest.raises(ApiProblem) as caught:
            await in_thread(client.nodes)
        assert (caught.value.status, caught.value.code) == (418, "not_an_agent")
    server.close()
    await server.wait_closed()


async def test_client_receives_413_for_a_ten_megabyte_body() -> None:
    async with served() as api, clients(api) as client:
        with pytest.raises(ApiProblem) as caught:
            await in_thread(lambda: client.submit(b"#" * 10_000_000))
        assert caught.value.status == 413


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("http://127.0.0.1:7701", ("http", "127.0.0.1", 7701)),
        ("127.0.0.1:7701", ("", "127.0.0.1", 7701)),
        (" node-1 ", ("", "node-1", 7700)),
        ("http://[::1]:7701/", ("http", "::1", 7701)),
        ("https://127.0.0.1", ("https", "127.0.0.1", 7700)),
        ("ftp://127.0.0.1", None),
        ("http://", None),
        ("127.0.0.1:99999", None),
        ("127.0.0.1:x", None),
        ("http://h/v1", None),
        ("http://user@h", None),
        ("", None),
    ],
)
def test_valid_agent_addresses_are_parsed_and_malformed_ones_are_rejected(
    text: str, address: tuple[str, str, int] | None
) -> None:
    if address is None:
        with pytest.raises(ValueError):
            parse_address(text)
    else:
        assert parse_address(text) == Address(*address)


async def test_client_moves_to_next_agent_when_first_is_slow() -> None:
    settings = msgspec.structs.replace(SETTINGS, min_index_timeout_ms=20_000)
    world = World()
    async with served(world, "n1", settings) as first, served(world, "n2") as second:
        with Client([first.address, second.address], timeout_s=0.3) as client:
            client._transport.index = world.state.index + 1
            with pytest.raises(ApiProblem) as caught:
                await in_thread(client.status)
            assert caught.value.code == "behind"


def test_importing_the_client_loads_no_heavy_modules() -> None:
    """Check which modules are imported, because import time depends on the machine."""
    heavy = ("asyncio", "aiohttp", "docker", "psutil", "pysyncobj", "numpy", "immutables", "yaml")
    code = f"import sys, cube.client; print([m for m in {heavy!r} if m in sys.modules])"
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True, text=True)
    assert found.stdout.strip() == "[]"


async def test_task_state_returned_by_the_client_is_a_valid_task_state_enum_value() -> None:
    async with served() as api, clients(api) as client:
        [task] = api.world.running(job_spec())
        view = await in_thread(lambda: client.task(task.id[:8]))
        assert TaskState(view.state) is TaskState.RUNNING and view.handle == "4242"
        assert (await in_thread(lambda: client.stop_task(view.id))).changed
