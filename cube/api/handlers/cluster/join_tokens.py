"""Handlers for /v1/cluster/join-tokens, which manage the tokens that let hosts join.

A token's secret is shown only when the token is created.
"""

from typing import Annotated

import msgspec

from cube.api import query
from cube.api.bodies import Duration, read_empty_body, read_json, within
from cube.api.call import Call, Reply
from cube.api.handlers.tokens import check_description, lifetime_ms
from cube.api.render import rfc3339
from cube.model import commands
from cube.model.cluster import ClusterState
from cube.model.outcome import Done
from cube.model.security.join_tokens import JoinTokenRecord, join_token_id
from cube.model.security.trust import format_join_token, secret_hash
from cube.model.views.access import JoinTokenMade, JoinTokenView, TokenChanged
from cube.model.views.answers import Page


class JoinTokenBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to create a join token.

    A null `lifetime` means that the token never expires, and a null `uses` allows any number of
    nodes. `rotate` revokes all older join tokens.
    """

    lifetime: Duration | None = "1h"
    uses: Annotated[int | None, within(1)] = 1
    description: str = ""
    rotate: bool = False


async def list_join_tokens(call: Call) -> Reply[Page[JoinTokenView]]:
    """List join tokens, without their secrets."""
    tokens = call.state.trust.join_tokens
    page, following = query.sorted_page(tokens, lambda token: token.id, call.query)
    views = tuple(_view(call.state, token, call.api.now_ms()) for token in page)
    return call.json(Page(views, following, call.state.index))


def _view(state: ClusterState, token: JoinTokenRecord, now_ms: int) -> JoinTokenView:
    status = "valid"
    if token.is_expired(now_ms):
        status = "expired"
    elif token.is_used_up:
        status = "used_up"
    return JoinTokenView(
        id=token.id,
        status=status,
        description=token.description,
        created_at=rfc3339(token.created_at_ms),
        created_by=token.made_by,
        expires_at=rfc3339(token.expires_at_ms),
        uses=token.uses,
        used_by=tuple(map(state.name_of_node, token.used_by)),
    )


async def create_join_token(call: Call) -> Reply[JoinTokenMade]:
    """Create a token that lets hosts join the cluster. Its secret appears only in this response."""
    body, data = await read_json(call, JoinTokenBody)
    check_description(body.description)
    token = call.api.tokens.join_token(call.secret_seed)
    command = commands.CreateJoinToken(
        secret_hash(token.secret),
        lifetime_ms(body.lifetime),
        body.uses,
        body.description,
        ends_others=body.rotate,
    )
    proposed = await call.propose(command, data)
    id_ = join_token_id(command.hash)
    record = next(
        (candidate for candidate in call.state.trust.join_tokens if candidate.id == id_), None
    )
    node = call.state.nodes.get(call.api.cluster.node_id())
    view = JoinTokenMade(
        id=id_,
        token=format_join_token(token),
        join=None if node is None else node.facts.http_address,
        needed=call.api.access.tokens,
        expires_at=None if record is None else rfc3339(record.expires_at_ms),
        uses=body.uses,
        index=proposed.index,
    )
    return call.json(view, 201)


async def remove_join_token(call: Call) -> Reply[TokenChanged]:
    """Remove a join token."""
    data = await read_empty_body(call)
    id_ = call.path("name")
    proposed = await call.propose(commands.RemoveJoinToken(id_), data)
    assert isinstance(proposed.outcome, Done), proposed.outcome
    return call.json(TokenChanged(id_, proposed.outcome.changed, proposed.index))
