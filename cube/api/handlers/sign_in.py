"""Handlers that sign a browser in with a one-time code from `cube ui`. See sign_in_codes."""

from __future__ import annotations

import msgspec

from cube.api.bodies import read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.security.auth import CallerKind, identify, token_of
from cube.api.security.sign_in_codes import CODE_LIFETIME_MS
from cube.model.security.trust import format_api_token
from cube.model.views.access import SignedIn, SignInCode


class SignInBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    code: str


async def make_code(call: Call) -> Reply[SignInCode]:
    """Create a one-time code that signs in a browser. The code is empty if no token is required."""
    _ = await read_empty_body(call)
    if call.identity.kind is CallerKind.TRUSTED:
        return call.json(SignInCode("", 0))
    authorization = call.request.headers.get("Authorization")
    if call.identity.kind is CallerKind.NODE or authorization is None:
        raise Problem("refused", "only who has an API token can sign in a browser")
    code = call.api.sign_ins.make(format_api_token(token_of(authorization)), call.api.now_ms())
    return call.json(SignInCode(code, CODE_LIFETIME_MS / 1000))


async def sign_in(call: Call) -> Reply[SignedIn]:
    """Exchange a one-time code for the API token that was used to create the code."""
    body, _ = await read_json(call, SignInBody)
    now_ms = call.api.now_ms()
    token = call.api.sign_ins.take(body.code, now_ms)
    if token is None:
        raise Problem(
            "refused", "this link was used already, or is too old", hint="cube ui opens a new one"
        )
    try:
        _ = identify(f"Bearer {token}", None, call.state.trust, now_ms)
    except Problem:
        raise Problem("refused", "the API token of this link was removed, or has expired") from None
    return call.json(SignedIn(token))
