"""Handlers that sign a browser in with a one-time code from `cube ui`. See sign_in_codes."""

import msgspec

from cube.api.bodies import read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.forwarding import ask, check_not_forwarded
from cube.api.security.auth import CallerKind, identify, token_of
from cube.api.security.sign_in_codes import CODE_CHARS, CODE_LIFETIME_MS
from cube.model.ids import NodeId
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
        raise Problem("refused", "an API token is required to create a sign-in link")
    code = call.api.sign_ins.make(format_api_token(token_of(authorization)), call.api.now_ms())
    if site := call.state.settings.ingress.dashboard_site:
        code = f"{call.api.cluster.node_id()}_{code}"  # the site may lead to any node
    return call.json(SignInCode(code, CODE_LIFETIME_MS / 1000, site))


async def sign_in(call: Call) -> Reply[SignedIn]:
    """Exchange a one-time code for the API token that was used to create the code."""
    body, data = await read_json(call, SignInBody)
    issuer = call.state.nodes.get(NodeId(body.code[: -CODE_CHARS - 1]))
    if issuer is not None and issuer.id != call.api.cluster.node_id():
        check_not_forwarded(call, "the sign-in code was issued by another node")
        try:
            return await ask(call, issuer, "/v1/sign-in", "POST", data=data)
        except Problem:  # its message would tell a stranger the node's address
            raise Problem(
                "unavailable", "the node that created this link is not responding"
            ) from None
    now_ms = call.api.now_ms()
    token = call.api.sign_ins.take(body.code[-CODE_CHARS:], now_ms)
    if token is None:
        raise Problem(
            "refused",
            "this link has expired or was already used",
            hint="run cube ui to get a new link",
        )
    try:
        _ = identify(f"Bearer {token}", None, call.state.trust, now_ms)
    except Problem:
        raise Problem("refused", "this link's API token has expired or was removed") from None
    return call.json(SignedIn(token))
