"""Tests that `cube events` prints past events and exits, or keeps streaming with -f."""

import asyncio
import json
import os
import sys
from pathlib import Path

from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.outcome import Rejected
from cube.model.security.trust import TokenRole
from cube.model.storage.stored_values import StoredKind
from tests.fakes.served import served
from tests.support.builders import START_MS, job_spec
from tests.support.command_line import cube

ROOT = Path(__file__).resolve().parents[3]


async def test_events_command_prints_filtered_past_events_and_exits() -> None:
    async with served() as api:
        for name in ("one", "two"):
            api.world.submit(job_spec(name))
        api.clock.advance(86_400_000)
        code, out, err = await cube(api, "events")
        assert (code, err) == (0, "")
        lines = [line.split() for line in out.splitlines()]
        assert [line[2:4] for line in lines if line[2] == "job"] == [["job", "one"], ["job", "two"]]
        assert START_MS == 1_700_000_000_000
        assert lines[-1][0] == "2023-11-14", "of another day than today, so with its date"
        [last] = (await cube(api, "events", "--tail", "1"))[1].splitlines()
        assert "two" in last
        code, out, err = await cube(api, "events", "--topic", "secret")
        assert (code, out, "no matching events; use -f" in err) == (0, "", True)
        raw = (await cube(api, "events", "-o", "json", "--topic", "job"))[1].splitlines()
        first = json.loads(raw[0])
        assert (first["event"], first["data"]["job"]) == ("job", "one")
        assert (await cube(api, "events", "--since", first["id"], "--topic", "job"))[1].count(
            "two"
        ) == 1
        api.clock.wall_ms = START_MS + 60_000
        assert (await cube(api, "events", "--since", "10m", "--topic", "job"))[1].count("one") == 1
        assert (await cube(api, "events", "--since", "10s")) == (0, "", err)
        assert (await cube(api, "events", "--since", "5min"))[0] == 2
        assert (await cube(api, "events", "--tail", "-1"))[0] == 2
        assert (await cube(api, "events", "--topic", "jobs"))[0] == 2


async def test_events_caused_by_a_user_show_who_caused_them() -> None:
    async with served() as api:
        api.world.do(c.CreateToken("0000abcd", b"a" * 32, TokenRole.OPERATOR))
        for body in (
            c.SubmitJob(job_spec("one"), JobId("one")),
            c.StoreVersion(StoredKind.SECRET, "s", b"sealed", 1, b"f" * 32),
            c.RemoveStored(StoredKind.SECRET, "s"),
            c.SetEligibility(api.world.state.node_names["n1"], False),
            c.CreateToken("22222222", b"h" * 32, TokenRole.VIEWER),
        ):
            assert not isinstance(api.world.do(body, actor="token:0000abcd"), Rejected)
            [line] = (await cube(api, "events", "--tail", "1"))[1].splitlines()
            assert line.count("by token:0000abcd") == 1
        [line] = (await cube(api, "events", "--tail", "1", "-o", "json"))[1].splitlines()
        assert json.loads(line)["data"]["actor"] == "token:0000abcd"
        api.world.do(c.SetEligibility(api.world.state.node_names["n1"], True), actor="leader")
        assert "leader" not in (await cube(api, "events", "--tail", "1"))[1]


async def test_events_command_with_follow_flag_streams_new_events() -> None:
    async with served() as api:
        api.world.submit(job_spec("one"))
        command = [
            sys.executable,
            "-m",
            "cube",
            "--addr",
            api.address,
            "events",
            "-f",
            "--tail",
            "1",
        ]
        process = await asyncio.create_subprocess_exec(
            *command, cwd=ROOT, stdout=asyncio.subprocess.PIPE, env={**os.environ, "NO_COLOR": "1"}
        )
        assert process.stdout is not None
        try:
            async with asyncio.timeout(60):
                assert b" one " in await process.stdout.readline()
                api.world.submit(job_spec("two"))
                assert b" two " in await process.stdout.readline()
        finally:
            process.terminate()
            await process.wait()
