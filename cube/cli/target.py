"""Choose the cluster that a command talks to.

An explicit address takes precedence, followed by the context and then the local agent's cluster. If
the local agent is down, its cluster is reached through other nodes.
"""

import contextlib
import os
from collections.abc import Collection
from typing import TYPE_CHECKING

import msgspec

from cube.cli.exits import NOT_FOUND, CommandError
from cube.cli.output import note
from cube.client.clustertime import now_ms
from cube.client.contexts import ADDRESSES_MAX, Context, Contexts
from cube.client.credentials import Credentials, find
from cube.client.errors import ClientError
from cube.client.transport import parse_address
from cube.model.parsing.addresses import is_loopback, join_address, with_host

if TYPE_CHECKING:
    from cube.client.client import Client

# the context for the agent on this machine
LOCAL_CONTEXT = Context(name="", addresses=("127.0.0.1:7700",))
# Refresh the cached node list hourly, since each refresh adds a few milliseconds to a command.
REFRESH_INTERVAL_MS = 3_600_000


class Target(msgspec.Struct, frozen=True):
    """The addresses of the chosen cluster.

    `origin` describes where the addresses came from, and is empty for the default. `context`
    supplies the CA and token.
    """

    addresses: tuple[str, ...]
    origin: str
    context: Context | None = None


def choose(contexts: Contexts, *, addr: str | None, context_name: str | None) -> Target:
    """Choose the target from the flags, then the environment, then the current context.

    Raise CommandError if the named context does not exist.
    """
    env = os.environ
    name = context_name or env.get("CUBE_CONTEXT") or contexts.current()
    context = contexts.get(name) if name else None
    text = addr or ("" if context_name else env.get("CUBE_ADDR", ""))
    given = tuple(part.strip() for part in text.split(",") if part.strip())
    if name and context is None and (context_name or (env.get("CUBE_CONTEXT") and not given)):
        known = ", ".join(contexts.names())
        raise CommandError(
            NOT_FOUND,
            f"there is no context {name}",
            f"known: {known}" if known else "",
            "cube login HOST    creates one",
        )
    if given:
        uses_context = context is not None and (
            bool(context_name) or _may_belong_to(given, context)
        )
        return Target(given, "--addr" if addr else "CUBE_ADDR", context if uses_context else None)
    if context is not None:
        return Target(context.addresses, f"context {context.name}", context)
    return Target((contexts.here() or LOCAL_CONTEXT).addresses, "")


def _may_belong_to(addresses: tuple[str, ...], context: Context) -> bool:
    """Return True if the addresses may belong to the context's cluster.

    Known addresses are accepted. Unknown remote addresses are also accepted, because they must
    still pass TLS verification. Unknown loopback addresses are rejected, because a local agent
    keeps its credentials in its own data directory and `cube dev` does not use credentials.
    """
    known = {_host_and_port(address) for address in context.addresses}
    return any(
        _host_and_port(address) in known or not is_loopback(_host_and_port(address)[0])
        for address in addresses
    )


def leads_to(address: str, others: Collection[str]) -> bool:
    """Return True if the address is one of `others`, or logs in to one's host through ssh."""
    if _host_and_port(address) in map(_host_and_port, others):
        return True
    if not is_ssh(address):
        return False
    from cube.client.ssh import dialled_address, parse_destination

    destination = parse_destination(address)
    hosts = {_host_and_port(other)[0] for other in others}
    return not hosts.isdisjoint((destination.host, dialled_address(destination)))


def _host_and_port(address: str) -> tuple[str, int]:
    """Return what identifies an address. The host of an ssh:// address is its whole URL."""
    try:
        found = parse_address(address)
    except ValueError:  # the client reports invalid addresses later
        return "", 0
    return found.ssh or found.host, found.port


def credentials(
    contexts: Contexts, target: Target, *, token: str | None, ca_file: str | None
) -> Credentials:
    """Return the credentials from the flags, the environment, the context or the data directory.

    A context's token is sent only to servers whose certificates are signed by the context's CA.
    """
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
    """Record which node responded, and refresh the context's node list if it is stale.

    The next command tries that node first, except that the local agent always takes precedence.
    """
    if not client.has_answered:
        return
    answered = _host_and_port(str(client.address))
    if not target.origin:
        if answered != _host_and_port(target.addresses[0]):
            note(f"this machine's agent is not available; using {join_address(*answered)} instead")
        context = contexts.here() or LOCAL_CONTEXT
    else:
        for address in target.addresses:
            if _host_and_port(address) == answered:
                contexts.note_answer(target.addresses, address)
        if target.context is None or target.addresses != target.context.addresses:
            return
        context = target.context
    if not 0 <= now_ms() - context.learned_at_ms < REFRESH_INTERVAL_MS:
        learn(contexts, context, client)


def learn(contexts: Contexts, context: Context, client: Client) -> None:
    """Cache the cluster's node addresses, so that later commands can fail over to them."""
    with contextlib.suppress(ClientError):
        found = with_nodes(context, client)
        contexts.learn(msgspec.structs.replace(found, learned_at_ms=now_ms()))


def with_nodes(context: Context, client: Client) -> Context:
    """Return the context with the cluster's node addresses appended to the user-supplied ones.

    ssh:// addresses are kept. If there are no others, nothing is added, because the nodes' ports are
    probably closed to this machine. May raise ClientError.
    """
    typed = next((address for address in context.addresses if not is_ssh(address)), None)
    if typed is None:
        return context
    is_local = is_loopback(_host_and_port(typed)[0])
    nodes = sorted(client.nodes(), key=lambda node: (node.role == "learner", node.name))
    nodes = [node for node in nodes if node.status != "left"]
    advertised = [node.http_address for node in nodes]
    public = [with_host(node.http_address, node.public) for node in nodes]
    # A user who typed an address that is not public is on the nodes' own network.
    private = {*map(_host_and_port, advertised)} - {*map(_host_and_port, public)}
    others = [
        f"{client.address.scheme}://{address}"
        for address in (advertised if is_local or _host_and_port(typed) in private else public)
        if _host_and_port(address) != _host_and_port(typed)
        and (is_local or not is_loopback(_host_and_port(address)[0]))
    ]
    kept = [address for address in context.addresses if address == typed or is_ssh(address)]
    return msgspec.structs.replace(context, addresses=(*kept, *others[: ADDRESSES_MAX - 1]))


def is_ssh(address: str) -> bool:
    return address.strip().startswith("ssh://")
