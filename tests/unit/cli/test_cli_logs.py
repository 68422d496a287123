"""Tests that `cube logs` merges the output of existing and new tasks in time order."""

import asyncio
import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from cube.model import commands as c
from cube.model.launch import LogChunk
from cube.model.lifecycle import TaskState
from cube.model.security.trust import TokenRole
from tests.fakes.failures import failure
from tests.fakes.served import Served, served
from tests.support import command_line
from tests.support.api.auth import IDS, bearer
from tests.support.api.streams import two_nodes
from tests.support.builders import START_MS, TERM, job_spec
from tests.support.waiting import until
from tests.unit.api.passing import create_token, forwarding_access

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_S = 30


def cube(api: Served, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "cube", "--addr", f"http://{api.address}", "logs", *arguments]


async def logs(api: Served, *arguments: str, code: int = 0) -> str:
    done = await command_line.cube(api, "logs", *arguments)
    assert done.code == code, done.err
    return done.out if code == 0 else done.err


async def test_logs_of_a_job_or_group_are_prefixed_with_task_names() -> None:
    async with served() as api:
        api.world.running(job_spec(web={"count": 2}, db={}))
        api.local_tasks.chunks = [LogChunk("stdout", b"a\n", START_MS)]
        shown = sorted((await logs(api, "shop")).splitlines())
        assert [text.split() for text in shown] == [
            ["shop.db.0@n1", "a"], ["shop.web.0@n1", "a"], ["shop.web.1@n1", "a"],
        ]  # fmt: skip
        assert len((await logs(api, "shop/web")).splitlines()) == 2
        assert await logs(api, "shop.web.1") == "a\n"
        assert await logs(api, "shop/db", "-t", "--no-prefix") == "2023-11-14T22:13:20.000Z a\n"
        [json_line] = (await logs(api, "shop/db", "-o", "json")).splitlines()
        assert json.loads(json_line)["task"] == "shop.db.0"
        assert "did you mean web?" in await logs(api, "shop/wab", code=4)
        assert "no job nope" in await logs(api, "nope/web", code=4)


async def test_logs_of_a_specific_job_version_include_its_finished_tasks() -> None:
    async with served() as api:
        [first] = api.world.running(job_spec())
        api.world.report(first, TaskState.FAILED, released=True)
        [second] = api.world.assign("shop", "web", [0])
        api.world.report(second, TaskState.COMPLETED, released=True)
        api.world.do(c.RestartJob("shop"))
        api.world.assign("shop", "web", [0])
        api.local_tasks.chunks = [LogChunk("stdout", b"a\n", START_MS)]
        assert len((await logs(api, "shop", "--version", "1")).splitlines()) == 2
        assert len((await logs(api, "shop.web.0", "--version", "v2")).splitlines()) == 1
        assert "no stored tasks of shop v7" in await logs(api, "shop", "--version", "7", code=4)
        assert "'x' is not a version" in await logs(api, "shop", "--version", "x", code=2)


async def test_logs_command_skips_replaced_tasks_by_default_and_applies_tail_per_task() -> None:
    async with served() as api:
        old, other = api.world.running(job_spec(web={"count": 2}))
        api.world.report(old, TaskState.FAILED, released=True)
        [new] = api.world.assign("shop", "web", [0])
        api.local_tasks.chunks = [LogChunk("stdout", b"a\n", START_MS)]
        assert len((await logs(api, "shop", "-n", "1")).splitlines()) == 2
        assert {(ask[0], ask[2]) for ask in api.local_tasks.asked} == {(new.id, 1), (other.id, 1)}
        assert json.loads(await logs(api, old.id, "-o", "json"))["id"] == old.id


async def test_logs_command_fails_when_the_logs_on_one_node_cannot_be_read() -> None:
    async with served() as api:
        api.world.running(job_spec(), "n2")
        assert "cube: n2: " in await logs(api, "shop", code=1)


async def test_following_logs_picks_up_new_tasks_and_ends_when_job_stops() -> None:
    async with served() as api:
        [first] = api.world.running(job_spec())
        api.local_tasks.chunks = [LogChunk("stdout", b"hello\n", START_MS)]
        process = await asyncio.create_subprocess_exec(
            *cube(api, "-f", "shop"), stdout=subprocess.PIPE, cwd=ROOT
        )
        assert process.stdout is not None
        async with asyncio.timeout(TIMEOUT_S):
            assert await process.stdout.readline() == b"shop.web.0@n1 hello\n"
            api.world.report(first, TaskState.FAILED, released=True)
            [second] = api.world.assign("shop", "web", [0])
            api.world.report(second, TaskState.RUNNING)
            for _ in range(2):
                api.local_tasks.emit(None)
            assert await process.stdout.readline() == b"shop.web.0@n1 hello\n"
            await until(lambda: any(ask[0] == second.id for ask in api.local_tasks.asked))
            assert (second.id, None) in {(ask[0], ask[2]) for ask in api.local_tasks.asked}
            api.world.do(c.StopJob("shop"))
            api.world.report(second, TaskState.COMPLETED, released=True)
            for _ in range(2):
                api.local_tasks.emit(None)
            assert await process.stdout.read() == b""
            assert await process.wait() == 0


@pytest.mark.parametrize("name", ["shop", "shop.web.0", "TASK"])
async def test_following_logs_exits_when_token_is_removed(name: str) -> None:
    async with served(access=forwarding_access()) as api:
        api.world.do(create_token(TokenRole.VIEWER))
        api.clock.wall_ms = api.world.state.now_ms
        [task] = api.world.running(job_spec())
        token = bearer(IDS["viewer"])["Authorization"].removeprefix("Bearer ")
        process = await asyncio.create_subprocess_exec(
            *cube(api, "-f", task.id if name == "TASK" else name),
            stderr=subprocess.PIPE,
            cwd=ROOT,
            env={**os.environ, "CUBE_TOKEN": token},
        )
        assert process.stderr is not None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await until(lambda: api.local_tasks.followers == 1)
                api.world.do(c.RemoveToken(IDS["viewer"]))
                err = (await process.stderr.read()).decode()
                assert (await process.wait(), "was removed" in err) == (6, True), err
        finally:
            if process.returncode is None:
                process.kill()


async def on_terminal(api: Served, *arguments: str, **env: str) -> bytes:
    def run() -> bytes:
        outer, inner = pty.openpty()
        terminal = {name: value for name, value in os.environ.items() if "COLOR" not in name}
        done = subprocess.run(
            cube(api, *arguments),
            stdout=inner,
            stdin=subprocess.DEVNULL,
            check=False,
            timeout=TIMEOUT_S,
            cwd=ROOT,
            env={**terminal, "TERM": "xterm", **env},
        )
        os.close(inner)
        output = os.read(outer, 4096)
        os.close(outer)
        assert done.returncode == 0
        return output

    return await asyncio.to_thread(run)


async def test_control_characters_are_sanitized_on_terminals_but_not_in_pipes() -> None:
    raw_output = b"\x1b]0;evil\x07 \x9b2J\t\x1b[1;31mred\r\n"
    async with served() as api:
        api.world.running(job_spec())
        api.local_tasks.chunks = [LogChunk("stdout", raw_output, START_MS)]
        done = await asyncio.to_thread(
            subprocess.run,
            cube(api, "shop", "--no-prefix"),
            capture_output=True,
            check=True,
            timeout=TIMEOUT_S,
            cwd=ROOT,
        )
        assert done.stdout == raw_output
        sanitized = "?]0;evil? \ufffd2J\t".encode()
        assert await on_terminal(api, "shop.web.0") == sanitized + b"\x1b[1;31mred\x1b[0m\r\n"
        assert await on_terminal(api, "shop.web.0", NO_COLOR="1") == sanitized + b"red\r\n"
        assert await on_terminal(api, "shop.web.0", "--no-color") == sanitized + b"red\r\n"
        assert await on_terminal(api, "shop.web.0", "--raw") == raw_output.replace(b"\n", b"\r\n")
        assert b"\x1b]0;evil" in await on_terminal(api, "shop", "--raw")


async def test_log_bytes_that_are_not_valid_utf8_are_written_to_a_pipe_unchanged() -> None:
    async with served() as api:
        api.world.running(job_spec())
        api.local_tasks.chunks = [LogChunk("stdout", b"caf\xe9\n", START_MS)]
        output = await asyncio.to_thread(
            subprocess.check_output, cube(api, "shop"), timeout=TIMEOUT_S, cwd=ROOT
        )
        assert output == b"shop.web.0@n1 caf\xe9\n"


async def test_crash_of_a_forgotten_task_is_found_with_ps_and_logs() -> None:
    async with two_nodes() as (api, _):
        [task] = api.world.running(job_spec())
        api.local_tasks.chunks = [LogChunk("stdout", b"ok\n" * 150, START_MS + 99)]
        assert await logs(api, "shop", "--failed") == ""
        for number in range(10):
            one = failure(job_id=task.job_id, attempt=number + 1, earlier=number, at_ms=START_MS)
            api.cluster.failures.kept[one] = [LogChunk("stderr", b"boom\n", START_MS)]
        for name in ("shop", "shop/web", "shop.web.0"):
            shown = await logs(api, name, "--since", "24h")
            assert (shown.count("boom\n"), shown.count("ok\n")) == (10, 150)
        shown = await logs(api, "shop", "--failed")
        assert (shown.count("boom\n"), shown.count("ok\n")) == (10, 0)
        assert await logs(api, task.id, "--failed") == ""
        assert "cannot be used with --follow" in await logs(api, "shop", "--failed", "-f", code=2)
        listed = await command_line.cube(api, "ps", "shop", "--all")
        rows = [row.split() for row in listed.out.splitlines() if "exited with code 3" in row]
        assert [row[3] for row in rows] == ["1", "2", "3", "10"]
        assert "10 failed attempts" in listed.err


async def test_logs_of_a_period_include_replaced_tasks_and_say_when_some_were_forgotten() -> None:
    async with two_nodes() as (api, _):
        [db, first] = api.world.running(job_spec(db={}, web={}))
        api.world.report(first, TaskState.COMPLETED, released=True)
        api.world.do(c.RestartJob("shop"))
        api.world.assign("shop", "web", [0])
        api.local_tasks.chunks = [LogChunk("stdout", b"a\n", START_MS)]
        assert len((await logs(api, "shop/web")).splitlines()) == 1
        for words in ("shop/web --since 1", "shop/web --all", "shop.web.0 --all"):
            code, out, err = await command_line.cube(api, f"logs {words}")
            assert (code, len(out.splitlines()), err) == (0, 2, ""), words

        api.world.do(c.ApplyPlan(TERM, "", reaps=(first.id,)))
        later = api.world.state.now_ms // 1000 + 1
        for words, is_partial in {
            "shop --since 1": True,
            "shop/web --all": True,
            f"shop --since {later}": False,
            f"shop/{db.group} --since 1": False,
            "shop": False,
        }.items():
            code, out, err = await command_line.cube(api, f"logs {words}")
            assert (code, "older tasks of shop are no longer kept" in err) == (0, is_partial), words


async def test_logs_mark_the_place_of_output_that_was_rotated_away() -> None:
    async with served() as api:
        api.world.running(job_spec())
        api.local_tasks.chunks = [
            LogChunk("stdout", b"", deleted_until_ms=START_MS),
            LogChunk("stdout", b"a\n", START_MS),
        ]
        for name in ("shop", "shop.web.0"):
            notice, line = (await logs(api, name, "--all")).splitlines()
            assert "-- cube: output from before 2023-11-14T22:13:20.000Z may be missing" in notice
            assert line.endswith("a")
