"""Tests that a command which waits says why a task is not healthy, and how to give up."""

import asyncio
import json
import re
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock, patch

import pytest

from cube.cli.waiting import unhealthy
from cube.cli.waiting.progress import Display, Notice, ServiceLines
from cube.model import commands as c
from cube.model.closed_ports import ClosedPort
from cube.model.job import CheckSpec, CheckType, OnCheckFailure, UpdatePolicy
from cube.model.lifecycle import Health
from cube.model.spelling import COMPOSE_FILE
from tests.fakes.clock import FakeTime
from tests.fakes.scheduler_cluster import Cluster, web
from tests.fakes.served import served
from tests.support.cli.deployments import task
from tests.support.command_line import Done, cube
from tests.support.waiting import until

CHECKED = {
    "checks": (
        CheckSpec("ping", CheckType.EXEC, command=("true",), on_failure=OnCheckFailure.IGNORE),
    ),
    "update": UpdatePolicy(deadline_ms=7_200_000),
}
OUTPUT = "check ping: exit code 7: connection refused"
TROUBLES: dict[str, dict[str, Any]] = {
    f"is unhealthy: {OUTPUT}": {
        "health": Health.UNHEALTHY,
        "reason": "unhealthy",
        "message": OUTPUT,
    },
    f"is not healthy yet: {OUTPUT}": {
        "health": Health.UNKNOWN,
        "reason": "check_failing",
        "message": OUTPUT,
    },
    "is not healthy yet: nothing listens on its site's port 80 yet": {
        "health": Health.HEALTHY,
        "closed_port": ClosedPort(80),
    },
}


@pytest.fixture
def notices() -> Iterator[list[Notice]]:
    """Yield the notices that commands give, which they give without delay."""
    given: list[Notice] = []
    show = Display.notice

    def record(display: Display, notice: Notice) -> None:
        show(display, notice)
        given.append(notice)

    patience_s = {unhealthy._Cause.CHECK: 0, unhealthy._Cause.PORT: 0}
    with patch.object(Display, "notice", record), patch.dict(unhealthy._PATIENCE_S, patience_s):
        yield given


async def give_up(cluster: Cluster, line: str, trouble: str, notices: list[Notice]) -> Done:
    """Run a command whose new task has the trouble, and give up as its notice says."""
    async with served(cluster) as api:
        command = asyncio.create_task(cube(api, line))
        await until(lambda: cluster.deployment().is_open)
        version = cluster.deployment().version
        while not (new := [one for one in cluster.live("web").values() if one.version == version]):
            cluster.advance_tasks()
            cluster.plan()
        cluster.report(new[0], "running", **TROUBLES[trouble])
        await until(lambda: bool(notices))
        _, _, verb, name = notices[0].hint.split()
        await api.post(f"/v1/deployments/{name}/{verb}")
        if cluster.deployment().rolls_back:
            cluster.roll()
        return await command


def deployed() -> Cluster:
    cluster = Cluster("n1")
    for name in "ab":
        cluster.submit(web(1, env={"NAME": name}, **CHECKED))
        cluster.roll()
    return cluster


@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize("line", ["restart web", "rollback web", "update web --env NAME=c"])
async def test_command_says_why_how_long_and_how_to_give_up(
    line: str, trouble: str, notices: list[Notice]
) -> None:
    done = await give_up(deployed(), line, trouble, notices)
    wait = r"Cube waits up to \w+; to give up now and go back to v2: cube deployment fail web.v3"
    assert len(re.findall(f"^web.g.0 {trouble}\n  {wait}\n", done.err, re.MULTILINE)) == 1
    assert done.code == 1 and "rolled back to v2" in done.err


async def test_json_output_has_the_notice_with_the_agents_deadline(notices: list[Notice]) -> None:
    trouble = next(iter(TROUBLES))
    done = await give_up(deployed(), "restart web -o json", trouble, notices)
    lines = [json.loads(line) for line in done.out.splitlines()]
    [notice] = [line for line in lines if line["event"] == "notice"]
    assert notice["message"] == f"web.g.0 {trouble}"
    assert notice["hint"] == "cube deployment fail web.v3"
    assert notice["deadline_at"] and lines[-1]["result"] == "failed"


async def test_first_deploy_can_be_given_up_without_going_back(notices: list[Notice]) -> None:
    cluster = Cluster("n1")
    cluster.submit(web(1, **CHECKED))
    done = await give_up(cluster, "deployment watch web", next(iter(TROUBLES)), notices)
    assert "; to give up now: cube deployment fail web.v1\n" in done.err
    assert done.code == 1


@pytest.mark.parametrize(
    ("is_first", "said"),
    [
        (True, "its tasks stay as they are\nnext: cube why web   cube stop web\n"),
        (False, "rolling back to v2\nnext: cube deployment watch web.v4\n"),
    ],
)
async def test_giving_up_says_whether_a_version_returns(is_first: bool, said: str) -> None:
    cluster = Cluster("n1") if is_first else deployed()
    if is_first:
        cluster.submit(web(1))
    else:
        cluster.do(c.RestartJob("web"))
    async with served(cluster) as api:
        done = await cube(api, "deployment fail web")
    assert done.code == 0 and done.err.endswith(said)


def test_each_lasting_cause_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unhealthy, "time", clock := FakeTime())
    reporter = unhealthy.UnhealthyTasks(display := Mock())
    old = task("old", version=1, health="unhealthy", message="check ping: old")
    stages = [
        (5, {"health": "unknown", "reason": "port_closed", "message": "an ordinary start"}),
        (60, {"health": "unknown"}),
        (5, {"health": "unknown", "reason": "check_failing", "message": "check ping: 1\x1b"}),
        (60, {"health": "unhealthy", "reason": "unhealthy", "message": "check ping: 2"}),
    ]
    for seconds, status in stages:
        for _ in range(seconds):
            reporter.report(
                [old, task("a", **status), task("b", **status)], 2, unhealthy.Outlook("")
            )
            clock.sleep(1)
    assert [call.args[0].message for call in display.notice.call_args_list] == [
        "j.g.0 is not healthy yet: its health checks have not passed",
        "j.g.0 is not healthy yet: check ping: 1?",
    ]


def test_notice_without_a_deadline_is_repeated_with_one(notices: list[Notice]) -> None:
    reporter = unhealthy.UnhealthyTasks(Display())
    for wait, has_deadline in ("a", False), ("b", False), ("c", True), ("d", False), ("e", True):
        reporter.report(
            [task("t", health="unhealthy")], 2, unhealthy.Outlook(wait, "", has_deadline)
        )
    assert [notice.wait for notice in notices] == ["a", "c"]


def test_failed_migration_is_not_done_when_its_rollback_shows_the_earlier_run(
    capsys: pytest.CaptureFixture[str],
) -> None:
    display = ServiceLines(COMPOSE_FILE)
    display.update([task("new", state="starting")])
    display.update([task("old", version=1, state="completed")])
    assert capsys.readouterr().err == "  g  starting on n1\n"
