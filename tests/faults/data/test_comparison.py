"""The verdict on observations whose outcome is known."""

from dataclasses import replace
from typing import Any

import pytest

from tests.faults.data.availability import EVENTS, generate_events
from tests.faults.data.comparison import Observed, Outages, judge, summary

CALM = Observed("slow_start", "shop", {"web": Outages(), "db": Outages()})
WEB_DOWN = {"outages": {"web": Outages([8], [8]), "db": Outages()}}
ONLY_COMPOSE_DOWN = {"outages": {"web": Outages([8], [])}}
ABOUT_WEB = ["shop.web.0 keeps failing\n  cannot connect to db"]
ABOUT_DB = ["shop.db.0 keeps failing\n  web has too many connections"]
ABOUT_JOB = ["2 tasks of shop keep failing"]
ABOUT_NODE = ["n1 is down\n  shop is down"]


def kinds(seen: Observed) -> list[str]:
    return [text.partition(":")[0] for text in judge(seen)]


@pytest.mark.parametrize(
    ("compose_s", "cube_s", "is_worse"),
    [
        ([], [], False),
        ([10], [15], False),
        ([10], [15.1], True),
        ([], [5.1], True),
        ([60], [], False),
        ([1, 20], [24, 2], False),
        ([20], [20, 6], True),
        ([1, 20], [7, 20], True),
        ([10, 10], [20], True),
    ],
)
def test_each_outage_may_be_at_most_five_seconds_longer(
    compose_s: list[float], cube_s: list[float], is_worse: bool
) -> None:
    seen = replace(CALM, outages={"db": Outages([99], []), "web": Outages(compose_s, cube_s)})
    assert kinds(seen) == (["longer outage"] if is_worse else [])


@pytest.mark.parametrize(
    ("field", "kind"),
    [("notifications", "false notification"), ("problems", "false problem in cube status")],
)
@pytest.mark.parametrize(
    ("alarms", "changes", "is_false"),
    [
        (ABOUT_WEB, {}, True),
        (ABOUT_NODE, {}, True),
        (ABOUT_WEB, ONLY_COMPOSE_DOWN, True),
        (ABOUT_WEB, WEB_DOWN, False),
        (ABOUT_JOB, WEB_DOWN, False),
        (ABOUT_NODE, WEB_DOWN, False),
        (ABOUT_DB, WEB_DOWN, True),
        (ABOUT_WEB, {"crashed": ["web"]}, False),
        (ABOUT_JOB, {"crashed": ["web"]}, False),
        (ABOUT_DB, {"crashed": ["web"]}, True),
        (ABOUT_NODE, {"crashed": ["web"]}, True),
    ],
)
def test_alarm_needs_an_outage_or_a_crash_of_its_subject(
    field: str, kind: str, alarms: list[str], changes: dict[str, Any], is_false: bool
) -> None:
    fields: dict[str, Any] = {**changes, field: alarms}
    assert kinds(replace(CALM, **fields)) == ([kind] if is_false else [])


@pytest.mark.parametrize("event", ["clean_exit", "host_pause"])
def test_clean_exit_or_short_pause_may_be_shown_but_not_announced(event: str) -> None:
    seen = Observed(event, "shop", WEB_DOWN["outages"], (), ABOUT_WEB, ABOUT_WEB)
    assert kinds(seen) == ["false notification"]


def test_lost_file_and_refused_command_fail_the_event() -> None:
    seen = replace(CALM, lost_files=["web/relative/key"], undone=["cube run: exit code 2"])
    assert kinds(seen) == ["lost file", "manual command needed"]


def test_summary_counts_only_the_services_that_were_down() -> None:
    first = replace(CALM, outages={"web": Outages([1, 2], [9]), "db": Outages()})
    second = replace(CALM, outages={"web": Outages([4], [3]), "db": Outages([12], [11])})
    _, quiet, row = summary([first, second, replace(CALM, event="agent_pause")])
    assert " ".join(quiet.split()) == "agent_pause 1 0 2 0.0 0.0 0.0 0.0 0.0 0"
    assert " ".join(row.split()) == "slow_start 2 3 4 4.0 12.0 9.0 11.0 7.0 1"


@pytest.mark.parametrize("seed", range(3))
def test_consecutive_projects_cover_every_event(seed: int) -> None:
    dealt = [event for project in range(1, 5) for event in generate_events(seed, project, 3)]
    assert set(dealt) == set(EVENTS)
