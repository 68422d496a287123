"""Tests for the short-lived, single-use codes that `cube ui` uses to sign in to the dashboard."""

from typing import Any

import pytest

from cube.api.security.sign_in_codes import CODE_LIFETIME_MS, CODES_MAX, SignInCodes
from cube.model import commands as c
from cube.model.security.trust import TokenRole
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, bearer
from tests.unit.api.passing import create_token, forwarding_access

VIEWER = bearer(IDS["viewer"])


async def post(
    api: Served, path: str, body: Any = None, headers: dict[str, str] | None = None
) -> tuple[int, dict[str, Any]]:
    async with api.client.post(path, json=body, headers=headers) as response:
        assert response.headers["Cache-Control"] == "no-store"
        return response.status, await response.json()


async def test_sign_in_code_can_be_exchanged_for_the_token_only_once() -> None:
    async with served(access=forwarding_access()) as api:
        api.world.do(create_token(TokenRole.VIEWER))
        assert (await post(api, "/v1/sign-in/codes"))[0] == 401
        status, created = await post(api, "/v1/sign-in/codes", headers=VIEWER)
        assert (status, created["expires_in"]) == (200, CODE_LIFETIME_MS / 1000)
        found = await post(api, "/v1/sign-in", {"code": created["code"]})
        assert found == (200, {"token": VIEWER["Authorization"].partition(" ")[2]})
        status, problem = await post(api, "/v1/sign-in", {"code": created["code"]})
        assert (status, problem["hint"]) == (409, "run cube ui to get a new link")


@pytest.mark.parametrize("end", ["time", "token"])
async def test_sign_in_code_is_rejected_after_expiry_or_token_removal(end: str) -> None:
    async with served(access=forwarding_access()) as api:
        api.world.do(create_token(TokenRole.VIEWER))
        _, created = await post(api, "/v1/sign-in/codes", headers=VIEWER)
        if end == "time":
            api.clock.wall_ms = api.shared.now_ms() + CODE_LIFETIME_MS
        else:
            api.world.do(c.RemoveToken(IDS["viewer"]))
        status, _ = await post(api, "/v1/sign-in", {"code": created["code"]})
        assert status == 409


async def test_sign_in_code_is_empty_when_authentication_is_disabled() -> None:
    async with served() as api:
        empty = {"code": "", "expires_in": 0, "site": ""}
        assert await post(api, "/v1/sign-in/codes") == (200, empty)


def test_oldest_unused_sign_in_code_is_dropped_when_the_limit_is_reached() -> None:
    codes = SignInCodes()
    created = [codes.make(f"t{number}", 0) for number in range(CODES_MAX + 1)]
    assert codes.take(created[0], 0) is None
    assert codes.take(created[1], 0) == "t1"
    assert codes.take(created[-1], 0) == f"t{CODES_MAX}"
    assert codes.take("\ud800", 0) is None


def test_flood_of_sign_in_codes_does_not_evict_codes_of_other_tokens() -> None:
    codes = SignInCodes()
    code = codes.make("operator", 0)
    for _ in range(CODES_MAX):
        codes.make("pipeline", 0)
    assert codes.take(code, 0) == "operator"
