"""Tests for projects that keep their own proxy on ports 80 and 443."""

from typing import Any

import pytest
from msgspec.structs import replace

from cube.api import attention
from cube.api.handlers.services import services_of
from cube.api.project_summaries import summarize
from cube.api.slots import SlotsOfJobs
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.manager.forecast import forecast
from cube.model import commands as c
from cube.model.dns import DnsReport, RecordDnsNames, address_record
from cube.model.entry_nodes import entry_nodes
from cube.model.errors import BadConfig
from cube.model.findings import Finding, JobDown, SiteDown, SiteFailing, describe
from cube.model.ids import JobId
from cube.model.levels import LEVEL, OLDEST_LEVEL, usable
from cube.model.lifecycle import NodeStatus
from cube.model.network.ingress import INGRESS_JOB, ingress_job
from cube.model.network.lookups import Destination, Lookup, RecordLookups
from cube.model.outcome import JobAccepted, Rejected
from cube.model.proxy_trust import ACTOR
from cube.model.security.app_names import names_in
from cube.sites.core.certified_names import certified_names
from cube.sites.core.proxy_job import next_step
from cube.sites.core.records import record_names
from tests.fakes.dns_cluster import ALL, SHOP, TTL_S, ZONE, set_dns
from tests.fakes.mesh_cluster import ON, mesh_facts
from tests.support.builders import job_spec
from tests.support.compose_cluster import LINE, VOTERS, ComposeCluster, Tree, service

NAMED: Tree = {"x-cube": {"ingress": SHOP}}
PORTS = ["80:80", "443:443"]
WEB = service("web", expose=["8000"], **NAMED)


def proxy(ports: list[Any] = PORTS, **more: Any) -> Tree:
    return {"proxy": service("nginx", "uploads:/srv", ports=ports, **more)}


class Team(ComposeCluster):
    """Hosts n1 to n3, whose public addresses are those in ALL."""

    def __init__(self) -> None:
        super().__init__("")
        self.do(c.ChangeSettings(network=ON))
        for number, address in enumerate(ALL, 1):
            self.do(c.RegisterNode(mesh_facts(f"n{number}", advertise=address)))

    def protect(self, services: Tree) -> None:
        self.deploy(services, **LINE)
        self.fill_standbys()
        [self.home] = self.hosts("proxy")
        self.address = ALL[int(self.home[1]) - 1]

    def keep_records(self, addresses: list[str]) -> None:
        set_dns(self, provider="rfc2136", zone=ZONE, ttl_s=TTL_S)
        records = tuple(map(address_record, addresses))
        report = DnsReport(SHOP, records, TTL_S, claimed=records)
        self.do(RecordDnsNames(self.term, self.state.settings.ingress.dns, (report,)))

    def point_at_home(self) -> None:
        destination = Destination(self.address, self.node(self.home))
        self.do(RecordLookups((Lookup(SHOP, (destination,)),)))

    def findings(self, kind: type[Finding]) -> list[Finding]:
        found = attention.findings(self.state, self.now_ms, {}, SlotsOfJobs(), lambda *_: [])
        return [one for one in found if isinstance(one, kind)]

    def word(self) -> str:
        """Return the project's state in `cube status`."""
        jobs = [(self.shop, SlotsOfJobs().summary(self.state, self.shop))]
        [summary] = summarize(self.state, jobs, (), self.now_ms)
        return summary.state

    def spare(self) -> str:
        return min({"n1", "n2", "n3"} - {self.home})


@pytest.mark.parametrize(
    "ports",
    [PORTS, ["80:8080"], ["443:8443", "443:8443/udp"], ["440-445:440-445"], [*PORTS, "81:81"]],
)
def test_name_of_an_own_proxy_gets_records_on_all_hosts_but_no_proxy_or_certificate(
    ports: list[str],
) -> None:
    team = Team()
    team.deploy(proxy(ports, **NAMED))
    assert record_names(team.state) == {SHOP}
    assert len(entry_nodes(team.state)) == 3
    assert not certified_names(team.state)
    assert next_step(team.state, 0, team.shop.id) is None
    assert parse_tree(render(team.shop.spec)) == team.shop.spec
    assert f"site={SHOP}" in names_in(team.shop.spec)


@pytest.mark.parametrize(
    "more",
    [{"ports": [{"target": 80, "published": 80, "mode": "host"}]}, {"network_mode": "host"}],
)
def test_name_of_a_proxy_on_one_hosts_port_leads_only_there(more: Tree) -> None:
    team = Team()
    team.deploy(proxy(**more, **NAMED))
    assert [node.name for node in entry_nodes(team.state)] == team.hosts("proxy")


def test_dead_and_drained_hosts_stop_being_entries_while_the_proxy_is_still_down() -> None:
    team = Team()
    team.protect(proxy(**NAMED))
    team.down(team.home)
    assert len(entry_nodes(team.state)) == 2
    team.do(c.SetDrain(team.node(team.spare()), 0))
    assert len(entry_nodes(team.state)) == 1


@pytest.mark.parametrize(
    ("x_cube", "text"),
    [
        ({"ingress": f"{SHOP}/api"}, "cannot have a path"),
        ({"ingress": SHOP, "middlewares": [{"allow": ["10.0.0.0/8"]}]}, "has no effect"),
        ({"ingress": SHOP, "ingress_sticky_cookie": "id"}, "has no effect"),
    ],
)
def test_own_proxy_cannot_ask_for_what_only_cubes_proxy_does(x_cube: Tree, text: str) -> None:
    with pytest.raises(BadConfig, match=text):
        Team().command(proxy(PORTS, **{"x-cube": x_cube}))


def test_own_proxy_waits_for_the_feature_level() -> None:
    team = Team()
    old = replace(team.state, level=OLDEST_LEVEL)
    assert isinstance(usable(old, team.command(proxy(**NAMED))), str)


@pytest.mark.parametrize("has_other_site", [False, True])
def test_own_proxy_replaces_cubes_unless_another_site_needs_that(has_other_site: bool) -> None:
    team = Team()
    team.deploy({"web": WEB})
    team.do(c.SubmitJob(ingress_job("caddy:2"), team.shop.id + "p"), actor=ACTOR)  # type: ignore[arg-type]
    if has_other_site:
        site = {"driver": "docker", "image": "blog", "ports": {"http": {"target": 80}}}
        team.submit(job_spec("blog", web={**site, "ingress": f"blog.{ZONE}"}))
    outcome = team.do(team.command(proxy(**NAMED)))
    assert isinstance(outcome, Rejected if has_other_site else JobAccepted)
    assert (team.state.job_named(INGRESS_JOB) is not None) is has_other_site
    assert ("the sites of job blog" in str(outcome)) is has_other_site


@pytest.mark.parametrize("port", [{"target": 443, "host": 443}, {"target": 8000}])
def test_second_project_is_told_to_use_the_first_ones_proxy(port: Tree) -> None:
    team = Team()
    team.deploy(proxy(["80:80"], **NAMED))
    web: Tree = {
        "driver": "docker",
        "image": "blog",
        "ports": {"http": port},
        "ingress": f"blog.{ZONE}",
    }
    outcome = team.do(c.SubmitJob(job_spec("blog", web=web), JobId("blog")))
    assert "let that job's proxy route this name" in str(outcome)


@pytest.mark.parametrize(
    "ports",
    [PORTS, ["443:443"], ["127.0.0.1:80:80"], [{"target": 80, "published": 80, "mode": "host"}]],
)
def test_site_beside_an_own_proxy_is_refused_with_both_ways_out(ports: list[Any]) -> None:
    team = Team()
    outcome = team.do(team.command(proxy(ports) | {"web": WEB}))
    assert isinstance(outcome, Rejected)
    assert "because proxy has port" in outcome.message
    is_local = ports == ["127.0.0.1:80:80"]
    assert ("on all addresses" if is_local else "the only service with ingress") in outcome.message
    team.deploy(proxy(["8080:80", "443:443/udp"]) | {"web": WEB})


def test_unserved_site_of_an_earlier_release_is_an_outage() -> None:
    team = Team()
    team.state = replace(team.state, level=OLDEST_LEVEL)
    team.deploy(proxy() | {"web": WEB})
    team.state = replace(team.state, level=LEVEL)
    [finding] = team.findings(SiteFailing)
    assert "port 80" in finding.detail
    assert team.word() == "down"


def test_name_is_listed_once_among_the_addresses_of_an_own_proxy() -> None:
    team = Team()
    team.deploy(proxy(**NAMED))
    services = services_of(team.state, team.now_ms, "shop")
    assert [(one.published, site.name) for one in services for site in one.sites] == [(443, SHOP)]


def test_foreign_record_of_a_dead_host_counts_although_no_resolver_shows_it() -> None:
    team = Team()
    team.protect(proxy(**NAMED))
    set_dns(team, provider="rfc2136", zone=ZONE)
    report = DnsReport(SHOP, (address_record(team.address),))
    team.do(RecordDnsNames(team.term, team.state.settings.ingress.dns, (report,)))
    team.down(team.home)
    assert f"remove {team.address} from" in team.findings(SiteDown)[0].detail


def test_verdict_asks_for_the_name_until_it_has_one_even_behind_a_load_balancer() -> None:
    team = Team()
    team.protect(proxy())
    found = forecast(team.state, team.now_ms, VOTERS)
    [project] = found.projects
    for text in project.verdict, project.brief:
        assert text.endswith("dead host, so add x-cube: {ingress: NAME} to proxy")
    assert all(job.sites for host in found.hosts for job in host.jobs)
    team.protect(proxy(**NAMED))
    found = forecast(team.state, team.now_ms, VOTERS)
    assert "DNS" not in found.projects[0].verdict
    sites = [site for host in found.hosts for job in host.jobs for site in job.sites]
    assert all(site.is_unknown for site in sites), "its name has not been resolved yet"


@pytest.mark.parametrize("is_named", [False, True])
def test_outage_names_the_records_to_change_and_promises_nothing(is_named: bool) -> None:
    team = Team()
    team.protect(proxy(**NAMED) if is_named else proxy())
    if is_named:
        team.point_at_home()
    team.down(team.home)
    [site], [down] = team.findings(SiteDown), team.findings(JobDown)
    named = f"remove {team.address} from the A records of {SHOP}, and add 192.0.2."
    assert (named if is_named else f"{team.home} ({team.address}), change it to") in site.detail
    assert site.needs_action and site.cause == down.cause
    assert down.detail.endswith(f"but not for visitors whom DNS sends to {team.home}")


@pytest.mark.parametrize("status", [NodeStatus.SUSPECT, NodeStatus.DOWN])
def test_project_is_not_up_while_its_name_lists_a_silent_host(status: NodeStatus) -> None:
    team = Team()
    team.protect(proxy(**NAMED))
    team.keep_records(ALL)
    assert team.word() == "up"
    team.down(team.spare(), status)
    assert team.word() == "degraded"


def test_outage_lasts_until_resolvers_have_forgotten_the_dead_host() -> None:
    team = Team()
    team.protect(proxy(**NAMED))
    team.keep_records(ALL)
    dead = team.spare()
    team.down(dead)
    team.keep_records([one for one in ALL if one[-1] != dead[-1]])
    team.now_ms += TTL_S * 1000
    assert "may" not in describe(team.findings(SiteDown)[0]).summary
    assert [one.is_hidden for one in team.findings(JobDown)] == [True]
    assert team.word() == "degraded"
    team.now_ms += 10_000
    assert (team.findings(SiteDown), team.findings(JobDown), team.word()) == ([], [], "up")


def test_expected_recovery_includes_the_ttl() -> None:
    team = Team()
    team.protect(proxy(**NAMED))
    team.keep_records(ALL)
    set_dns(team, ttl_s=300)
    for host in forecast(team.state, team.now_ms, VOTERS).hosts:
        [group] = host.jobs[0].groups
        assert f"DNS sends some visitors to {host.node} for about 5m" in group.reason
        assert (group.back_after_ms > 300_000) is (host.node == team.home)
    team.down(team.home)
    assert "back in about 5m" in team.findings(JobDown)[0].detail


@pytest.mark.parametrize("is_labelled_later", [False, True])
@pytest.mark.parametrize("position", [0, 1])
def test_standby_prefers_another_zone(position: int, is_labelled_later: bool) -> None:
    team = Team()
    team.deploy(proxy(), **LINE)
    [home] = team.hosts("proxy")
    if is_labelled_later:
        team.fill_standbys()
    far = sorted({"n1", "n2", "n3"} - {home})[position]
    for name in "n1", "n2", "n3":
        team.do(c.SetLabels(team.node(name), {"zone": "far" if name == far else "near"}))
    team.fill_standbys()
    assert {one.target for one in team.state.storage.standbys} == {team.node(far)}


@pytest.mark.parametrize(("provider", "wait"), [("rfc2136", "45s"), ("hetzner", "1m5s")])
def test_expected_recovery_includes_the_providers_own_delay(provider: str, wait: str) -> None:
    team = Team()
    team.protect(proxy(**NAMED))
    team.keep_records(ALL)
    set_dns(team, provider=provider)
    [group] = forecast(team.state, team.now_ms, VOTERS).hosts[0].jobs[0].groups
    assert group.reason.endswith(f"for about {wait}")
