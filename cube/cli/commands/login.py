"""The `cube login` command, which saves a remote cluster as one of the user's contexts."""

from __future__ import annotations

import os
import sys

import click

from cube.cli.commands.context import warn_about_overriding_variables
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import CONFLICT, FAILED, FORBIDDEN, USAGE, CommandError, clean
from cube.cli.output import note
from cube.cli.tokenfile import read_token, validate_token
from cube.client.client import Client
from cube.client.clustertime import now_ms
from cube.client.contexts import NAME, Context, Contexts
from cube.client.credentials import Credentials
from cube.client.errors import ApiProblem, ClientError
from cube.client.introduction import fingerprint, format_fingerprint, introduce, read_fingerprint
from cube.client.transport import parse_address
from cube.model.units import plural


@command("login")
@click.argument("host", metavar="HOST[:PORT]")
@click.option(
    "--fingerprint",
    "expected",
    metavar="SHA256",
    help="Expected fingerprint of the cluster's CA, in place of the question.",
)
@yes_option
def login(settings: Settings, host: str, expected: str | None, yes: bool) -> None:
    """Log in to a cluster and make it the current context.

    The cluster's address, CA and token are saved. HOST can be any node, and the other nodes are
    discovered automatically. The token is read from --token, --token-file, CUBE_TOKEN or standard
    input, or else you are prompted for it. The context is named after the cluster unless --context
    is given.
    """
    try:
        introduction = introduce(parse_address(host))
    except ValueError as error:
        raise CommandError(USAGE, str(error), hint="cube login 10.0.0.1") from None
    token = ""
    if introduction.ca_pem:
        _check_ca(introduction.address, introduction.ca_pem, expected)
        given = settings.token or os.environ.get("CUBE_TOKEN") or read_token("-", "API token")
        token = validate_token(given)
    elif expected:
        raise CommandError(
            FORBIDDEN,
            f"{introduction.address} has no CA: it speaks plain HTTP",
            "nothing was sent to it",
        )
    elif (settings.token or os.environ.get("CUBE_TOKEN")) and not parse_address(host).scheme:
        # A man in the middle could pose as a plain HTTP server, and the next command would send the
        # token to it.
        raise CommandError(
            FORBIDDEN,
            f"{introduction.address} speaks plain HTTP, and there is an API token",
            "nothing was sent to it",
            f"cube login {introduction.address}    to send it unencrypted",
        )
    contexts = Contexts(os.environ)
    try:
        context = _save_context(
            contexts, introduction.address, introduction.ca_pem, token, settings.context, yes=yes
        )
    except OSError as error:
        where = error.filename or contexts.directory
        raise CommandError(FAILED, f"cannot write {where}: {error.strerror}") from None
    others = len(context.addresses) - 1
    known = f"; knows {plural(others, 'more node')}" if others else ""
    note(f"logged in to {context.name}{known}")
    if not introduction.ca_pem:
        note("it speaks plain HTTP: whoever is in between can read and change everything")
    warn_about_overriding_variables()
    note("next: cube status")


def _check_ca(address: str, ca_pem: str, expected: str | None) -> None:
    """Verify the CA against `expected` or by asking the user. Raise CommandError on failure."""
    digits = fingerprint(ca_pem)
    if expected is not None:
        try:
            wanted = read_fingerprint(expected)
        except ValueError as error:
            raise CommandError(USAGE, f"--fingerprint: {error}") from None
        if wanted != digits:
            raise CommandError(
                FORBIDDEN,
                f"{address} has another CA than expected",
                f"its fingerprint is {format_fingerprint(digits)}; nothing was sent to it",
            )
        return
    note(f"The CA of the cluster at {address} has the fingerprint\n  {format_fingerprint(digits)}")
    note("On a node of the cluster, `cube context show` prints the same.")
    if not sys.stdin.isatty():
        raise CommandError(
            USAGE,
            "there is no terminal to ask whether this is your cluster",
            hint=f"cube login {address} --fingerprint {digits}    once you have compared it",
        )
    if not click.confirm("Is this your cluster?", err=True):
        raise CommandError(FAILED, "nothing was kept, and nothing was sent to it")


def _save_context(
    contexts: Contexts, address: str, ca_pem: str, token: str, name: str | None, *, yes: bool
) -> Context:
    """Check the token with the cluster, then save the context and make it current.

    May raise OSError, CommandError or ClientError.
    """
    import tempfile

    from cube.cli.target import with_nodes

    with tempfile.NamedTemporaryFile("w", suffix=".crt") as ca:
        ca.write(ca_pem)
        ca.flush()
        credentials = Credentials(token=token or None, ca_file=ca.name if ca_pem else None)
        with Client([address], credentials) as client:
            try:
                status = client.status()
            except ApiProblem as problem:
                if problem.code != "unauthenticated":
                    raise
                raise CommandError(
                    FORBIDDEN,
                    "unknown API token for this cluster",
                    problem.detail,
                    "cube token create    on a node of the cluster makes one",
                ) from None
            chosen = _choose_context_name(
                contexts, status.cluster_name, status.cluster_id, address, name
            )
            context = Context(
                name=chosen,
                addresses=(address,),
                cluster_id=status.cluster_id,
                cluster_name=status.cluster_name,
                learned_at_ms=now_ms(),
            )
            try:
                context = with_nodes(context, client)
            except ClientError as error:
                note(f"the cluster's other nodes are not known yet: {clean(str(error))}")
    known = contexts.get(chosen)
    if known is not None and known.cluster_id != context.cluster_id:
        loss = (
            f"it belongs to another cluster, at {known.addresses[0]}, whose token would be deleted"
        )
        hint = "another name for --context, or the same command with --yes"
        confirm(f"replace context {chosen}", [loss], yes=yes, hint=hint)
    contexts.save(context, ca_pem, token)
    contexts.use(chosen)
    return context


def _choose_context_name(
    contexts: Contexts, cluster_name: str, cluster_id: str, address: str, name: str | None
) -> str:
    """Choose a name for the context.

    Use `name` if it is given, and otherwise the cluster's name. If that name is already taken by
    the context of a different cluster, use the host name instead.
    """
    if name is not None:
        if not NAME.fullmatch(name):
            raise CommandError(USAGE, f"invalid name of a context: {name}")
        return name
    host = parse_address(address).host.replace(":", "-").strip("-")
    for candidate in (cluster_name, host):
        known = contexts.get(candidate)
        if NAME.fullmatch(candidate) and (known is None or known.cluster_id == cluster_id):
            return candidate
    raise CommandError(
        CONFLICT,
        f"{cluster_name} and {host} are contexts of other clusters already",
        hint=f"cube login {address} --context NAME",
    )
