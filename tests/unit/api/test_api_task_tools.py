"""Signals and restarts of single tasks, through any node and from the command line."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from pathlib import Path

import pytest

from cube.api.security.auth import Access
from cube.cli.commands.tasks.top import Row, sorted_rows
from cube.model.errors import DriverFailed
from cube.model.launch import TaskStats
from cube.model.lifecycle import TaskState
from cube.model.network.ingress import INGRESS_JOB
from cube.model.security.trust import TokenRole
from cube.ports.cluster import PastStats
from tests.fakes.served import served
from tests.support.builders import World, job_spec
from tests.support.command_line import cube
from tests.unit.api.passing import create_token, passed_on_access
from tests.unit.api.test_api_auth import IDS, bearer
from tests.unit.api.test_api_streams import two_nodes
from tests.unit.client.test_conversation import terminal

ROOT = Path(__file__).resolve().parents[3]


async def test_signal_to_proxy_needs_operator() -> None:
    async with served(access=Access(tokens=True)) as api:
        [task] = api.world.running(job_spec(INGRESS_JOB), "n1")
        for role, status in ((TokenRole.DEPLOYER, 403), (TokenRole.OPERATOR, 200)):
            api.world.do(create_token(role))
            async with api.client.post(
                f"/v1/tasks/{task.id}/signal", json={"signal": "HUP"}, headers=bearer(IDS[role])
            ) as response:
                assert response.status == status, await response.text()
        assert len(api.local_tasks.signals) == 1


async def test_a_signal_goes_to_the_tasks_node() -> None:
    async with two_nodes() as (first, second):
        [task] = first.world.running(job_spec(), "n2")
        path = f"/v1/tasks/{task.id}/signal"
        for api in (first, second):
            async with api.client.post(path, json={"signal": "sighup"}) as response:
                assert response.status == 200, await response.text()
                assert await response.json() == {
                    "id": task.id, "name": "shop.web.0", "signal": "SIGHUP",
                }  # fmt: skip
        assert first.local_tasks.signals == []
        assert second.local_tasks.signals == [(task.id, "SIGHUP", "anonymous")] * 2
        told = await cube(first, "task", "signal", "shop.web.0", "USR1")
        assert told.code == 0 and "sent SIGUSR1" in told.err
        assert second.local_tasks.signals[-1] == (task.id, "SIGUSR1", "anonymous")
        second.local_tasks.failure = DriverFailed("bad_signal", "no such", transient=False)
        problem = await first.problem("POST", path, 502, json={"signal": "HUP"})
        assert problem["detail"] == "no such"


async def test_what_is_no_signal_reaches_no_node() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        await api.problem("POST", f"/v1/tasks/{task.id}/signal", 422, json={"signal": "SIGFOO"})
        assert api.local_tasks.signals == []


async def test_what_does_not_run_is_neither_signalled_nor_restarted() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        api.world.report(task, TaskState.FAILED, released=True)
        api.world.submit(job_spec("other"))
        for verb, sent in (("signal", {"json": {"signal": "HUP"}}), ("restart", {})):
            for name, status in (("nope", 404), ("other.web.0", 409), (task.id, 409)):
                await api.problem("POST", f"/v1/tasks/{name}/{verb}", status, **sent)


async def test_a_restart_is_written_once_for_its_node_to_see() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        headers = {"Idempotency-Key": "again"}
        path = f"/v1/tasks/{task.id}/restart"
        for _ in range(2):
            async with api.client.post(path, headers=headers) as response:
                told = await response.json()
                assert (response.status, told["changed"]) == (202, True)
        assert api.world.state.tasks[task.id].restart_after == 1
        async with api.client.post(path) as response:
            assert (await response.json())["changed"] is False
        told = await cube(api, "task", "restart", "shop.web.0")
        assert told.code == 0 and "already starting" in told.err
        api.world.report(task, TaskState.RUNNING, attempt=2)
        told = await cube(api, "task", "restart", "shop.web.0")
        assert told.code == 0 and "restarting" in told.err
        assert api.world.state.tasks[task.id].restart_after == 2


async def test_a_deployers_signal_is_passed_on_by_a_node() -> None:
    world, access = World(), passed_on_access()
    async with (
        served(world, "n1", access=access) as first,
        served(world, "n2", access=access) as second,
    ):
        for role in TokenRole:
            world.do(create_token(role))
        [task] = world.running(job_spec(), "n2")
        for who, status in (("viewer", 403), ("deployer", 200)):
            async with first.client.post(
                f"/v1/tasks/{task.id}/signal", json={"signal": "HUP"}, headers=bearer(IDS[who])
            ) as response:
                assert response.status == status
        assert second.local_tasks.signals == [(task.id, "SIGHUP", f"token:{IDS['deployer']}")]


async def test_use_of_one_task_and_of_all_of_a_node_from_any_node() -> None:
    async with two_nodes() as (first, second):
        [one, other] = first.world.running(job_spec(web={"count": 2}), "n2")
        found = await first.get(f"/v1/tasks/{one.id}/stats")
        assert isinstance(found, dict)
        assert (found["name"], found["cpu_seconds"], found["pids"]) == ("shop.web.0", 0.25, 2)
        assert found["received_bytes"] is None and found["earlier"] == []
        stats = TaskStats(at_ms=7_000, cpu_ms=1_500, memory_bytes=1 << 20, sent_bytes=3)
        second.local_tasks.past.append(PastStats(1, stats))
        found = await first.get(f"/v1/tasks/{one.id}/stats")
        assert isinstance(found, dict)
        assert found["earlier"] == [{
            "attempt": 1, "at_ms": 7_000, "cpu_seconds": 1.5, "memory_bytes": 1 << 20, "sent_bytes": 3,
            "received_bytes": None,
        }]  # fmt: skip
        found = await first.get("/v1/nodes/n2/stats")
        assert isinstance(found, dict)
        assert [task["id"] for task in found["tasks"]] == [one.id, other.id]
        assert found["failed"] == {} and "earlier" not in found["tasks"][0]
        second.local_tasks.failure = DriverFailed("engine_down", "hangs", transient=True)
        found = await first.get("/v1/nodes/n2/stats")
        assert isinstance(found, dict)
        assert found["tasks"] == [] and found["failed"] == {one.id: "hangs", other.id: "hangs"}
        await first.problem("GET", f"/v1/tasks/{one.id}/stats", 502)
        assert first.local_tasks.stats_asked == 0


async def test_top_shows_rates_between_two_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cube.cli.commands.tasks.top.SAMPLE_S", 0.01)
    async with two_nodes() as (first, _):
        first.world.running(job_spec(), "n2")
        told = await cube(first, "top")
        assert told.code == 0, told.err
        lines = [line.split() for line in told.out.splitlines()]
        assert lines[0] == ["NODE", "STATUS", "CPU", "OF", "MEMORY", "OF", "TASKS"]
        assert lines[2][:3] == ["n2", "ready", "1.00"]
        [row] = [line for line in lines if line and line[0] == "shop.web.0"]
        assert row[:3] == ["shop.web.0", "n2", "0.25"]  # 250 ms of cpu in a second
        told = await cube(first, "top", "-o", "json", "shop")
        assert json.loads(told.out)["tasks"][0]["cpu"] == 0.25
        told = await cube(first, "top", "nope")
        assert told.code == 4


def row(name: str, cpu: float | None = 0.0, memory_bytes: int = 0) -> Row:
    return Row(name, name, "n", cpu, memory_bytes, None, 1)


def test_top_sorts_the_largest_first_and_what_is_unknown_last() -> None:
    rows = [row("a", cpu=None), row("b", cpu=2.0, memory_bytes=1), row("c", memory_bytes=9)]
    assert [r.task for r in sorted_rows(rows, "cpu")] == ["b", "a", "c"]
    assert [r.task for r in sorted_rows(rows, "memory")] == ["c", "b", "a"]
    assert [r.task for r in sorted_rows(rows, "name")] == ["a", "b", "c"]


async def test_top_on_a_terminal_ends_by_a_key_and_leaves_it_as_it_was() -> None:
    async with two_nodes() as (first, _):
        first.world.running(job_spec(), "n2")
        arguments = [sys.executable, "-m", "cube", "--addr", first.address, "top"]

        def walk() -> None:
            for end in ("key", "signal"):
                with terminal(arguments) as one:
                    one.until(lambda: b"shop.web.0" in one.seen)
                    is_raw = not one.is_as_before
                    assert is_raw
                    os.write(one.fd, b"m")
                    one.until(lambda: b"by memory" in one.seen)
                    if end == "key":
                        os.write(one.fd, b"q")
                    else:
                        os.kill(one.program.pid, signal.SIGINT)
                    one.until(lambda: one.program.poll() is not None)
                    assert one.is_as_before
                    assert one.program.returncode == 0

        await asyncio.to_thread(walk)


async def test_a_task_that_has_just_ended_is_no_failure_of_its_node() -> None:
    """The state still says that it runs: 409, as a moment later, not 502."""
    async with served() as api:
        [task] = api.world.running(job_spec())
        message = f"attempt 1 of {task.id} does not run"
        api.local_tasks.failure = DriverFailed("not_running", message, transient=False)
        for method, verb, sent in (
            ("GET", "stats", {}),
            ("POST", "signal", {"json": {"signal": 1}}),
        ):
            problem = await api.problem(method, f"/v1/tasks/{task.name}/{verb}", 409, **sent)
            assert (problem["code"], problem["detail"]) == ("refused", message)
