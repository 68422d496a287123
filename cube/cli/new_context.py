"""Check a login with the cluster, and save it as the current context."""

import contextlib
import tempfile
from collections.abc import Iterator, Sequence

from cube.cli.confirm import confirm
from cube.cli.exits import CONFLICT, FAILED, FORBIDDEN, USAGE, CommandError, clean
from cube.cli.output import note
from cube.cli.target import is_ssh, with_nodes
from cube.client.client import Client
from cube.client.clustertime import now_ms
from cube.client.contexts import NAME, Context, Contexts
from cube.client.credentials import Credentials
from cube.client.errors import ApiProblem, ClientError
from cube.client.ssh import parse_destination
from cube.client.transport import parse_address


def check_context_name(name: str | None) -> None:
    if name is not None and not NAME.fullmatch(name):
        raise CommandError(USAGE, f"invalid context name: {name}")


def save_context(
    contexts: Contexts,
    addresses: Sequence[str],
    ca_pem: str,
    token: str,
    name: str | None,
    *,
    yes: bool,
    token_id: str = "",
) -> Context:
    """Check the token at the first address, then save the context and make it current.

    `token_id` identifies a token that was created for this login, and is removed if the login fails.
    May raise CommandError or ClientError.
    """
    with writing(contexts), tempfile.NamedTemporaryFile("w", suffix=".crt") as ca:
        ca.write(ca_pem)
        ca.flush()
        credentials = Credentials(token=token or None, ca_file=ca.name if ca_pem else None)
        with Client(addresses[:1], credentials) as client:
            try:
                context = _new_context(contexts, client, addresses, name, yes=yes)
                contexts.save(context, ca_pem, token)
            except BaseException:
                if token_id:
                    with contextlib.suppress(ClientError):
                        client.remove_token(token_id)
                raise
        contexts.use(context.name)
    return context


def store(contexts: Contexts, context: Context) -> None:
    """Save an existing context's new addresses, and make it current."""
    with writing(contexts):
        contexts.learn(context)
        contexts.use(context.name)


@contextlib.contextmanager
def writing(contexts: Contexts) -> Iterator[None]:
    """Convert a failure to write the contexts to a CommandError."""
    try:
        yield
    except OSError as error:
        where = error.filename or contexts.directory
        raise CommandError(FAILED, f"cannot write {where}: {error.strerror}") from None


def _new_context(
    contexts: Contexts, client: Client, addresses: Sequence[str], name: str | None, *, yes: bool
) -> Context:
    try:
        status = client.status()
    except ApiProblem as problem:
        if problem.code != "unauthenticated":
            raise
        raise CommandError(
            FORBIDDEN,
            "the API token is not valid for this cluster",
            problem.detail,
            "cube token create    creates one; run it on a cluster node",
        ) from None
    chosen = name or _choose_name(contexts, status.cluster_name, status.cluster_id, addresses[0])
    known = contexts.get(chosen)
    if known is not None and known.cluster_id != status.cluster_id:
        loss = f"it belongs to another cluster ({known.addresses[0]}), and its saved token would be deleted"
        hint = "a different --context name, or the same command with --yes"
        confirm(f"replace context {chosen}", [loss], yes=yes, hint=hint)
        known = None
    context = Context(
        name=chosen,
        addresses=merged_addresses(addresses, () if known is None else known.addresses),
        cluster_id=status.cluster_id,
        cluster_name=status.cluster_name,
        learned_at_ms=now_ms(),
    )
    try:
        return with_nodes(context, client)
    except ClientError as error:
        note(f"the cluster's other nodes are not known yet: {clean(str(error))}")
        return context


def merged_addresses(new: Sequence[str], old: Sequence[str]) -> tuple[str, ...]:
    """Return the new addresses, followed by the old ones that they do not replace.

    An ssh:// address replaces the one of the same host, and a direct address all direct ones.
    """
    by_host: dict[object, str] = {}
    for address in (*new, *(old if is_ssh(new[0]) else filter(is_ssh, old))):
        host: object = address
        with contextlib.suppress(ValueError):
            if is_ssh(address):
                destination = parse_destination(address)
                host = destination.host, destination.port
        by_host.setdefault(host, address)
    return tuple(by_host.values())


def _choose_name(contexts: Contexts, cluster_name: str, cluster_id: str, address: str) -> str:
    """Return the cluster's name, or the host's if another cluster's context already has that name."""
    found = parse_destination(address) if is_ssh(address) else parse_address(address)
    host = found.host.replace(":", "-").strip("-")
    for candidate in (cluster_name, host):
        known = contexts.get(candidate)
        if NAME.fullmatch(candidate) and (known is None or known.cluster_id == cluster_id):
            return candidate
    raise CommandError(
        CONFLICT,
        f"the context names {cluster_name} and {host} are already used for other clusters",
        hint=f"cube login {address} --context NAME",
    )
