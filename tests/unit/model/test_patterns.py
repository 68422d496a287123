"""Patterns of users: a node that meets one goes on, whatever it is."""

from __future__ import annotations

import pytest

from cube.jobfile.read import parse_tree
from cube.model import commands as c
from cube.model.errors import BadConfig
from cube.model.ids import JobId, NodeId
from cube.model.job import Constraint, Operator, Placement
from cube.model.parsing import patterns
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import facts, group, job

ENDLESS = "^([0-9a-f-]+)+!$"  # with Python's re, on an id: years
FOREIGN = ["(?=a)", "(?<=a)b", r"(a)\1", "(?P<x>a)(?P=x)"]


def tree(*values: str) -> dict[str, object]:
    wishes = [{"attribute": "node.id", "operator": "matches", "value": value} for value in values]
    common = {"driver": "process", "command": ["true"], "placement": {"constraints": wishes}}
    return {"name": "x", "type": "service", "groups": {"a": common}}


def test_a_pattern_that_would_never_end_ends() -> None:
    assert not patterns.found_in(ENDLESS, "7f3a0c12-0000-4000-8000-00000000000f" * 7)
    assert patterns.found_in("^web-[0-9]+$", "web-12")
    assert not patterns.found_in("^web-[0-9]+$", "web-x")


@pytest.mark.parametrize("pattern", [*FOREIGN, "(", "(a{100}){10}b{900}", "\ud800", "x" * 257])
def test_what_is_not_supported_is_found_nowhere_and_refused_in_a_job(
    pattern: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert not patterns.found_in(pattern, "ab")
    assert patterns.refusal(pattern)
    with pytest.raises(BadConfig) as caught:
        parse_tree(tree(pattern))
    [error] = caught.value.errors
    assert error.path == "groups.a.placement.constraints[0].value"
    assert ("lookahead, lookbehind and backreferences" in str(error)) == (pattern in FOREIGN)
    assert capfd.readouterr() == ("", ""), "the library has a mouth of its own"


def test_the_patterns_of_a_job_are_bounded_together() -> None:
    large = "((a?){9}){8}"
    parse_tree(tree(*[large] * 9))  # one is tried once, however often it is there
    with pytest.raises(BadConfig, match="too large together"):
        parse_tree(tree(*[f"{large}{number}" for number in range(9)]))


def test_an_older_job_with_a_pattern_that_is_refused_today_waits_and_says_why() -> None:
    cluster = Cluster()
    cluster.do(c.RegisterNode(facts("n1", id=NodeId("7f3a0c12-0000-4000-8000-00000000000f"))))
    for name, pattern in (("old", r"(a)\1"), ("endless", ENDLESS)):
        wish = Constraint("node.id", Operator.MATCHES, pattern)
        spec = job(name, {"g": group(placement=Placement(constraints=(wish,)))})
        cluster.do(c.SubmitJob(spec, JobId(name)))
    cluster.settle()
    assert not cluster.state.tasks
    told = {
        name: explain(cluster.state, cluster.now_ms, name)[0].nodes[0].reasons[0].message
        for name in ("old", "endless")
    }
    assert "is never met: its value is not a regular expression that Cube supports" in told["old"]
    assert told["endless"].endswith("is not met")
