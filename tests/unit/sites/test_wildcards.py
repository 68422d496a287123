"""Tests for sites with wildcard names: who may have them, and which requests they get."""

import pytest
from msgspec.structs import replace

from cube.jobfile.read import parse_tree
from cube.model import commands as c
from cube.model.errors import BadConfig
from cube.model.ids import NodeId
from cube.model.middlewares import Middleware
from cube.model.outcome import Rejected
from cube.model.security.apps import App, AppAction, ChangeApp
from cube.model.storage.stored_values import StoredKind
from cube.sites.core.certificate_status import site_view
from cube.sites.core.certificates import OrderNext, SleepUntil, decide
from cube.sites.core.proxy_config import Site, SitePlanner
from tests.fakes.mesh_cluster import MeshCluster
from tests.support.builders import job
from tests.support.scheduler.proxy_ownership import DEPLOYER, store, with_deployer, with_sites
from tests.support.sites.proxy_config import web


def planned(cluster: MeshCluster) -> dict[str, Site]:
    return {s.host + s.path: s for s in SitePlanner(NodeId("id-a")).plan(cluster.state)}


def parsed(site: str) -> tuple[str, ...]:
    group = {"image": "a", "ports": {"http": {"target": 80}}, "ingress": site}
    return parse_tree({"name": "a", "type": "service", "groups": {"a": group}}).groups["a"].ingress


@pytest.mark.parametrize("site", ["*.a.org", "*.b.a.org/api", "*.xn--bcher-kva.org"])
def test_job_file_accepts_a_wildcard_as_the_first_label(site: str) -> None:
    assert parsed(site) == (site,)


@pytest.mark.parametrize(
    "site", ["*", "*.", "*.org", "*a.b.org", "a*.b.org", "a.*.org", "*.*.a.org", "**.a.org"]
)
def test_job_file_rejects_a_wildcard_that_no_certificate_can_have(site: str) -> None:
    with pytest.raises(BadConfig):
        parsed(site)


@pytest.mark.parametrize(
    "body", [with_sites("shop", "*.a.org"), store(StoredKind.SECRET, "cert/*.a.org")]
)
def test_wildcard_is_accepted_as_a_site_and_as_a_certificate(body: c.Body) -> None:
    cluster = MeshCluster("a")
    assert not isinstance(cluster.do(body), Rejected)


@pytest.mark.parametrize(
    ("existing", "new", "is_accepted"),
    [
        ("*.a.org", "b.a.org", False),
        ("*.a.org/x", "b.a.org/y", False),
        ("*.a.org", "*.a.org/x", False),
        ("*.a.org", "a.org", True),
        ("*.a.org", "c.b.a.org", True),
        ("b.a.org", "*.a.org", True),
    ],
)
def test_deployer_cannot_take_a_name_from_the_wildcard_of_another_job(
    existing: str, new: str, is_accepted: bool
) -> None:
    cluster = with_deployer()
    cluster.do(with_sites("shop", existing))
    outcome = cluster.do(with_sites("blog", new), actor=DEPLOYER)
    assert isinstance(outcome, Rejected) != is_accepted
    assert not isinstance(cluster.do(with_sites("blog", new)), Rejected)


@pytest.mark.parametrize(
    ("granted", "site", "may_use"),
    [
        ("*.a.org", "*.a.org", True),
        ("*.a.org", "*.a.org/x", True),
        ("*.a.org", "b.a.org", False),  # it could then take a name that another job serves
        ("a.org", "*.a.org", False),
        ("b.a.org", "*.a.org", False),
    ],
)
def test_wildcard_needs_its_own_grant(granted: str, site: str, may_use: bool) -> None:
    assert App(granted=(f"site={granted}",)).may_use(f"site={site}") is may_use


def test_wildcard_comes_last_and_leaves_out_the_names_of_other_jobs() -> None:
    cluster = MeshCluster("a")
    cluster.do(with_sites("shop", "*.a.org", "*.a.org/x", "own.a.org/x"))
    cluster.do(with_sites("blog", "b.a.org/y", "c.b.a.org"))
    sites = planned(cluster)
    assert list(sites) == ["b.a.org/y", "c.b.a.org", "own.a.org/x", "*.a.org/x", "*.a.org"]
    assert sites["*.a.org"].excluded_hosts == sites["*.a.org/x"].excluded_hosts == ("b.a.org",)


def test_wildcard_of_an_application_leaves_out_a_name_granted_to_another() -> None:
    cluster = MeshCluster("a")
    planner = SitePlanner(NodeId("id-a"))
    cluster.do(with_sites("shop", "*.a.org"))
    cluster.do(ChangeApp("shop", AppAction.GRANT, ("site=*.a.org", "site=own.a.org")))
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    assert planner.plan(cluster.state)[0].excluded_hosts == ()
    cluster.do(ChangeApp("bank", AppAction.GRANT, ("site=bank.a.org/x", "site=*.a.org/y")))
    assert planner.plan(cluster.state)[0].excluded_hosts == ("bank.a.org",)


HIDE = Middleware(redirect_from=".*", redirect_to="https://b.org")


@pytest.mark.parametrize(
    ("hidden", "new", "place"),
    [
        ("admin.a.org", ("*.a.org",), "admin.a.org"),
        ("*.a.org/admin", ("*.a.org", "b.a.org"), "b.a.org/admin"),
    ],
)
def test_old_task_keeps_its_middlewares_when_a_name_moves_to_or_from_a_wildcard(
    hidden: str, new: tuple[str, ...], place: str
) -> None:
    cluster, step = MeshCluster("a"), replace(HIDE, sites=(hidden,))
    cluster.submit(job("shop", {"web": web("*.a.org", hidden, middlewares=(step,))}))
    cluster.run("shop", "web", "a")
    cluster.submit(job("shop", {"web": web(*new, image="new")}))
    assert planned(cluster)[place].middlewares == (step,)


def test_users_wildcard_certificate_replaces_the_orders_for_its_names() -> None:
    cluster = MeshCluster("a")
    cluster.do(store(StoredKind.SECRET, "cert/*.a.org"))
    assert decide(cluster.state, ["*.a.org", "b.a.org"], 1, {}) == SleepUntil(None)
    assert decide(cluster.state, ["a.org"], 1, {}) == OrderNext("a.org")
    assert site_view(cluster.state, "b.a.org", 1).certificate == "from secret cert/*.a.org"
