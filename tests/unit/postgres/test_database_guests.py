"""Tests for which databases have guests, and for the trust that their upgrades need."""

from typing import Any

import pytest

from cube.data.deploys.database_outsiders import has_had_outsiders
from cube.data.volumes.claims import records_named
from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.job import VERSIONS_MAX
from cube.model.network.ingress import INGRESS_JOB
from cube.model.outcome import JobAccepted, Rejected, RejectReason
from cube.model.storage.requests import StartCheck
from cube.postgres.core.upgrades import untrusted_roles
from tests.support.builders import World
from tests.support.compose_cluster import Tree
from tests.unit.compose.composing import composed

DATA = "data:/var/lib/postgresql/data"
SHARED: Tree = {"networks": ["shared"]}
PUBLISHED: Tree = {"ports": ["5432:5432"]}
LOOPBACK: Tree = {"ports": ["127.0.0.1:5432:5432"]}
ON_HOST: Tree = {"network_mode": "host"}
SOCKETS: Tree = {"volumes": ["sockets:/s:ro"]}
SITE: Tree = {"ingress": "shop.example.com"}
RELAY: Tree = {"image": "haproxy", "networks": ["default", "shared"]}


class Shop(World):
    """The project `shop` with a database, whose service has the keys `more`."""

    def __init__(self, more: Tree, **others: Tree) -> None:
        super().__init__()
        self.deploy("shop", db=server(more), **others)
        self.assign("shop", "db", [0])

    def deploy(self, name: str, **services: Tree) -> None:
        assert isinstance(self.do(submission(name, services)), JobAccepted)

    @property
    def has_had_outsiders(self) -> bool:
        [record] = [one for one in records_named(self.state, "shop_data") if one.group == "db"]
        return has_had_outsiders(self.state, record)


def server(more: Tree, major: int = 15) -> Tree:
    return {"image": f"postgres:{major}", "volumes": [DATA], **more}


def submission(name: str, services: Tree, **options: Any) -> c.SubmitJob:
    networks = {"shared": {"name": "shared"}, "shops": {"name": "shop_default", "external": True}}
    volumes = {"data": {}, "sockets": {"name": "sockets"}}
    tree = {"name": name, "services": services, "networks": networks, "volumes": volumes}
    return c.SubmitJob(composed(tree).spec, JobId(name), **options)


@pytest.mark.parametrize(
    ("db", "others", "guest", "is_outsider"),
    [
        ({}, {}, {}, False),
        (SHARED, {}, SHARED, True),
        (SHARED, {}, {}, False),
        ({}, {}, {"networks": ["shops"]}, True),
        ({}, {"web": {"image": "web", "x-cube": SITE, "expose": [80]}}, {}, False),
        ({}, {"relay": RELAY}, {}, False),
        ({}, {"relay": RELAY}, SHARED, True),
        ({}, {"relay": {"image": "haproxy", "ports": ["7000:7000"]}}, {}, True),
        ({}, {"relay": {"image": "socat", "volumes": ["sockets:/s"]}}, SOCKETS, True),
        ({"network_mode": "service:vpn"}, {"vpn": {"image": "vpn", **SHARED}}, SHARED, True),
        (PUBLISHED, {}, {}, True),
        (LOOPBACK, {}, {}, False),
        (LOOPBACK, {}, ON_HOST, True),
        (ON_HOST, {}, {}, True),
        ({"network_mode": "legacy"}, {}, {"network_mode": "legacy"}, True),
        ({"network_mode": "none"}, {}, {"network_mode": "none"}, False),
        ({"volumes": [DATA, "sockets:/run/postgresql"]}, {}, SOCKETS, True),
        ({"volumes": [DATA, "/etc/ssl:/ssl:ro"]}, {}, {"volumes": ["/etc/ssl:/ssl:ro"]}, False),
    ],
)
@pytest.mark.usefixtures("unowned_volumes")
def test_other_project_is_a_guest_if_it_can_reach_the_server_even_after_it_is_gone(
    db: Tree, others: Tree, guest: Tree, is_outsider: bool
) -> None:
    shop = Shop(db, **others)
    assert not shop.has_had_outsiders
    shop.deploy("blog", web={"image": "web", **guest})
    assert shop.has_had_outsiders == is_outsider
    for command in c.StopJob("blog"), c.DeleteJob("blog"):
        shop.do(command)
        assert shop.has_had_outsiders == is_outsider


@pytest.mark.parametrize("leaving", ["shop", "blog"])
def test_guest_is_remembered_after_either_project_has_left_the_network(leaving: str) -> None:
    shop = Shop(SHARED)
    shop.deploy("blog", db={"image": "web", **SHARED})
    for number in range(VERSIONS_MAX + 1):
        shop.deploy(leaving, db=server({"environment": {"N": str(number)}}))
    assert shop.has_had_outsiders


def test_guest_is_remembered_after_the_database_is_removed_and_deployed_again() -> None:
    shop = Shop(SHARED)
    shop.deploy("blog", web={"image": "web", **SHARED})
    shop.do(c.DeleteJob("shop"))
    shop.do(c.DeleteJob("blog"))
    shop.do(c.SubmitJob(submission("shop", {"db": server({})}).spec, JobId("again")))
    assert shop.has_had_outsiders


def test_proxy_is_not_a_guest() -> None:
    shop = Shop(PUBLISHED)
    shop.deploy(INGRESS_JOB, proxy={"image": "caddy"})
    assert not shop.has_had_outsiders


def test_only_an_operator_may_trust_roles() -> None:
    shop = Shop({})
    upgrade = submission(
        "shop", {"db": server({}, 17)}, new_major=c.NewMajor.UPGRADE, trusted_roles=("blog",)
    )
    refusal = shop.do(upgrade, actor="token:deployer")
    assert isinstance(refusal, Rejected) and refusal.reason is RejectReason.FORBIDDEN
    shop.do(upgrade)
    assert [check.trusted_roles for check in shop.state.storage.running(StartCheck)] == [("blog",)]


@pytest.mark.parametrize(
    ("trusted", "expected"),
    [((), "12,13,blog"), (("blog", "12"), "13"), (("blog", "private", "13"), "")],
)
def test_roles_are_listed_by_oid_if_their_names_cannot_be_shown(
    trusted: tuple[str, ...], expected: str
) -> None:
    output = "11 blog\n12 private\n13 13"
    assert untrusted_roles(output, trusted, lambda name: name.replace("private", "")) == expected


def test_long_list_of_roles_is_cut_between_names() -> None:
    names = [f"tenant_{number:03}" for number in range(500)]
    output = "\n".join(f"1 {name}" for name in names)
    assert untrusted_roles(output, (), str).split(",") == names[:27]
