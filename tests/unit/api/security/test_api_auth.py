"""Tests for API authentication and authorisation, and for defences against browser-based attacks."""

import re
from collections.abc import AsyncIterator

import pytest
from multidict import CIMultiDict

from cube.api.call import Kind
from cube.api.errors import Problem
from cube.api.routes import ROUTES
from cube.api.security.auth import FORWARDED, Access, CallerKind, Role
from cube.api.security.browsers import check_browser, is_own_host
from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done
from cube.model.security.trust import (
    TokenRole,
    secret_hash,
)
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, NODE_HEADER, SECRET, bearer, node_of
from tests.support.builders import TERM, job_spec

REMOVED = "removed-node"

READS = {Role.OPEN, Role.METRICS, Role.VIEWER}
ALLOWED_ROLES = {
    "nobody": {Role.OPEN},
    "metrics": {Role.OPEN, Role.METRICS},
    "viewer": READS,
    "deployer": READS | {Role.DEPLOYER},
    "operator": READS | {Role.DEPLOYER, Role.OPERATOR},
    "node": READS | {Role.NODE},
    "expired": {Role.OPEN},
    "wrong secret": {Role.OPEN},
    "removed token": {Role.OPEN},
    "basic": {Role.OPEN},
    "garbage": {Role.OPEN},
    "removed node": {Role.OPEN},
    "another cluster's node": {Role.OPEN},
    # To act on behalf of a user, a node needs a signed ticket for that request (see
    # test_request_forwarding.py). Sending the user's token gives the node no extra rights.
    "node for an operator": READS | {Role.NODE},
    "node for a viewer": READS | {Role.NODE},
    "node with a token of its own": READS | {Role.NODE},
    "node for nobody": READS | {Role.NODE},
    "operator who says that a node sent it": READS | {Role.DEPLOYER, Role.OPERATOR},
}
FORBIDDEN = {
    "metrics", "viewer", "deployer", "operator", "node", "removed node", "another cluster's node",
    "node for an operator", "node for a viewer", "node with a token of its own", "node for nobody",
    "operator who says that a node sent it",
}  # fmt: skip


HEADERS_BY_IDENTITY = {
    "nobody": {},
    **{name: bearer(id_) for name, id_ in IDS.items()},
    "node": {NODE_HEADER: "some-node"},
    "wrong secret": bearer(IDS["operator"], b"x" * 32),
    "removed token": bearer("0000000e"),
    "basic": {"Authorization": "Basic b3BlcmF0b3I6b3BlcmF0b3I="},
    "garbage": {"Authorization": "Bearer " + "x" * 500},
    "removed node": {NODE_HEADER: REMOVED, **bearer(IDS["operator"])},
    "another cluster's node": {NODE_HEADER: "?", **bearer(IDS["operator"])},
    "node for an operator": {NODE_HEADER: "n", FORWARDED: "n", **bearer(IDS["operator"])},
    "node for a viewer": {NODE_HEADER: "n", FORWARDED: "n", **bearer(IDS["viewer"])},
    "node with a token of its own": {NODE_HEADER: "n", **bearer(IDS["operator"])},
    "node for nobody": {NODE_HEADER: "n", FORWARDED: "n", **bearer("0000000e")},
    "operator who says that a node sent it": {FORWARDED: "n", **bearer(IDS["operator"])},
}


@pytest.fixture
async def guarded() -> AsyncIterator[Served]:
    async with served(access=Access(tokens=True, node_of=node_of)) as found:
        for role in TokenRole:
            outcome = found.world.do(c.CreateToken(IDS[role], secret_hash(SECRET), role))
            assert outcome == Done()
        expiring = c.CreateToken(IDS["expired"], secret_hash(SECRET), TokenRole.OPERATOR, 1)
        assert found.world.do(expiring) == Done()
        removed_id = found.world.state.node_names["n2"]
        found.world.do(c.SetNodeStatus(TERM, removed_id, NodeStatus.DOWN))
        found.world.do(c.RemoveNode(removed_id))
        HEADERS_BY_IDENTITY["removed node"][NODE_HEADER] = removed_id
        found.clock.wall_ms = found.world.state.now_ms + 1_000
        yield found


@pytest.mark.parametrize("who", sorted(ALLOWED_ROLES))
async def test_each_identity_can_use_exactly_the_routes_that_its_role_allows(
    guarded: Served, who: str
) -> None:
    wrong: list[str] = []
    for route in ROUTES:
        path = re.sub(r"\{[^{}]+\}", "nothing", route.path)
        assert "{" not in path
        before = guarded.world.state
        async with guarded.client.request(
            route.method, path, headers=HEADERS_BY_IDENTITY[who], allow_redirects=False
        ) as response:
            status = response.status
        if route.role in ALLOWED_ROLES[who]:
            expected = status not in (401, 403)
        else:
            expected = status == (403 if who in FORBIDDEN else 401)
            expected = expected and guarded.world.state is before
            expected = expected and (status == 403 or "WWW-Authenticate" in response.headers)
        if not expected:
            wrong.append(f"{route.method} {route.path} ({route.role}): {status}")
    assert not wrong


@pytest.mark.promise("P4")
@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/metrics", 200),
        ("/v1/nodes?format=prometheus", 200),
        ("/v1/services?format=prometheus&job=shop", 200),
        ("/v1/services?format=prometheus&index=0&wait=0", 200),
        ("/v1/nodes?format=json", 403),
        ("/v1/nodes?format=json&format=prometheus", 403),
        ("/v1/nodes?format=prometheus&format=json", 400),
        ("/v1/jobs?format=prometheus", 403),
        ("/v1/tasks/any/logs?format=prometheus", 403),
    ],
)
async def test_metrics_token_reads_only_metrics_and_scrape_targets(
    guarded: Served, path: str, status: int
) -> None:
    async with guarded.client.get(path, headers=bearer(IDS["metrics"])) as response:
        assert response.status == status


async def test_node_certificate_creates_tokens_only_on_its_own_node(guarded: Served) -> None:
    here = guarded.cluster.node_id()
    for method, path, headers, status in (
        ("POST", "/v1/tokens", {NODE_HEADER: here}, 201),
        ("POST", "/v1/tokens", {NODE_HEADER: "another"}, 403),
        ("POST", "/v1/tokens", {NODE_HEADER: here, FORWARDED: here}, 403),
        ("POST", "/v1/cluster/revoke-tokens", {NODE_HEADER: here}, 403),
    ):
        sent = guarded.client.request(method, path, json={"role": "operator"}, headers=headers)
        async with sent as response:
            assert response.status == status, headers
            if status == 403:
                assert "$(cube token create --role operator" in (await response.json())["hint"]


def test_authorization_test_cases_cover_every_kind_of_caller_and_every_role() -> None:
    assert {route.role for route in ROUTES} == set(Role)
    assert set(ALLOWED_ROLES) == set(HEADERS_BY_IDENTITY)


async def test_node_that_is_catching_up_responds_to_unknown_tokens_with_status_503(
    guarded: Served,
) -> None:
    """The node may not have seen the token yet, and a 401 would make the client give up permanently."""
    guarded.cluster.not_joined = "this node is catching up"
    for sent in (bearer("0000000e"), bearer(IDS["operator"], b"x" * 32)):
        async with guarded.client.get("/v1/jobs", headers=sent) as response:
            assert response.status == 503
            assert "Retry-After" in response.headers
            assert (await response.json())["detail"] == "this node is catching up"
    for path, status in (("/v1/jobs", 401), ("/v1/livez", 200)):
        async with guarded.client.get(path) as response:
            assert response.status == status
    guarded.cluster.not_joined = None
    async with guarded.client.get("/v1/jobs", headers=bearer("0000000e")) as response:
        assert response.status == 401


async def test_job_version_records_the_token_that_submitted_it(guarded: Served) -> None:
    body = b'{"name":"shop","type":"service","groups":{"web":{"driver":"process","command":["x"]}}}'
    headers = {**bearer(IDS["deployer"]), "Content-Type": "application/json"}
    async with guarded.client.post("/v1/jobs", data=body, headers=headers) as response:
        assert response.status == 201, await response.text()
    job = guarded.world.state.job_named("shop")
    assert job is not None
    assert job.versions[-1].actor == f"token:{IDS['deployer']}"


async def test_idempotency_keys_are_scoped_to_the_caller(guarded: Served) -> None:
    guarded.world.submit(job_spec("shop"))
    for id_ in (IDS["deployer"], IDS["operator"]):
        headers = {**bearer(id_), "Idempotency-Key": "same"}
        async with guarded.client.post("/v1/jobs/shop/stop", headers=headers) as response:
            assert response.status in (200, 202), await response.text()
    stops = [body for body in guarded.cluster.proposed if isinstance(body, c.StopJob)]
    assert len(stops) == 2


async def test_removed_token_is_rejected_with_401(guarded: Served) -> None:
    await guarded.get("/v1/nodes", 200, **bearer(IDS["viewer"]))
    guarded.world.do(c.RemoveToken(IDS["viewer"]))
    found = await guarded.get("/v1/nodes", 401, **bearer(IDS["viewer"]))
    assert isinstance(found, dict)
    assert found["code"] == "unauthenticated"
    assert SECRET.hex() not in str(found)


async def test_token_in_a_query_string_or_cookie_is_ignored(guarded: Served) -> None:
    token = bearer(IDS["operator"])["Authorization"].removeprefix("Bearer ")
    async with guarded.client.get(f"/v1/nodes?token={token}") as response:
        assert response.status == 401
    async with guarded.client.get("/v1/nodes", headers={"Cookie": f"token={token}"}) as response:
        assert response.status == 401


async def test_slow_node_clock_does_not_extend_the_lifetime_of_a_token(guarded: Served) -> None:
    guarded.clock.wall_ms = 0
    await guarded.get("/v1/nodes", 401, **bearer(IDS["expired"]))


async def test_api_with_tokens_disabled_accepts_all_requests_except_cross_site_browser_requests() -> (
    None
):
    async with served() as found:
        await found.get("/v1/raft")
        async with found.client.post("/v1/jobs/validate", data=b"") as response:
            assert response.status not in (401, 403)
        for headers, status in [
            ({"Host": "evil.example"}, 421),
            ({"Host": f"evil.example:{found.server.port}"}, 421),
            ({"Origin": "http://evil.example"}, 403),
            ({"Origin": "null"}, 403),
            ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"}, 403),
            ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, 200),
            ({"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"}, 200),
            ({"Origin": f"http://{found.address}"}, 200),
            ({"Host": f"localhost:{found.server.port}"}, 200),
        ]:
            await found.get("/v1/nodes", status, **headers)


@pytest.mark.parametrize("method", ["GET", "POST", "DELETE", "PUT"])
async def test_unrecognised_host_header_is_rejected_even_for_unknown_routes(method: str) -> None:
    async with (
        served() as found,
        found.client.request(method, "/nothing", headers={"Host": "evil.example"}) as response,
    ):
        assert response.status == 421


OWN_HOSTS = frozenset({"n1.internal"})


@pytest.mark.parametrize(
    "host",
    [
        "localhost", "LOCALHOST:7700", "localhost.", "cube.localhost:7700", "127.0.0.1",
        "127.0.0.1:7700", "127.8.9.1:80", "[::1]", "[::1]:7700", "10.0.0.1:7700", "0.0.0.0:7700",
        "[fe80::1]:7700", "n1.internal", "N1.Internal:7700",
    ],
)  # fmt: skip
def test_host_header_may_be_localhost_an_ip_address_or_a_name_of_the_node(host: str) -> None:
    assert is_own_host(host, OWN_HOSTS)
    check_browser(CIMultiDict({"Host": host, "Origin": f"http://{host}"}), OWN_HOSTS)


@pytest.mark.parametrize(
    "host",
    [
        "evil.example", "evil.example:7700", "localhost.evil.example", "evil-localhost", "",
        "127.0.0.1.evil.example", "127.0.0.1@evil.example", "evil.example#127.0.0.1", ":7700",
        "[::1].evil.example", "[::1", "::1", "localhost:7700:evil", "localhost:x", "notlocalhost",
        "n1.internal.evil.example", "[localhost]", "127.1", "2130706433",
    ],
)  # fmt: skip
def test_unrecognised_or_malformed_host_header_is_rejected_with_421(host: str) -> None:
    assert not is_own_host(host, OWN_HOSTS)
    with pytest.raises(Problem) as found:
        check_browser(CIMultiDict({"Host": host}), OWN_HOSTS)
    assert found.value.status == 421


@pytest.mark.parametrize(
    ("host", "origin", "is_same"),
    [
        ("localhost:7700", "http://localhost:7700", True),
        ("localhost:7700", "https://LOCALHOST:7700", True),
        ("localhost", "http://localhost:80", True),
        ("localhost", "https://localhost", True),
        ("[::1]:7700", "http://[::1]:7700", True),
        ("localhost:7700", "http://localhost:3000", False),
        ("localhost:7700", "http://localhost", False),
        ("localhost:7700", "http://127.0.0.1:7700", False),
        ("localhost:7700", "null", False),
        ("localhost:7700", "", False),
        ("localhost:7700", "file://localhost:7700", False),
        ("localhost:7700", "http://localhost:7700.evil.example", False),
        ("localhost:7700", "http://evil.example/localhost:7700", False),
        ("localhost:7700", "chrome-extension://abc", False),
    ],
)
def test_origin_header_is_accepted_only_when_it_matches_the_host(
    host: str, origin: str, is_same: bool
) -> None:
    headers = CIMultiDict({"Host": host, "Origin": origin})
    if is_same:
        check_browser(headers, OWN_HOSTS)
    else:
        with pytest.raises(Problem) as found:
            check_browser(headers, OWN_HOSTS)
        assert found.value.status == 403


def test_missing_host_header_is_allowed_but_duplicate_host_header_is_rejected() -> None:
    check_browser(CIMultiDict(), OWN_HOSTS)
    with pytest.raises(Problem):
        check_browser(CIMultiDict([("Host", "localhost"), ("Host", "evil.example")]), OWN_HOSTS)


def test_peer_routes_require_the_node_role_except_for_enrolment() -> None:
    """The only unauthenticated peer routes are the four that a host needs to join the cluster. The
    test also checks that every role except `open` has a CallerKind of the same name.
    """
    assert {str(role) for role in Role} - {"open"} <= {str(kind) for kind in CallerKind}
    peers = [route for route in ROUTES if route.kind is Kind.PEER]
    assert {route.path for route in peers if route.role is Role.OPEN} == {
        f"/v1/internal/{verb}" for verb in ("bootstrap", "ca", "call-back", "enrol")
    }
    assert all(route.role in (Role.NODE, Role.OPEN) for route in peers)
