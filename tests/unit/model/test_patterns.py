"""Tests that user-supplied regular expressions cannot hang or crash a node."""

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

# Python's re module would take years to match this pattern against a node id.
CATASTROPHIC = "^([0-9a-f-]+)+!$"
UNSUPPORTED = ["(?=a)", "(?<=a)b", r"(a)\1", "(?P<x>a)(?P=x)"]


def tree(*values: str) -> dict[str, object]:
    constraints = [
        {"attribute": "node.id", "operator": "matches", "value": value} for value in values
    ]
    common = {"driver": "process", "command": ["true"], "placement": {"constraints": constraints}}
    return {"name": "x", "type": "service", "groups": {"a": common}}


def test_regex_prone_to_catastrophic_backtracking_does_not_hang() -> None:
    assert not patterns.found_in(CATASTROPHIC, "7f3a0c12-0000-4000-8000-00000000000f" * 7)
    assert patterns.found_in("^web-[0-9]+$", "web-12")
    assert not patterns.found_in("^web-[0-9]+$", "web-x")


@pytest.mark.parametrize("pattern", [*UNSUPPORTED, "(", "(a{100}){10}b{900}", "\ud800", "x" * 257])
def test_job_with_an_unsupported_regex_in_a_constraint_is_rejected(
    pattern: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert not patterns.found_in(pattern, "ab")
    assert patterns.pattern_error(pattern)
    with pytest.raises(BadConfig) as caught:
        parse_tree(tree(pattern))
    [error] = caught.value.errors
    assert error.path == "groups.a.placement.constraints[0].value"
    assert ("lookahead, lookbehind and backreferences" in str(error)) == (pattern in UNSUPPORTED)
    assert capfd.readouterr() == ("", ""), "the library has a mouth of its own"


def test_combined_size_of_all_regexes_in_a_job_is_limited() -> None:
    large = "((a?){9}){8}"
    parse_tree(tree(*[large] * 9))  # identical patterns count only once
    with pytest.raises(BadConfig, match="combined size is too large"):
        parse_tree(tree(*[f"{large}{number}" for number in range(9)]))


def test_job_with_an_unsupported_or_catastrophic_regex_is_not_placed() -> None:
    cluster = Cluster()
    cluster.do(c.RegisterNode(facts("n1", id=NodeId("7f3a0c12-0000-4000-8000-00000000000f"))))
    for name, pattern in (("unsupported", r"(a)\1"), ("endless", CATASTROPHIC)):
        constraint = Constraint("node.id", Operator.MATCHES, pattern)
        spec = job(name, {"g": group(placement=Placement(constraints=(constraint,)))})
        cluster.do(c.SubmitJob(spec, JobId(name)))
    cluster.settle()
    assert not cluster.state.tasks
    messages = {
        name: explain(cluster.state, cluster.now_ms, name)[0].nodes[0].reasons[0].message
        for name in ("unsupported", "endless")
    }
    assert all(message.endswith("is not met") for message in messages.values())
