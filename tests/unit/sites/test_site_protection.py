"""Tests that logins and allow lists fail closed, from the job file to the proxy's sites."""

from typing import Any

import pytest
from msgspec.structs import replace

from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.model import commands as c
from cube.model.errors import BadConfig, BadPacket
from cube.model.exposure import bypasses, notices
from cube.model.ids import NodeId
from cube.model.job import JobSpec
from cube.model.lifecycle import NodeStatus
from cube.model.logins import parse_users
from cube.model.middlewares import login_secrets
from cube.model.outcome import JobAccepted, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.site_guards import stale_proxies
from cube.model.spelling import JOB_FILE
from cube.model.storage.stored_values import StoredKind
from cube.sites.core.proxy_config import SitePlanner
from tests.fakes.mesh_cluster import MeshCluster, address
from tests.fakes.served import served
from tests.support.logins import ANN, BOB, MD5
from tests.support.sites.site_loop import World

pytestmark = pytest.mark.promise("P1")

Tree = dict[str, Any]
LOGIN, OTHER_LOGIN = ({"basic_auth": {"secret": name}} for name in ("staff", "guests"))
ADMIN = {"sites": ["a.org/admin"]}
HASH = ANN.partition(":")[2]


def allow(*ranges: str) -> Tree:
    return {"allow": list(ranges)}


def shop(*steps: Tree, **changes: Any) -> JobSpec:
    web = {"image": "one", "ingress": ["a.org"], "ports": {"http": {"target": 80}}, "count": 3}
    groups = {"web": web | {"middlewares": list(steps)} | changes}
    return parse_tree({"name": "shop", "type": "service", "groups": groups})


def store(world: World, name: str, value: str) -> None:
    data, fingerprint = world.values.seal(name, value.encode())
    world.cluster.do(c.StoreVersion(StoredKind.SECRET, name, data, len(value), fingerprint))


@pytest.fixture
def world() -> World:
    made = World()
    store(made, "staff", ANN)
    store(made, "guests", BOB)
    return made


def test_users_are_read_as_traefik_reads_them() -> None:
    text = f"\ufeff# staff\r\n\r\n bob:{HASH} \r\nzoë@a.org:{HASH}\n{BOB}"
    assert parse_users(text.encode()) == {"bob": BOB.partition(":")[2], "zoë@a.org": HASH}


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (f"{BOB}\n{MD5}", "user 2 has no bcrypt hash; create one with `htpasswd -nB USER`"),
        ("ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=", "no bcrypt hash"),
        ("hunter2", "no bcrypt hash"),
        (ANN[:-1], "no bcrypt hash"),
        (ANN.replace("$", "$$"), "no bcrypt hash"),
        (ANN.replace("$04$", "$03$"), "no bcrypt hash"),
        (ANN.replace("$04$", "$31$"), "cost above 14"),
        (f":{HASH}", "needs a name"),
        (f"{{env.HOME}}:{HASH}", "needs a name"),
        (f"a\0:{HASH}", "needs a name"),
        (f"\udcff:{HASH}", "needs a name"),
        ("# nobody", "0 users"),
        ("\n".join(f"u{n}:{HASH}" for n in range(101)), "101 users"),
    ],
)
def test_unusable_users_are_rejected_without_being_quoted(text: str, why: str) -> None:
    with pytest.raises(BadPacket, match=why) as caught:
        parse_users(text.encode(errors="surrogateescape"))
    assert text[-6:] not in str(caught.value)


def test_new_keys_survive_rendering() -> None:
    step = allow("192.0.2.7", "10.1.2.3/8") | {"basic_auth": {"secret": "a", "user_header": "X-A"}}
    spec = shop(step, ingress_h2c=True, ingress_sticky_cookie="task")
    assert spec.groups["web"].middlewares[0].allow == ("192.0.2.7/32", "10.0.0.0/8")
    assert parse_tree(render(spec)) == spec


@pytest.mark.parametrize(
    ("step", "changes", "why"),
    [
        (allow(), {}, "is empty"),
        (allow(""), {}, "not an IPv4 address"),
        (allow("office.example.com"), {}, "not an IPv4 address"),
        (allow("2001:db8::/32"), {}, "not an IPv4 address"),
        (allow("240.192.0.1"), {}, "reserved"),
        ({"basic_auth": {}}, {}, "is required"),
        ({"basic_auth": "staff"}, {}, "must be a table"),
        ({"basic_auth": {"secret": "cert/a.org"}}, {}, "not accepted"),
        ({"basic_auth": {"secret": "a", "users": ANN}}, {}, "unknown key"),
        ({"basic_auth": {"secret": "a", "user_header": "Connection"}}, {}, "not a header"),
        ({}, {"ingress_sticky_cookie": "{env.HOME}"}, "not accepted"),
        ({}, {"ingress_h2c": True, "ingress_tls": True}, "conflicts"),
    ],
)
def test_invalid_setting_is_rejected(step: Tree, changes: Tree, why: str) -> None:
    with pytest.raises(BadConfig, match=why):
        shop(step, **changes)


# Rollouts


def route(cluster: MeshCluster) -> tuple[list[str], set[str]]:
    """Return the secrets of the site's logins, and the addresses that it leads to."""
    [site] = SitePlanner(NodeId("id-a")).plan(cluster.state)
    hosts = {upstream.partition(":")[0] for upstream in site.upstreams}
    service = cluster.service("a", "shop", "web")
    found = {to.address for to in service.endpoints} if hosts == {service.address} else hosts
    return login_secrets(site.middlewares), found


def start(cluster: MeshCluster, *slots: int) -> set[str]:
    placed = cluster.assign("shop", "web", slots, "a")
    return {address(cluster.report(task, "running"), 1) for task in placed}


@pytest.mark.parametrize("image", ["one", "two"])
def test_added_login_covers_the_old_tasks_at_once(world: World, image: str) -> None:
    cluster = world.cluster
    cluster.submit(shop())
    old = start(cluster, 0, 1)
    cluster.submit(shop(LOGIN, image=image))
    assert route(cluster) == (["staff"], old)
    new = start(cluster, 2)
    assert route(cluster) == (["staff"], old | new)


@pytest.mark.parametrize(("steps", "secrets"), [((), []), ((OTHER_LOGIN,), ["guests"])])
def test_old_tasks_keep_a_login_that_the_new_version_drops(
    world: World, steps: tuple[Tree, ...], secrets: list[str]
) -> None:
    cluster = world.cluster
    cluster.submit(shop(LOGIN))
    old = start(cluster, 0)
    cluster.submit(shop(*steps, image="two"))
    assert route(cluster) == ([*secrets, "staff"], old)
    new = start(cluster, 1)
    assert route(cluster) == (secrets, new)


def test_rollback_of_a_new_login_exposes_only_the_tasks_that_never_had_it(world: World) -> None:
    cluster = world.cluster
    cluster.submit(shop())
    old = start(cluster, 0)
    cluster.submit(shop(LOGIN, image="two"))
    start(cluster, 1)
    cluster.do(c.RollBackJob("shop", 1))
    assert route(cluster) == ([], old)


# Secrets


def serves(world: World, user: str) -> bool:
    return user.partition(":")[2].encode() in world.loop.document(world.cluster.state)


def test_changed_users_apply_without_a_rollout_and_outlast_a_rollback(world: World) -> None:
    for image in ("one", "two"):
        world.cluster.submit(shop(LOGIN, image=image))
    assert serves(world, ANN)
    store(world, "staff", BOB)
    assert [job.version for job in world.cluster.state.jobs.values()] == [2]
    assert isinstance(world.cluster.do(c.RollBackJob("shop", 1)), JobAccepted)
    assert (serves(world, ANN), serves(world, BOB)) == (False, True)


def test_malformed_secret_closes_its_login_and_no_other(world: World) -> None:
    sites = ["a.org", "a.org/admin"]
    world.cluster.submit(shop(LOGIN | ADMIN, OTHER_LOGIN | {"sites": ["a.org"]}, ingress=sites))
    store(world, "staff", f"{ANN}\n{{env.HOME}}:x")
    assert (serves(world, ANN), serves(world, BOB)) == (False, True)
    assert b"the login is not available" in world.loop.document(world.cluster.state)


def test_secret_of_a_login_must_exist_and_cannot_be_removed(world: World) -> None:
    assert isinstance(world.cluster.submit(shop({"basic_auth": {"secret": "none"}})), Rejected)
    world.cluster.submit(shop(LOGIN))
    assert isinstance(world.cluster.do(c.RemoveStored(StoredKind.SECRET, "staff")), Rejected)


@pytest.mark.promise("P3")
def test_application_uses_anothers_users_only_while_it_has_a_grant(world: World) -> None:
    cluster = world.cluster
    cluster.do(ChangeApp("blog", AppAction.ASSIGN, ("secret=staff",)))
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    cluster.do(ChangeApp("shop", AppAction.GRANT, ("site=a.org",)))
    refused = cluster.submit(shop(LOGIN))
    assert isinstance(refused, Rejected) and "secret=staff" in refused.message
    cluster.do(ChangeApp("shop", AppAction.GRANT, ("secret=staff",)))
    assert isinstance(cluster.submit(shop(LOGIN)), JobAccepted)
    assert serves(world, ANN)
    cluster.do(ChangeApp("shop", AppAction.REVOKE, ("secret=staff",)))
    assert not serves(world, ANN)


async def test_api_refuses_users_that_cannot_log_in_and_explains_those_that_slip_by() -> None:
    async with served() as api:

        async def send(method: str, path: str, body: object) -> tuple[int, str]:
            async with api.client.request(method, path, json=body) as answer:
                return answer.status, await answer.text()

        await send("PUT", "/v1/secrets/staff", {"value": MD5})
        status, text = await send("POST", "/v1/jobs", render(shop(LOGIN)))
        assert status >= 400 and "htpasswd -nB" in text and "apr1" not in text
        api.world.submit(shop(LOGIN))
        assert "nobody can log in with secret staff" in str(await api.get("/v1/jobs/shop/why"))
        assert (await send("PUT", "/v1/secrets/staff", {"value": ANN}))[0] == 200
        assert "log in" not in str(await api.get("/v1/jobs/shop/why"))
        status, text = await send("PUT", "/v1/secrets/staff", {"value": MD5})
        assert status >= 400 and "htpasswd -nB" in text


# Notices and warnings

BOTH = ["a.org", "a.org/admin"]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (shop(), shop(LOGIN), []),
        (shop(LOGIN), shop(), ["removes the login of https://a.org"]),
        (shop(LOGIN), shop(OTHER_LOGIN), ["changes who can log in to https://a.org"]),
        (shop(LOGIN), shop(allow("10.0.0.1")), ["removes the login of https://a.org"]),
        (shop(LOGIN), shop(ingress=[]), []),
        (shop(LOGIN | ADMIN, ingress=BOTH), shop(), ["removes the login of https://a.org/admin"]),
        (shop(LOGIN), shop(LOGIN | ADMIN, ingress=BOTH),
         ["removes the login of https://a.org",
          "makes port 80 public at https://a.org/admin, with a login"]),
        (shop(LOGIN, ingress=["b.a.org"]), shop(ingress=["*.a.org"]),
         ["removes the login of https://b.a.org", "makes port 80 public at https://*.a.org"]),
        (shop(allow("10.0.0.0/8")), shop(allow("10.1.0.0/16", "10.2.0.1")), []),
        (shop(allow("10.0.0.0/9", "10.128.0.0/9")), shop(allow("10.0.0.0/8")), []),
        (shop(allow("10.0.0.1")), shop(allow("10.0.0.0/31")),
         ["allows more addresses to reach https://a.org"]),
        (shop(allow("10.0.0.1")), shop(allow("0.0.0.0/0")),
         ["removes the allow list of https://a.org"]),
    ],
)  # fmt: skip
def test_notice_names_the_protection_that_a_new_version_drops(
    old: JobSpec, new: JobSpec, expected: list[str]
) -> None:
    assert notices(old, new, JOB_FILE) == [f"groups.web: {text}" for text in expected]


async def test_client_must_ask_before_a_login_is_removed_but_not_before_a_list_grows() -> None:
    async with served() as api:
        await api.client.put("/v1/secrets/staff", json={"value": ANN})
        api.world.submit(shop(LOGIN, allow("10.0.0.1")))
        async with api.client.post("/v1/jobs/prepare", json=render(shop(allow("10.0.0.2")))) as got:
            losses = (await got.json())["losses"]
    assert losses == ["groups.web: removes the login of https://a.org"]


@pytest.mark.parametrize(
    ("ports", "is_bypass"),
    [
        ({"http": {"target": 80, "publish": 8080}}, True),
        ({"http": {"target": 80, "host": "any"}}, True),
        ({"other": {"target": 80, "host": 8080}}, True),
        ({"other": {"target": 79, "publish": 8079, "count": 2}}, True),
        ({"http": {"target": 80, "publish": 8080, "address": "127.0.0.1"}}, False),
        ({"other": {"target": 22, "publish": 2222}}, False),
        ({"other": {"target": 80, "publish": 8080, "protocol": "udp"}}, False),
    ],
)
def test_warning_names_a_port_that_bypasses_the_protection(ports: Tree, is_bypass: bool) -> None:
    ports = {"http": {"target": 80}} | ports
    assert len(list(bypasses(shop(LOGIN, ports=ports), JOB_FILE))) == is_bypass
    assert not list(bypasses(shop(ports=ports), JOB_FILE))


def test_warning_says_that_a_process_can_be_reached_without_its_site() -> None:
    spec = shop(LOGIN, driver="process", image=None, command=["x"], ports={"http": {}})
    assert "host's network" in next(bypasses(spec, JOB_FILE))


def test_warning_names_the_down_nodes_that_will_miss_a_new_login() -> None:
    cluster = MeshCluster("a", "b")
    cluster.submit(shop())
    assert not stale_proxies(cluster.state, shop(LOGIN), JOB_FILE)
    down = replace(cluster.state.nodes[NodeId("id-b")], status=NodeStatus.DOWN)
    state = replace(cluster.state, nodes=cluster.state.nodes.set(down.id, down))
    assert "still runs on b" in stale_proxies(state, shop(LOGIN), JOB_FILE)[0]
    assert not stale_proxies(state, shop(image="two"), JOB_FILE)
