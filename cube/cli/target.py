"""Which cluster a command asks: the one that was named, else the context's, else that of this machine's
agent, also after the agent has died."""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING

import msgspec

from cube.cli.exits import NOT_FOUND, CommandError
from cube.cli.output import note
from cube.client.clustertime import now_ms
from cube.client.contexts import ADDRESSES_MAX, Context, Contexts
from cube.client.credentials import Credentials, find
from cube.client.errors import ClientError
from cube.client.transport import parse_address
from cube.model.parsing.addresses import is_loopback, join_address

if TYPE_CHECKING:
    from cube.client.client import Client

HERE = Context(name="", addresses=("127.0.0.1:7700",))  # this machine's agent
LEARN_EVERY_MS = 3_600_000  # nodes come and go; asking takes some milliseconds of a command


class Target(msgspec.Struct, frozen=True):
    """`said_by`: where the addresses are from, for people; empty: nobody said any. `context`: whose CA and
    token are used."""

    addresses: tuple[str, ...]
    said_by: str
    context: Context | None = None


def choose(contexts: Contexts, *, addr: str | None, context_name: str | None) -> Target:
    """A flag, then the environment, then the context in use. Raises CommandError for a context that there
    is not."""
    env = os.environ
    name = context_name or env.get("CUBE_CONTEXT") or contexts.current()
    context = contexts.get(name) if name else None
    text = addr or ("" if context_name else env.get("CUBE_ADDR", ""))
    given = tuple(part.strip() for part in text.split(",") if part.strip())
    if name and context is None and (context_name or (env.get("CUBE_CONTEXT") and not given)):
        known = ", ".join(contexts.names())
        raise CommandError(
            NOT_FOUND, f"there is no context {name}", f"known: {known}" if known else "",
            "cube login HOST    makes one",
        )  # fmt: skip
    if given:
        is_its = context is not None and (bool(context_name) or _may_be(given, context))
        return Target(given, "--addr" if addr else "CUBE_ADDR", context if is_its else None)
    if context is not None:
        return Target(context.addresses, f"context {context.name}", context)
    return Target((contexts.here() or HERE).addresses, "")


def _may_be(addresses: tuple[str, ...], context: Context) -> bool:
    """Of its cluster: known ones, or new ones elsewhere, which have to prove it. What is on this machine
    has a data directory of its own, or none, as `cube dev` has it."""
    known = {_place(address) for address in context.addresses}
    return any(_place(one) in known or not is_loopback(_place(one)[0]) for one in addresses)


def _place(address: str) -> tuple[str, int]:
    try:
        found = parse_address(address)
    except ValueError:  # told by who uses it
        return "", 0
    return found.host, found.port


def credentials(
    contexts: Contexts, target: Target, *, token: str | None, ca_file: str | None
) -> Credentials:
    """Given or in the environment, else the context's, else what this user's data directory has. A
    context's token is only for whom its CA vouches for."""
    context = target.context
    if context is None or ca_file or os.environ.get("CUBE_CACERT"):
        return find(os.environ, token=token, ca_file=ca_file)
    given = token or os.environ.get("CUBE_TOKEN") or None
    return Credentials(
        token=given or contexts.token(context.name),
        ca_file=contexts.ca_file(context.name),
        is_found=given is None,
    )


def remember(contexts: Contexts, target: Target, client: Client) -> None:
    """Who answered is asked first next time, though this machine's agent always comes before others. The
    context knows the cluster's other nodes."""
    if not client.has_answered:
        return
    answered = client.address.host, client.address.port
    if not target.said_by:
        if answered != _place(target.addresses[0]):
            note(f"this machine's agent is not available; {join_address(*answered)} answered")
        context = contexts.here() or HERE
    else:
        for address in target.addresses:
            if _place(address) == answered:
                contexts.note_answer(target.addresses, address)
        if target.context is None or target.addresses != target.context.addresses:
            return
        context = target.context
    if not 0 <= now_ms() - context.learned_at_ms < LEARN_EVERY_MS:
        learn(contexts, context, client)


def learn(contexts: Contexts, context: Context, client: Client) -> None:
    """Commands go on with these nodes if those that they ask first are down."""
    with contextlib.suppress(ClientError):
        found = with_nodes(context, client)
        contexts.learn(msgspec.structs.replace(found, learned_at_ms=now_ms()))


def with_nodes(context: Context, client: Client) -> Context:
    """Its addresses are the one that was typed, and the cluster's nodes'. Raises ClientError."""
    typed = context.addresses[0]
    is_here = is_loopback(_place(typed)[0])
    nodes = sorted(client.nodes(), key=lambda node: (node.role == "learner", node.name))
    others = [
        f"{client.address.scheme}://{node.http_address}"
        for node in nodes
        if node.status != "left"
        and _place(node.http_address) != _place(typed)
        and (is_here or not is_loopback(_place(node.http_address)[0]))
    ]
    return msgspec.structs.replace(context, addresses=(typed, *others)[:ADDRESSES_MAX])
