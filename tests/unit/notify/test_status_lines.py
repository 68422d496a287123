"""Tests that `cube status`, `cube why`, the API and the metrics report the same problems."""

import json
import re
from typing import Any

import pytest

from cube.model import commands as c
from cube.model.cluster_warnings import WarningText
from cube.model.finding_records import FindingCode
from cube.model.job import (
    Overlap,
    PortSpec,
    RestartCondition,
    RestartPolicy,
)
from cube.model.lifecycle import TaskState
from cube.model.network.site_reports import SiteReport
from tests.fakes.scheduler_cluster import Cluster
from tests.fakes.served import Served, served
from tests.support.api.metrics import sample_key, scrape
from tests.support.builders import facts, group, job
from tests.support.command_line import cube
from tests.support.notify.status_lines import (
    CASES,
    CODE,
    Explaining,
    cron,
    healthy,
    own_certificate,
    with_token,
)


async def lines(api: Served, words: str, mark: str = "! ") -> list[str]:
    done = await cube(api, words)
    assert done.code == 0, done.err
    return [line.removeprefix(mark) for line in done.out.splitlines() if line.startswith(mark)]


@pytest.mark.parametrize("code", FindingCode)
async def test_every_kind_of_problem_is_in_every_report(code: FindingCode) -> None:
    make, job_name, text = CASES[code]
    mark = "note: " if code is CODE.SITE_ON_ONE_NODE else "! "
    world = make()
    node = min(world.state.node_names)
    async with served(world, node, cluster_type=Explaining) as api:
        api.cluster.leader = None if code is CODE.NO_QUORUM else node
        if code is CODE.WARNING:
            api.cluster.warning_messages = (WarningText("it broke", "mend it"),)
        for words in {"why", f"why {job_name}"}:
            # `cube why JOB` may give the cause further down, with the tasks.
            start = text.partition(": ")[0] if words == f"why {job_name}" else text
            assert any(line.startswith(start) for line in await lines(api, words, mark)), words
        listed: Any = await api.get("/v1/attention")
        assert len(await lines(api, "status", mark)) == len(listed["problems"])
        [item] = [item for item in listed["items"] if item["code"] == code]
        for words in ("status", f"status {job_name}"):
            status = (await cube(api, words)).out
            assert text in status or f"\n    {item['detail']}\n" in status
            shown = json.loads((await cube(api, f"{words} -o json")).out)
            assert item in shown["attention"]["items"]
        metric = sample_key("cube_problems", code=code.value, subject=item["subject"])
        assert (metric in await scrape(api)) == (
            code not in (CODE.NO_QUORUM, CODE.SITE_ON_ONE_NODE)
        )


async def test_healthy_cluster_that_is_starting_a_job_has_no_problems() -> None:
    world = healthy()
    world.submit(job("blog"))
    world.plan()
    async with served(world, cluster_type=Explaining) as api:
        assert await lines(api, "status") == []
        assert (await cube(api, "why")).out == "nothing needs attention\n"


async def test_job_that_is_starting_is_a_problem_once_its_visitors_get_errors() -> None:
    world = healthy()
    world.submit(job("blog", {"g": group(ingress=("a.org",), ports={"http": PortSpec(80)})}))
    world.plan()
    report = SiteReport(world.live("blog")[0].job_id, "a.org", "g", 503)
    world.do(c.RegisterNode(facts("n1", sites=(report,))))
    async with served(world, cluster_type=Explaining) as api:
        [line] = await lines(api, "status")
        assert line.startswith("blog.g.0 is not serving")


@pytest.mark.parametrize("overlap", Overlap)
async def test_cron_job_whose_runs_never_end_is_reported(overlap: Overlap) -> None:
    for minutes, count in ((2, 0), (4, 1)):
        async with served(cron(minutes, overlap)) as api:
            assert len(await lines(api, "status")) == count


async def test_job_with_a_service_that_has_exited_is_not_called_running() -> None:
    world = Cluster("n1")
    db = group(ports={"sql": PortSpec()}, restart=RestartPolicy(RestartCondition.NEVER))
    world.submit(job("shop", {"web": group(), "db": db}))
    world.roll()
    world.report(world.live("shop", "db")[0], "completed", exit_code=0, released=True)
    async with served(world) as api:
        out = (await cube(api, "status")).out
    assert "degraded" in out
    assert "! shop.db.0 is not serving: it exited with code 0" in out


@pytest.mark.parametrize("node", ["n2", "n1"], ids=["own task", "task on a dead node"])
async def test_node_without_a_quorum_corrects_what_it_knows(node: str) -> None:
    world = healthy()
    other, task = {"n1": "n2", "n2": "n1"}[node], world.live("web")[0]
    async with served(world, node) as api:
        api.cluster.leader, api.cluster.silent = None, {world.node(other)}
        if node == "n2":
            api.cluster.reports = (
                c.TaskReport(task.id, 1, TaskState.FAILED, reason="partitioned"),
            )
        before = world.state
        status = (await cube(api, "status")).out
        assert "1 of 2 hosts up" in status and "may be out of date" in status
        assert ("! web.g.0 is not serving" if node == "n2" else "web is down") in status
        assert "unknown  0 of 1" in status
        assert ("failed" if node == "n2" else "lost") in (await cube(api, "ps")).out
        assert "down" in (await cube(api, "node ls")).out
        assert "is running" not in (await cube(api, "why web")).out
        assert world.state is before
        api.cluster.leader = "n1"
        assert "1 of 1" in (await cube(api, "status")).out


@pytest.mark.parametrize(
    ("lifetime_hours", "age_hours", "start"),
    [
        (90 * 24, 82 * 24, "nothing needs attention"),
        (90 * 24, 91 * 24, "! token 0000abcd (CI) has expired"),
        (90 * 24, 98 * 24, "nothing needs attention"),
        (7 * 24, 1, "nothing needs attention"),
        (12, 11, "note: token 0000abcd (CI) is about to expire"),
        (12, 13, "nothing needs attention"),
    ],
)
async def test_only_long_lived_token_near_its_expiry_is_a_problem(
    lifetime_hours: int, age_hours: int, start: str
) -> None:
    async with served(with_token(lifetime_hours, age_hours)) as api:
        assert (await cube(api, "why")).out.startswith(start)


@pytest.mark.parametrize("age_days", [84, 91])
async def test_suggested_commands_replace_an_expiring_token(age_days: int) -> None:
    async with served(with_token(age_hours=age_days * 24)) as api:
        create, remove = re.findall("cube (token .*)", (await cube(api, "why")).out)
        assert create == "token create --role deployer --lifetime 90d"
        assert (await cube(api, create)).code == 0
        assert (await cube(api, f"{remove} --yes")).code == 0
        assert (await cube(api, "why")).out == "nothing needs attention\n"


@pytest.mark.parametrize(("left_days", "word"), [(15, "up"), (13, "up"), (-1, "down")])
async def test_own_certificate_is_a_problem_from_two_weeks_before_its_expiry(
    left_days: int, word: str
) -> None:
    async with served(own_certificate(left_days * 24)) as api:
        status = (await cube(api, "status")).out
    assert ("your certificate" in status) is (left_days < 14)
    assert re.search(rf"(?m)^web +{word} ", status), status
