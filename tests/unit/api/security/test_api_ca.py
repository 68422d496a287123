"""Tests for the API routes that show and rotate the cluster's CA and revoke tokens."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from cube.api.security.auth import Access
from cube.data.explain.backups import is_repository_exposed
from cube.model import commands as c
from cube.model.security.rotation import ca_id
from cube.model.security.trust import TokenRole
from cube.model.storage.stored_values import StoredKind
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.api.ca import OPERATOR, VIEWER, init_ca
from tests.unit.api.passing import create_token


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served(access=Access(tokens=True)) as found:
        init_ca(found)
        for role in (TokenRole.OPERATOR, TokenRole.VIEWER):
            found.world.do(create_token(role))
        yield found


async def call(api: Served, method: str, path: str, status: int, body: Any = None) -> Any:
    async with api.client.request(method, path, json=body, headers=OPERATOR) as response:
        assert response.status == status
        return await response.json(), response.headers["X-Cube-CA"].split(",")


async def test_ca_rotation_is_started_only_once_and_lists_pending_nodes(api: Served) -> None:
    before, ids = await call(api, "GET", "/v1/cluster/ca", 200)
    assert (before["phase"], ids) == ("", [before["id"]])
    begun, _ = await call(api, "POST", "/v1/cluster/rotate-ca", 202, {"reason": "theft"})
    assert (begun["begun"], begun["phase"], begun["reason"]) == (True, "spread", "theft")
    assert begun["actor"] == f"token:{IDS['operator']}"
    names = sorted(api.world.state.node_names)
    assert [node["name"] for node in begun["waiting"]] == names == begun["nodes"]
    again, ids = await call(api, "POST", "/v1/cluster/rotate-ca", 200, {})
    assert (again["begun"], again["id"]) == (False, begun["id"])
    assert ids == [begun["id"], before["id"]]
    async with api.client.get("/v1/cluster/ca", headers=VIEWER) as response:
        shown = await response.json()
    assert shown["certificates"].count("BEGIN") == 2
    assert ca_id(before["certificates"]) == before["id"]


async def test_join_tokens_cannot_be_created_until_all_nodes_know_the_new_ca(api: Served) -> None:
    await call(api, "POST", "/v1/cluster/rotate-ca", 202, {})
    problem, _ = await call(api, "POST", "/v1/cluster/join-tokens", 503, {})
    assert "being replaced" in problem["detail"]


async def test_ca_rotation_is_rejected_in_insecure_mode() -> None:
    async with served() as api:
        init_ca(api)
        problem = await api.problem("POST", "/v1/cluster/rotate-ca", 409, json={})
        assert "--insecure" in str(problem["detail"])


async def test_ca_rotation_rejects_a_multiline_reason(api: Served) -> None:
    await call(api, "POST", "/v1/cluster/rotate-ca", 422, {"reason": "two\nlines"})
    assert api.world.state.trust.rotation is None


async def test_revoking_all_tokens_keeps_only_the_token_of_the_caller(
    api: Served,
) -> None:
    await call(api, "POST", "/v1/cluster/revoke-tokens", 200, {})
    late = create_token(TokenRole.OPERATOR, id_="0000000f")
    api.world.do(late, actor=f"token:{IDS['viewer']}")
    trust = api.world.state.trust
    assert (set(trust.tokens), trust.join_tokens) == ({IDS["operator"]}, ())


async def test_api_token_cannot_be_derived_from_the_raft_log_and_the_cluster_key(
    api: Served,
) -> None:
    headers = {**OPERATOR, "Idempotency-Key": "only-the-client-knows"}
    async with api.client.post("/v1/tokens", json={"role": "viewer"}, headers=headers) as response:
        created = await response.json()
    recomputed = {api.shared.tokens.api_token(id_).id for id_ in api.world.state.outcomes}
    assert recomputed and created["id"] not in recomputed


async def test_restarted_ca_rotation_still_treats_the_old_ca_as_compromised(api: Served) -> None:
    await call(api, "POST", "/v1/cluster/rotate-ca", 202, {"compromised": True})
    first = api.world.state.trust.rotation
    assert first is not None
    api.world.do(api.shared.tokens.new_ca(replaces=first.cluster_key_id))
    second = api.world.state.trust.rotation
    assert second is not None and second != first and second.compromised


async def test_theft_reported_during_a_routine_rotation_is_recorded_at_once(api: Served) -> None:
    await call(api, "POST", "/v1/cluster/rotate-ca", 202, {})
    shown, _ = await call(api, "POST", "/v1/cluster/rotate-ca", 200, {"compromised": True})
    assert is_repository_exposed(api.world.state)
    assert (shown["begun"], shown["repeats"]) == (False, True)


@pytest.mark.parametrize(
    "name",
    ["backup/password", "backup/credentials", "cert/a.example", "acme/account", "acme/order"],
)
async def test_only_operators_can_compare_a_reserved_secret(api: Served, name: str) -> None:
    api.world.do(create_token(TokenRole.DEPLOYER))
    data, fingerprint = api.shared.seal(name, b"right")
    api.world.do(c.StoreVersion(StoredKind.SECRET, name, data, 5, fingerprint))
    path, deployer = f"/v1/secrets/{name.replace('/', '%2F')}", bearer(IDS["deployer"])
    for method, route in (("POST", f"{path}/compare"), ("PUT", path)):
        right, wrong = [
            await api.client.request(method, route, json={"value": guess}, headers=deployer)
            for guess in ("right", "wrong")
        ]
        assert right.status == wrong.status
        assert right.status in ((403,) if method == "POST" else (403, 409, 422))
        assert (await right.json())["detail"] == (await wrong.json())["detail"]
    if not name.startswith("acme/"):  # users cannot store these
        compared, _ = await call(api, "POST", f"{path}/compare", 200, {"value": "right"})
        assert compared["same"]
