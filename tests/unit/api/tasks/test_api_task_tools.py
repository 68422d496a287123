"""Tests for task signals, restarts and resource usage, through the API and the command line."""

import asyncio
import json
import os
import signal
import sys
from pathlib import Path

import pytest

from cube.api.security.auth import Access
from cube.cli.commands.tasks.top import Row, sorted_rows
from cube.cli.files.task_files import run_order
from cube.client.client import Client
from cube.client.errors import InputUnreadable
from cube.model.errors import DriverFailed
from cube.model.launch import TaskStats
from cube.model.lifecycle import TaskState
from cube.model.network.ingress import INGRESS_JOB
from cube.model.security.trust import TokenRole
from cube.model.sessions import ExecOrder
from cube.ports.cluster import PastStats
from tests.fakes.served import served
from tests.support.api.auth import IDS, bearer
from tests.support.api.streams import two_nodes
from tests.support.builders import World, job_spec
from tests.support.cli.conversation import terminal
from tests.support.command_line import cube
from tests.unit.api.passing import create_token, forwarding_access


async def test_signalling_the_ingress_proxy_requires_the_operator_role() -> None:
    async with served(access=Access(tokens=True)) as api:
        [task] = api.world.running(job_spec(INGRESS_JOB), "n1")
        for role, status in ((TokenRole.DEPLOYER, 403), (TokenRole.OPERATOR, 200)):
            api.world.do(create_token(role))
            async with api.client.post(
                f"/v1/tasks/{task.id}/signal", json={"signal": "HUP"}, headers=bearer(IDS[role])
            ) as response:
                assert response.status == status, await response.text()
        assert len(api.local_tasks.signals) == 1


async def test_signal_is_delivered_by_the_node_that_runs_the_task() -> None:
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
        result = await cube(first, "task", "signal", "shop.web.0", "USR1")
        assert result.code == 0 and "sent SIGUSR1" in result.err
        assert second.local_tasks.signals[-1] == (task.id, "SIGUSR1", "anonymous")
        second.local_tasks.failure = DriverFailed("bad_signal", "no such", transient=False)
        problem = await first.problem("POST", path, 502, json={"signal": "HUP"})
        assert problem["detail"] == "no such"


async def test_unknown_signal_name_is_rejected_before_reaching_the_driver() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        await api.problem("POST", f"/v1/tasks/{task.id}/signal", 422, json={"signal": "SIGFOO"})
        assert api.local_tasks.signals == []


async def test_task_that_is_not_running_cannot_be_signalled_or_restarted() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        api.world.report(task, TaskState.FAILED, released=True)
        api.world.submit(job_spec("other"))
        for verb, sent in (("signal", {"json": {"signal": "HUP"}}), ("restart", {})):
            for name, status in (("nope", 404), ("other.web.0", 409), (task.id, 409)):
                await api.problem("POST", f"/v1/tasks/{name}/{verb}", status, **sent)


async def test_repeated_task_restart_requests_are_recorded_only_once() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec())
        headers = {"Idempotency-Key": "again"}
        path = f"/v1/tasks/{task.id}/restart"
        for _ in range(2):
            async with api.client.post(path, headers=headers) as response:
                result = await response.json()
                assert (response.status, result["changed"]) == (202, True)
        assert api.world.state.tasks[task.id].restart_after == 1
        async with api.client.post(path) as response:
            assert (await response.json())["changed"] is False
        result = await cube(api, "task", "restart", "shop.web.0")
        assert result.code == 0 and "already starting" in result.err
        api.world.report(task, TaskState.RUNNING, attempt=2)
        result = await cube(api, "task", "restart", "shop.web.0")
        assert result.code == 0 and "restarting" in result.err
        assert api.world.state.tasks[task.id].restart_after == 2


async def test_signal_request_is_forwarded_with_the_identity_of_the_deployer() -> None:
    world, access = World(), forwarding_access()
    async with (
        served(world, "n1", access=access) as first,
        served(world, "n2", access=access) as second,
    ):
        for role in TokenRole:
            world.do(create_token(role))
        [task] = world.running(job_spec(), "n2")
        for role_name, status in (("viewer", 403), ("deployer", 200)):
            async with first.client.post(
                f"/v1/tasks/{task.id}/signal",
                json={"signal": "HUP"},
                headers=bearer(IDS[role_name]),
            ) as response:
                assert response.status == status
        assert second.local_tasks.signals == [(task.id, "SIGHUP", f"token:{IDS['deployer']}")]


async def test_task_and_node_stats_can_be_read_through_any_node() -> None:
    async with two_nodes() as (first, second):
        [first_task, other] = first.world.running(job_spec(web={"count": 2}), "n2")
        found = await first.get(f"/v1/tasks/{first_task.id}/stats")
        assert isinstance(found, dict)
        assert (found["name"], found["cpu_seconds"], found["pids"]) == ("shop.web.0", 0.25, 2)
        assert found["received_bytes"] is None and found["earlier"] == []
        stats = TaskStats(at_ms=7_000, cpu_ms=1_500, memory_bytes=1 << 20, sent_bytes=3)
        second.local_tasks.past.append(PastStats(1, stats))
        found = await first.get(f"/v1/tasks/{first_task.id}/stats")
        assert isinstance(found, dict)
        assert found["earlier"] == [{
            "attempt": 1, "at_ms": 7_000, "cpu_seconds": 1.5, "memory_bytes": 1 << 20, "sent_bytes": 3,
            "received_bytes": None,
        }]  # fmt: skip
        found = await first.get("/v1/nodes/n2/stats")
        assert isinstance(found, dict)
        assert [task["id"] for task in found["tasks"]] == [first_task.id, other.id]
        assert found["failed"] == {} and "earlier" not in found["tasks"][0]
        second.local_tasks.failure = DriverFailed("engine_down", "hangs", transient=True)
        found = await first.get("/v1/nodes/n2/stats")
        assert isinstance(found, dict)
        assert found["tasks"] == [] and found["failed"] == {
            first_task.id: "hangs",
            other.id: "hangs",
        }
        await first.problem("GET", f"/v1/tasks/{first_task.id}/stats", 502)
        assert first.local_tasks.stats_asked == 0


async def test_cube_top_computes_cpu_usage_from_two_samples(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cube.cli.commands.tasks.top.SAMPLE_S", 0.01)
    async with two_nodes() as (first, _):
        first.world.running(job_spec(), "n2")
        result = await cube(first, "top")
        assert result.code == 0, result.err
        lines = [line.split() for line in result.out.splitlines()]
        assert lines[0] == ["NODE", "STATUS", "CPU", "OF", "MEMORY", "OF", "TASKS"]
        assert lines[2][:3] == ["n2", "ready", "1.00"]
        [row] = [line for line in lines if line and line[0] == "shop.web.0"]
        assert row[:3] == ["shop.web.0", "n2", "0.25"]  # 250 ms of CPU time per second
        result = await cube(first, "top", "-o", "json", "shop")
        assert json.loads(result.out)["tasks"][0]["cpu"] == 0.25
        result = await cube(first, "top", "nope")
        assert result.code == 4


def row(name: str, cpu: float | None = 0.0, memory_bytes: int = 0) -> Row:
    return Row(name, name, "n", cpu, memory_bytes, None, 1)


def test_cube_top_sorts_by_descending_usage_and_treats_unknown_usage_as_zero() -> None:
    rows = [row("a", cpu=None), row("b", cpu=2.0, memory_bytes=1), row("c", memory_bytes=9)]
    assert [r.task for r in sorted_rows(rows, "cpu")] == ["b", "a", "c"]
    assert [r.task for r in sorted_rows(rows, "memory")] == ["c", "b", "a"]
    assert [r.task for r in sorted_rows(rows, "name")] == ["a", "b", "c"]


async def test_cube_top_exits_on_the_q_key_or_sigint_and_restores_the_terminal() -> None:
    async with two_nodes() as (first, _):
        first.world.running(job_spec(), "n2")
        arguments = [sys.executable, "-m", "cube", "--addr", first.address, "top"]

        def interact() -> None:
            for end in ("key", "signal"):
                with terminal(arguments) as session:
                    session.until(lambda: b"shop.web.0" in session.seen)
                    is_raw = not session.is_as_before
                    assert is_raw
                    os.write(session.fd, b"m")
                    session.until(lambda: b"by memory" in session.seen)
                    if end == "key":
                        os.write(session.fd, b"q")
                    else:
                        os.kill(session.program.pid, signal.SIGINT)
                    session.until(lambda: session.program.poll() is not None)
                    assert session.is_as_before
                    assert session.program.returncode == 0

        await asyncio.to_thread(interact)


async def test_request_for_a_task_that_just_exited_returns_409_not_502() -> None:
    """The cluster state still shows the task as running.

    The response must be the same before and after the task's exit is recorded.
    """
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


async def test_copy_fails_if_its_exit_code_is_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.cli.commands.tasks.cp.run_order", lambda *_: None)
    (tmp_path / "file").write_text("data")
    async with served() as api:
        api.world.running(job_spec())
        code, _, err = await cube(api, "cp", "--yes", str(tmp_path / "file"), "shop.web.0:/srv/")
    assert code == 1 and "the copy was interrupted" in err


async def test_unreadable_input_is_not_passed_on_as_the_end_of_the_input(tmp_path: Path) -> None:
    directory = os.open(tmp_path, os.O_RDONLY)  # reading it fails with EISDIR
    async with served() as api:
        [task] = api.world.running(job_spec())
        client = Client([api.address])
        order = ExecOrder(argv=("copy",))
        with pytest.raises(InputUnreadable):
            await asyncio.to_thread(run_order, client, task.id, order, directory, None, None)
    os.close(directory)
