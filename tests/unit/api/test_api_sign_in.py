"""The way from `cube ui` into a browser: a code that is worth a token, once and for a while."""

from __future__ import annotations

from typing import Any

import pytest

from cube.api.security.sign_in_codes import CODE_MS, CODES_MAX, SignInCodes
from cube.model import commands as c
from cube.model.security.trust import TokenRole
from tests.fakes.served import Served, served
from tests.unit.api.passing import create_token, passed_on_access
from tests.unit.api.test_api_auth import IDS, bearer

VIEWER = bearer(IDS["viewer"])


async def post(
    api: Served, path: str, body: Any = None, headers: dict[str, str] | None = None
) -> tuple[int, dict[str, Any]]:
    async with api.client.post(path, json=body, headers=headers) as response:
        assert response.headers["Cache-Control"] == "no-store"
        return response.status, await response.json()


async def test_a_code_becomes_the_token_once() -> None:
    async with served(access=passed_on_access()) as api:
        api.world.do(create_token(TokenRole.VIEWER))
        assert (await post(api, "/v1/sign-in/codes"))[0] == 401
        status, made = await post(api, "/v1/sign-in/codes", headers=VIEWER)
        assert (status, made["expires_in"]) == (200, CODE_MS / 1000)
        found = await post(api, "/v1/sign-in", {"code": made["code"]})
        assert found == (200, {"token": VIEWER["Authorization"].partition(" ")[2]})
        status, refused = await post(api, "/v1/sign-in", {"code": made["code"]})
        assert (status, refused["hint"]) == (409, "cube ui opens a new one")


@pytest.mark.parametrize("end", ["time", "token"])
async def test_a_code_is_worth_nothing_after(end: str) -> None:
    async with served(access=passed_on_access()) as api:
        api.world.do(create_token(TokenRole.VIEWER))
        _, made = await post(api, "/v1/sign-in/codes", headers=VIEWER)
        if end == "time":
            api.clock.wall_ms = api.shared.now_ms() + CODE_MS
        else:
            api.world.do(c.RemoveToken(IDS["viewer"]))
        status, _ = await post(api, "/v1/sign-in", {"code": made["code"]})
        assert status == 409


async def test_where_nobody_is_asked_for_a_token_there_is_no_code() -> None:
    async with served() as api:
        assert await post(api, "/v1/sign-in/codes") == (200, {"code": "", "expires_in": 0})


def test_codes_that_nobody_uses_are_bounded() -> None:
    codes = SignInCodes()
    made = [codes.make(f"t{number}", 0) for number in range(CODES_MAX + 1)]
    assert codes.take(made[0], 0) is None
    assert codes.take(made[1], 0) == "t1"
    assert codes.take(made[-1], 0) == f"t{CODES_MAX}"
    assert codes.take("\ud800", 0) is None


def test_flood_of_codes_does_not_displace_the_code_of_another_token() -> None:
    codes = SignInCodes()
    code = codes.make("operator", 0)
    for _ in range(CODES_MAX):
        codes.make("pipeline", 0)
    assert codes.take(code, 0) == "operator"
