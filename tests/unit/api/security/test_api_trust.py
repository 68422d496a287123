"""Tests for the routes that manage API tokens, join tokens and gossip keys."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from cube.api.security.auth import CallerKind, identify
from cube.model import commands as c
from cube.model.ids import ClusterId, NodeId
from cube.model.outcome import Done
from cube.model.security.join_tokens import join_token_id
from cube.model.security.trust import (
    TokenRole,
    key_id,
    parse_api_token,
    parse_join_token,
    secret_hash,
    secret_matches,
)
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.adapters.tickets import token_key
from cube.trust.joining.certificates import CA_KEY_PURPOSE
from cube.trust.joining.keyring import GOSSIP_PURPOSE, first_gossip_key
from tests.fakes.keys import NODE_KEYS
from tests.fakes.served import Served, served

SECRET = b"j" * 16


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    """Yield the API of a cluster that has a CA and a join token."""
    async with served() as found:
        ca = X509Certificates()
        ca_key = ca.make_key()
        init = c.InitTrust(
            ca.make_ca(ClusterId("cluster-1"), ca_key, found.clock.now_ms()),
            seal_envelope(NODE_KEYS.cluster_key, CA_KEY_PURPOSE, ca_key.encode()),
            secret_hash(SECRET),
            first_gossip_key(NODE_KEYS, seal_envelope),
        )
        assert found.world.do(init) == Done()
        yield found


async def post(api: Served, path: str, body: Any = None, key: str = "") -> tuple[int, Any]:
    headers = {"Idempotency-Key": key} if key else {}
    async with api.client.post(path, json=body, headers=headers) as response:
        return response.status, await response.json()


async def get(api: Served, path: str) -> tuple[int, Any]:
    async with api.client.get(path) as response:
        return response.status, await response.json()


@pytest.mark.parametrize("role", list(TokenRole))
async def test_new_token_has_the_requested_role_and_its_secret_is_shown_only_once(
    api: Served, role: TokenRole
) -> None:
    status, created = await post(api, "/v1/tokens", {"role": role.value, "description": "CI"})
    assert (status, created["role"], created["expires_at"]) == (201, role.value, None)
    header = f"Bearer {created['token']}"
    assert identify(header, None, api.world.state.trust, 0).kind is CallerKind(role.value)
    _, listed = await get(api, "/v1/tokens")
    assert [token["description"] for token in listed["items"]] == ["CI"]
    secret = created["token"].rpartition("_")[2]
    assert secret not in str(listed)
    assert secret not in str(await get(api, f"/v1/tokens/{created['id']}"))
    async with api.client.delete(f"/v1/tokens/{created['id']}") as response:
        assert (response.status, (await response.json())["changed"]) == (200, True)
    assert not api.world.state.trust.tokens
    async with api.client.delete(f"/v1/tokens/{created['id']}") as response:
        assert response.status == 404


async def test_token_created_with_a_lifetime_has_an_expiry_time(api: Served) -> None:
    _, created = await post(api, "/v1/tokens", {"role": "viewer", "lifetime": "1h"})
    record = api.world.state.trust.tokens[created["id"]]
    assert record.expires_at_ms == record.created_at_ms + 3_600_000
    assert created["expires_at"] is not None


async def test_creating_a_token_twice_with_the_same_idempotency_key_returns_the_same_secret(
    api: Served,
) -> None:
    """A client may retry a request whose outcome is unknown.

    If the retry returned a different secret, the client would receive an invalid token.
    """
    body = {"role": "deployer"}
    first = await post(api, "/v1/tokens", body, "key-1")
    again = await post(api, "/v1/tokens", body, "key-1")
    other = await post(api, "/v1/tokens", body, "key-2")
    assert first == again
    assert other[1]["token"] != first[1]["token"]
    assert len(api.world.state.trust.tokens) == 2
    for _, created in (first, other):
        token = parse_api_token(created["token"])
        record = api.world.state.trust.tokens[token.id]
        assert secret_matches(token.secret, record.hash) and record.key == token_key(token.secret)
    status, _ = await post(api, "/v1/tokens", {"role": "operator"}, "key-1")
    assert status == 409
    joins = [await post(api, "/v1/cluster/join-tokens", {}, key="key-3") for _ in range(2)]
    assert joins[0][1]["token"] == joins[1][1]["token"]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({}, "role"),
        ({"role": "root"}, "role"),
        ({"role": "viewer", "lifetime": "soon"}, "lifetime"),
        ({"role": "viewer", "lifetime": 0}, "lifetime"),
        ({"role": "viewer", "lifetime": "87601h"}, "lifetime"),
        ({"role": "viewer", "description": "x" * 201}, "description"),
        ({"role": "viewer", "description": "a\nb"}, "description"),
        ({"role": "viewer", "scope": "x"}, "scope"),
        ([], "object"),
    ],
)
async def test_invalid_token_request_is_rejected_and_changes_nothing(
    api: Served, body: Any, expected: str
) -> None:
    before = api.world.state
    status, problem = await post(api, "/v1/tokens", body)
    assert status in (400, 422)
    assert expected in str(problem)
    assert api.world.state is before or api.world.state.trust is before.trust


async def test_join_tokens_can_be_created_listed_and_removed(api: Served) -> None:
    status, created = await post(api, "/v1/cluster/join-tokens", {})
    assert (status, created["uses"], created["needed"]) == (201, 1, False)
    token = parse_join_token(created["token"])
    trust = api.world.state.trust
    assert token.fingerprint == X509Certificates().fingerprint(trust.ca_certificate_pem)
    first, record = trust.join_tokens
    assert secret_matches(token.secret, record.hash) and record.id == created["id"]
    assert record.expires_at_ms == record.created_at_ms + 3_600_000
    assert secret_matches(SECRET, first.hash)  # the original join token is still valid
    api.world.do(c.UseJoinToken(record.hash, NodeId("gone")))
    _, listed = await get(api, "/v1/cluster/join-tokens")
    assert token.secret.hex() not in str(listed)
    by_id = {
        item["id"]: (item["status"], item["uses"], item["used_by"]) for item in listed["items"]
    }
    first_id = join_token_id(secret_hash(SECRET))
    assert by_id == {created["id"]: ("used_up", 1, ["gone"]), first_id: ("valid", None, [])}
    for id_ in by_id:
        async with api.client.delete(f"/v1/cluster/join-tokens/{id_}") as response:
            assert response.status == 200
    assert (await get(api, "/v1/cluster/join-tokens"))[1]["items"] == []
    async with api.client.delete(f"/v1/cluster/join-tokens/{created['id']}") as response:
        assert response.status == 404


async def test_join_token_rotation_replaces_all_join_tokens_with_one_new_token(
    api: Served,
) -> None:
    await post(api, "/v1/cluster/join-tokens", {})
    body = {"lifetime": None, "uses": None, "description": "rack 7", "rotate": True}
    _, created = await post(api, "/v1/cluster/join-tokens", body)
    assert (created["expires_at"], created["uses"]) == (None, None)
    [record] = api.world.state.trust.join_tokens
    assert (record.description, record.expires_at_ms, record.uses) == ("rack 7", None, None)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({"lifetime": "soon"}, "lifetime"),
        ({"lifetime": 0}, "lifetime"),
        ({"uses": 0}, "1 to 250 uses"),
        ({"uses": 1.5}, "uses"),
        ({"uses": 251}, "1 to 250 uses"),
        ({"description": "a\nb"}, "description"),
        ({"role": "node"}, "role"),
    ],
)
async def test_invalid_join_token_request_is_rejected_and_changes_nothing(
    api: Served, body: Any, expected: str
) -> None:
    status, problem = await post(api, "/v1/cluster/join-tokens", body)
    assert status in (400, 422)
    assert expected in str(problem)
    assert len(api.world.state.trust.join_tokens) == 1  # the cluster's first token


async def test_key_rotation_stores_the_new_gossip_key_in_encrypted_form(api: Served) -> None:
    _, changed = await post(api, "/v1/cluster/rotate-keys")
    new = api.world.state.trust.gossip_keys[-1]
    assert new.id == changed["key"]
    opened = open_envelope(NODE_KEYS.cluster_key, GOSSIP_PURPOSE, new.sealed)
    assert key_id(opened) == new.id
