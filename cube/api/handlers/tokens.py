"""Handlers for /v1/tokens, which manage API tokens. A token's secret is shown only on creation."""

import msgspec

from cube.api import query
from cube.api.bodies import Duration, read_empty_body, read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem, invalid
from cube.api.render import rfc3339
from cube.model import commands, token_traces
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done
from cube.model.security.trust import (
    DESCRIPTION_CHARS_MAX,
    RevokeTokens,
    TokenRecord,
    TokenRole,
    format_api_token,
    secret_hash,
)
from cube.model.units import parse_duration_ms
from cube.model.views.access import TokenChanged, TokenMade, TokenRemoved, TokenView
from cube.model.views.answers import Page


class TokenBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to create an API token. Without a `lifetime`, the token is valid until it is removed."""

    role: TokenRole
    lifetime: Duration | None = None
    description: str = ""
    app: str = ""  # if set, the token is restricted to this application


class RevokeBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to revoke tokens. The caller's token and the API token ids in `keep` stay valid."""

    keep: tuple[str, ...] = ()


async def list_tokens(call: Call) -> Reply[Page[TokenView]]:
    """List the API tokens that have not expired, without their secrets."""
    tokens = _valid_tokens(call).values()
    page, following = query.sorted_page(tokens, lambda token: token.id, call.query)
    return call.json(Page(tuple(map(_view, page)), following, call.state.index))


def _valid_tokens(call: Call) -> dict[str, TokenRecord]:
    now_ms = call.api.now_ms()
    return {id_: one for id_, one in call.state.trust.tokens.items() if not one.is_expired(now_ms)}


def _view(token: TokenRecord) -> TokenView:
    return TokenView(
        id=token.id,
        role=token.role.value,
        description=token.description,
        created_at=rfc3339(token.created_at_ms),
        expires_at=rfc3339(token.expires_at_ms),
        app=token.app,
        used_at=rfc3339(token.used_at_ms),
    )


async def show_token(call: Call) -> Reply[TokenView]:
    """Show an API token, without its secret."""
    token = _valid_tokens(call).get(call.path("name"))
    if token is None:
        raise Problem("not_found", "there is no such token", hint="cube token ls")
    return call.json(_view(token))


async def create_token(call: Call) -> Reply[TokenMade]:
    """Create an API token. Its secret appears only in this response.

    Instead of a token, the caller may present the certificate of the node that it is calling.
    """
    body, data = await read_json(call, TokenBody)
    check_description(body.description)
    token = call.api.tokens.api_token(call.secret_seed)
    command = commands.CreateToken(
        token.id,
        secret_hash(token.secret),
        body.role,
        lifetime_ms(body.lifetime),
        body.description,
        call.api.tokens.token_key(token.secret),
        body.app,
    )
    proposed = await call.propose(command, data)
    record = call.state.trust.tokens.get(token.id)
    view = TokenMade(
        id=token.id,
        token=format_api_token(token),
        role=body.role.value,
        description=body.description,
        expires_at=None if record is None else rfc3339(record.expires_at_ms),
        index=proposed.index,
    )
    return call.json(view, 201)


async def remove_token(call: Call) -> Reply[TokenRemoved]:
    """Remove an API token, stop its one-off commands, and list what it changed and could read."""
    data = await read_empty_body(call)
    id_ = call.path("name")
    if id_ not in call.state.trust.tokens:
        await call.catch_up()
    # The record is gone if the token expired long ago or the request is a retry. Assume the worst.
    unknown = TokenRecord(id=id_, hash=b"", role=TokenRole.OPERATOR)
    token = call.state.trust.tokens.get(id_, unknown)
    proposed = await call.propose(commands.RemoveToken(id_), data)
    assert isinstance(proposed.outcome, Done), proposed.outcome
    state = call.state
    actor = f"token:{id_}"
    now_ms = call.api.now_ms()
    tasks = [task for by, task in token_traces.one_offs_by_token(state) if by == id_]
    join_tokens = (one for one in state.trust.join_tokens if not one.is_expired(now_ms))
    absent = (NodeStatus.SUSPECT, NodeStatus.DOWN)
    is_operator = token.role is TokenRole.OPERATOR
    view = TokenRemoved(
        id=id_,
        changed=proposed.outcome.changed,
        index=proposed.index,
        stopping=tuple(sorted(task.name for task in tasks)),
        versions=token_traces.versions_by(state, actor),
        lingering={task.id: task.name for task in token_traces.lingering_tasks(state, actor)},
        written=tuple(token_traces.written_by(state, actor)),
        secrets=tuple(token_traces.readable_secrets(state, token)),
        jobs=tuple(sorted(job.name for job in token_traces.controlled_jobs(state, token))),
        tokens=tuple(
            sorted(one.id for one in _valid_tokens(call).values() if one.made_by == actor)
        ),
        join_tokens=tuple(one.id for one in join_tokens if one.made_by == actor),
        is_operator=is_operator,
        targets=tuple(sorted(state.notifications.targets)) if is_operator else (),
        granted_apps=tuple(
            sorted(name for name, app in state.apps.items() if is_operator and app.granted)
        ),
        absent_nodes=tuple(
            sorted(one.name for one in state.nodes.values() if one.status in absent)
        ),
    )
    return call.json(view)


async def revoke_tokens(call: Call) -> Reply[TokenChanged]:
    """Remove all join tokens and API tokens, except the caller's token and those in `keep`."""
    body, data = await read_json(call, RevokeBody)
    own = call.identity.token_id
    await call.catch_up()
    keep = sorted({own, *body.keep} & call.state.trust.tokens.keys())
    proposed = await call.propose(RevokeTokens(tuple(keep)), data)
    assert isinstance(proposed.outcome, Done), proposed.outcome
    return call.json(TokenChanged(own, proposed.outcome.changed, proposed.index))


def check_description(text: str) -> None:
    """Raise Problem if a token's description is too long or not printable."""
    if len(text) > DESCRIPTION_CHARS_MAX or not text.isprintable():
        raise invalid(
            "description", f"must be at most {DESCRIPTION_CHARS_MAX} printable characters"
        )


def lifetime_ms(given: str | float | None) -> int | None:
    """Parse a token's lifetime, where None means no expiry. Raise Problem if it is invalid."""
    if given is None:
        return None
    try:
        return parse_duration_ms(given)
    except ValueError as error:
        raise invalid("lifetime", str(error)) from None
