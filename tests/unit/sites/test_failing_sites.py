"""Tests that a site is reported while all of its requests fail, and at no other time."""

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.closed_ports import ClosedPort
from cube.model.job import PortSpec
from cube.model.network.site_traffic import SiteKey, SiteRequest
from cube.sites.core.failing_sites import QUIET_MS, SiteResponses, failing_site_findings
from tests.fakes.scheduler_cluster import Cluster, web

BROKEN = "/=500 " * 6


class Visited(Cluster):
    """A cluster with one site, whose nodes publish their reports after every request."""

    def __init__(self, site: str = "a.org") -> None:
        super().__init__("n1", "n2")
        self.submit(web(1, ingress=(site,), ports={"http": PortSpec(80)}))
        self.roll()
        self.key = SiteKey(self.live("web")[0].job_id, site)
        self.responses = {"n1": SiteResponses(), "n2": SiteResponses()}

    def visit(self, answers: str, node: str = "n1", pause_ms: int = 3_000) -> None:
        """Record requests, each of which is written as PATH=STATUS."""
        for answer in answers.split():
            path, _, status = answer.rpartition("=")
            self.now_ms += pause_ms
            request = SiteRequest(
                self.now_ms, self.key.site, "g", "", "GET", "a.org", path, int(status), 0, 1
            )
            self.responses[node].add(self.state, [(self.key.job_id, request)])
            self.publish()

    def publish(self) -> None:
        for name, responses in self.responses.items():
            reports = responses.reports(self.state, {self.key}, self.now_ms)
            known = self.state.nodes[self.node(name)].facts
            self.do(c.RegisterNode(replace(known, sites=reports)))

    def is_reported(self) -> bool:
        return bool(list(failing_site_findings(self.state)))


@pytest.mark.parametrize(
    ("answers", "is_reported"),
    [
        pytest.param(BROKEN, True, id="front page"),
        pytest.param("/a=502 /b=503 /c=504 " * 2, True, id="several pages"),
        pytest.param("/=308 /?x=1=500 /.env=404 /=401 " * 6, True, id="redirects and scanners"),
        pytest.param("", False, id="no visitors"),
        pytest.param("/=500 " * 4, False, id="few visitors"),
        pytest.param("/a?1=500 /a?2=500 /a?3=500 " * 9, False, id="one broken page"),
        pytest.param("/=500 /=500 /a=200 /=500 /=500 " * 9, False, id="some pages work"),
        pytest.param(BROKEN + "/a=200", False, id="recovered"),
        pytest.param(BROKEN + "/=404", False, id="recovered without a front page"),
    ],
)
def test_site_is_reported_only_while_all_requests_fail(answers: str, is_reported: bool) -> None:
    world = Visited()
    world.visit(answers)
    assert world.is_reported() == is_reported


def test_site_with_a_path_has_its_own_front_page() -> None:
    world = Visited("a.org/api")
    world.visit("/api/=500 " * 6)
    assert world.is_reported()


def test_brief_burst_of_errors_is_not_reported() -> None:
    world = Visited()
    world.visit(BROKEN * 10, pause_ms=100)
    assert not world.is_reported()


def test_report_ends_when_visitors_stay_away() -> None:
    world = Visited()
    world.visit(BROKEN)
    world.now_ms += QUIET_MS
    world.publish()
    assert not world.is_reported()


def test_report_ends_when_a_new_task_serves() -> None:
    world = Visited()
    world.visit(BROKEN)
    world.submit(web(1, ingress=("a.org",), ports={"http": PortSpec(80)}, command=("new",)))
    world.roll()
    assert not world.is_reported()
    world.publish()
    world.visit(BROKEN)
    assert world.is_reported()


def test_report_ends_with_a_later_success_on_another_node() -> None:
    world = Visited()
    world.visit("/=200", "n2")
    world.visit(BROKEN)
    assert world.is_reported()
    world.visit("/=200", "n2")
    assert not world.is_reported()
    world.visit(BROKEN, "n2")
    assert world.is_reported()


def test_site_of_a_slow_starter_is_not_reported() -> None:
    world = Visited()
    world.report(world.live("web")[0], "running", closed_port=ClosedPort(80))
    world.visit("/=502 " * 9)
    assert not world.is_reported()
