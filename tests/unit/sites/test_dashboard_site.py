"""Tests for the dashboard as a site: its proxy job, its name, and the API behind it."""

import json

import pytest
from aiohttp.test_utils import make_mocked_request
from msgspec.structs import replace

from cube.api.attention import _of_certificates
from cube.api.call import Kind
from cube.api.handlers.services import services_of
from cube.api.routes import ROUTES
from cube.api.security.auth import Role
from cube.api.security.dashboard_site import client_address
from cube.cli.commands import ui
from cube.model import commands as c
from cube.model.ids import JobId, NodeId
from cube.model.network.certificates import CertificateStage, SiteCertificate
from cube.model.network.ingress import DASHBOARD_HEADER, INGRESS_JOB, IngressSettings, ingress_job
from cube.model.outcome import Rejected
from cube.model.proxy_trust import ACTOR
from cube.model.security.trust import TokenRole
from cube.sites.core.certificate_status import explain_certificates
from cube.sites.core.certified_names import certified_names
from cube.sites.core.proxy_config import SitePlanner
from cube.sites.core.proxy_job import IDLE_MS, explain_sites, next_step
from tests.fakes.mesh_cluster import MeshCluster, address
from tests.fakes.served import served
from tests.support.api.auth import IDS, bearer
from tests.support.builders import World, facts
from tests.support.command_line import cube
from tests.support.scheduler.proxy_ownership import with_sites
from tests.unit.api.passing import create_token, forwarding_access

SITE = "cube.a.org"
ON = c.ChangeSettings(ingress=IngressSettings(dashboard_site=SITE))
OFF = c.ChangeSettings(ingress=IngressSettings())
THROUGH_SITE = {"Host": SITE, DASHBOARD_HEADER: "1"}


def test_proxy_job_runs_for_the_dashboard_alone_until_it_is_turned_off() -> None:
    cluster = MeshCluster("a")
    cluster.do(ON)
    step = next_step(cluster.state, IDLE_MS, JobId("proxy"))
    assert isinstance(step, c.SubmitJob)
    cluster.do(step, actor=ACTOR)
    assert next_step(cluster.state, IDLE_MS, JobId("other")) is None
    cluster.do(OFF)
    assert next_step(cluster.state, IDLE_MS, JobId("other")) == c.DeleteJob(INGRESS_JOB)


@pytest.mark.parametrize("site", [SITE, f"{SITE}/v1"])
@pytest.mark.parametrize("is_job_first", [False, True])
def test_dashboard_and_a_job_cannot_share_a_name(site: str, is_job_first: bool) -> None:
    cluster, job = MeshCluster("a"), with_sites("shop", site)
    first, second = (job, ON) if is_job_first else (ON, job)
    cluster.do(first)
    outcome = cluster.do(second)
    assert isinstance(outcome, Rejected)
    assert "dashboard_site" in outcome.message


def test_dashboard_comes_before_a_wildcard_and_leads_to_the_nodes_own_agent() -> None:
    cluster = MeshCluster("a", "b")
    cluster.do(with_sites("shop", "*.a.org"))
    cluster.do(ON)
    first = SitePlanner(NodeId("id-b")).plan(cluster.state)[0]
    own = cluster.state.nodes[NodeId("id-b")].facts.http_address
    assert (first.host, first.upstreams) == (SITE, (own,))


def test_dashboard_is_certified_and_reported_as_a_site_of_the_proxy_job() -> None:
    cluster = MeshCluster("a")
    cluster.do(ON)
    cluster.do(c.SubmitJob(ingress_job("caddy"), JobId("proxy")))
    waiting = SiteCertificate(name=SITE, stage=CertificateStage.WAITING, message="elsewhere")
    cluster.do(c.AdvanceCertificate(cluster.term, waiting))
    state = cluster.state
    assert certified_names(state) == (SITE,)
    assert [site.name for one in services_of(state, 0) for site in one.sites] == [SITE]
    assert [one.subject for one in _of_certificates(state, 0)] == [SITE]
    assert SITE in explain_certificates(state, 0, state.jobs[JobId("proxy")])[0].summary
    assert SITE in explain_sites(state, INGRESS_JOB)[0].summary


def test_firewall_admits_only_the_nodes_own_proxy_and_only_for_the_dashboard() -> None:
    cluster = MeshCluster("a", "b")
    cluster.submit(ingress_job("caddy"))
    own, _ = cluster.run(INGRESS_JOB, "proxy", "a", "b")
    assert cluster.plan("a").dashboard_proxies == ()
    cluster.do(ON)
    assert cluster.plan("a").dashboard_proxies == ((address(own, 1), 7700),)


@pytest.mark.parametrize(
    ("is_proxy", "reported", "expected"),
    [
        (True, "192.0.2.7", "192.0.2.7"),
        (True, "192.0.2.1, 192.0.2.7", "192.0.2.7"),
        (True, "192.0.2.1, 192.0.2.7, 198.51.100.1", "192.0.2.7"),
        (True, "192.0.2.7:4711, 198.51.100.1", "192.0.2.7"),
        (True, "nonsense, 198.51.100.1", "198.51.100.1"),
        (False, "192.0.2.7", "203.0.113.9"),
    ],
)
def test_only_the_proxy_and_trusted_balancers_can_report_a_visitors_address(
    is_proxy: bool, reported: str, expected: str
) -> None:
    cluster = MeshCluster("a")
    cluster.do(c.ChangeSettings(ingress=IngressSettings(trusted_proxies=("198.51.100.0/24",))))
    cluster.submit(ingress_job("caddy"))
    [proxy] = cluster.run(INGRESS_JOB, "proxy", "a")
    request = make_mocked_request("GET", "/", THROUGH_SITE | {"X-Forwarded-For": reported})
    request = request.clone(remote=address(proxy, 1) if is_proxy else "203.0.113.9")
    assert client_address(request, cluster.state, NodeId("id-a")) == expected


async def test_cluster_without_tokens_refuses_to_publish_its_dashboard() -> None:
    async with served() as api:
        body = {"dashboard_site": SITE}
        problem = await api.problem("PUT", "/v1/cluster/settings", 409, json=body)
        assert "does not require tokens" in str(problem["detail"])


async def test_site_has_no_route_that_is_meant_for_nodes_or_engines() -> None:
    closed = [r for r in ROUTES if r.kind is Kind.PEER or r.role is Role.NODE or "/v2/" in r.path]
    async with served(access=forwarding_access()) as api:
        await api.get("/v1/livez", 421, **THROUGH_SITE)
        api.world.do(ON)
        for route in closed:
            path = route.path.replace("{", "").replace("}", "")
            async with api.client.request(route.method, path, headers=THROUGH_SITE) as answer:
                assert answer.status == 404, route.path
        await api.get("/v1/jobs", 401, **THROUGH_SITE)
        await api.get("/v1/livez", 403, Origin="https://shop.a.org", **THROUGH_SITE)
        await api.get("/v1/livez", 200, Origin=f"https://{SITE}", **THROUGH_SITE)


async def test_code_from_one_node_signs_in_through_another_node_once() -> None:
    world = World()
    async with (
        served(world, "n1", access=forwarding_access()) as first,
        served(world, "n2", access=forwarding_access()) as second,
    ):
        world.do(c.RegisterNode(replace(facts("n1"), http_address=first.address)))
        world.do(create_token(TokenRole.VIEWER))
        world.do(ON)
        async with first.client.post("/v1/sign-in/codes", headers=bearer(IDS["viewer"])) as answer:
            body = {"code": (await answer.json())["code"]}
        for status in (200, 409):
            async with second.client.post("/v1/sign-in", json=body, headers=THROUGH_SITE) as answer:
                assert answer.status == status
        async with second.client.get("/ui/", headers=THROUGH_SITE) as answer:
            assert first.address not in answer.headers["Content-Security-Policy"]


@pytest.mark.parametrize("behind", ["own node", "stranger", "nobody"])
async def test_ui_command_uses_the_site_only_if_it_leads_to_this_cluster(
    behind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served(access=forwarding_access()) as api:
        api.world.do(c.RegisterNode(facts("n1")))
        api.world.do(create_token(TokenRole.VIEWER))
        api.world.do(ON)
        node = {"own node": facts("n1").id, "stranger": "other", "nobody": ""}[behind]
        monkeypatch.setattr(ui, "node_behind", lambda _site: node)
        monkeypatch.setenv("CUBE_TOKEN", bearer(IDS["viewer"])["Authorization"].split()[1])
        _, out, err = await cube(api, "ui -o json")
        page = f"https://{SITE}" if behind == "own node" else f"http://{api.address}"
        assert json.loads(out)["url"].startswith(f"{page}/ui/#sign-in="), err
