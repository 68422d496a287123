"""The `cube login` command, which saves a remote cluster as one of the user's contexts."""

import os
import sys

import click

from cube.cli.commands.context import warn_about_overriding_variables
from cube.cli.confirm import yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, FORBIDDEN, USAGE, CommandError
from cube.cli.new_context import check_context_name, save_context
from cube.cli.output import note
from cube.cli.ssh_login import log_in_over_ssh
from cube.cli.target import is_ssh
from cube.cli.tokenfile import read_token, validate_token
from cube.client.contexts import Context, Contexts
from cube.client.introduction import fingerprint, format_fingerprint, introduce, read_fingerprint
from cube.client.ssh import parse_destination
from cube.client.transport import parse_address
from cube.model.units import plural


@command("login")
@click.argument("host", metavar="HOST[:PORT]|ssh://USER@HOST")
@click.option(
    "--fingerprint",
    "expected",
    metavar="SHA256",
    help="Verify the cluster's CA against this fingerprint instead of prompting.",
)
@yes_option
def login(settings: Settings, host: str, expected: str | None, yes: bool) -> None:
    """Log in to a cluster and make it the current context.

    The cluster's address, CA and token are saved. HOST can be any node, and the other nodes are
    discovered automatically. The token is read from --token, --token-file, CUBE_TOKEN or standard
    input, or else you are prompted for it. The context is named after the cluster unless --context
    is given.

    With ssh://USER@HOST, all commands go through ssh, so the API's port can stay closed. Root, or a
    user with sudo, needs no token. Log in through more hosts to use them when one is down.
    """
    check_context_name(settings.context)
    log_in = _log_in_through_ssh if is_ssh(host) else _log_in_directly
    context = log_in(settings, host, expected, yes=yes)
    others = len(context.addresses) - 1
    known = f"; found {plural(others, 'more node')}" if others else ""
    note(f"logged in to {context.name}{known}")
    if context.addresses[0].startswith("http://"):
        note(
            "the cluster uses plain HTTP: anyone on the network path can read and modify the traffic"
        )
    warn_about_overriding_variables()
    note("next: cube status")


def _log_in_through_ssh(
    settings: Settings, url: str, expected: str | None, *, yes: bool
) -> Context:
    try:
        destination = parse_destination(url)
    except ValueError as error:
        raise CommandError(USAGE, str(error), hint="cube login ssh://root@10.0.0.1") from None

    def check_ca(ca_pem: str, is_from_agent: bool) -> None:
        # Any account of the host can listen on a free port, so ssh alone does not vouch for a CA.
        if expected is not None or not is_from_agent:
            _check_ca(destination.url, ca_pem, expected)

    given = settings.token or os.environ.get("CUBE_TOKEN")
    return log_in_over_ssh(
        [destination],
        settings.context,
        yes=yes,
        token=validate_token(given) if given else "",
        ask_token=lambda: validate_token(read_token("-", "API token")),
        check_ca=check_ca,
    )


def _log_in_directly(settings: Settings, host: str, expected: str | None, *, yes: bool) -> Context:
    try:
        introduction = introduce(parse_address(host))
    except ValueError as error:
        hint = (
            f"cube login ssh://{host}" if "@" in host and ":" not in host else "cube login 10.0.0.1"
        )
        raise CommandError(USAGE, str(error), hint=hint) from None
    token = ""
    if introduction.ca_pem:
        _check_ca(introduction.address, introduction.ca_pem, expected)
        given = settings.token or os.environ.get("CUBE_TOKEN") or read_token("-", "API token")
        token = validate_token(given)
    elif expected:
        raise CommandError(
            FORBIDDEN,
            f"{introduction.address} has no CA because it uses plain HTTP",
            "nothing was sent to it",
        )
    elif (settings.token or os.environ.get("CUBE_TOKEN")) and not parse_address(host).scheme:
        # A man in the middle could pose as a plain HTTP server, and the next command would send the
        # token to it.
        raise CommandError(
            FORBIDDEN,
            f"{introduction.address} uses plain HTTP, which would expose your API token",
            "nothing was sent to it",
            f"cube login {introduction.address}    to send the token unencrypted",
        )
    addresses = [introduction.address]
    ca_pem = introduction.ca_pem
    return save_context(Contexts(os.environ), addresses, ca_pem, token, settings.context, yes=yes)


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
                f"{address} does not have the expected CA",
                f"its fingerprint is {format_fingerprint(digits)}; nothing was sent to it",
            )
        return
    note(f"The CA of the cluster at {address} has the fingerprint\n  {format_fingerprint(digits)}")
    note("To verify it, run `cube context show` on a node of the cluster.")
    if not sys.stdin.isatty():
        raise CommandError(
            USAGE,
            "cannot confirm that this is your cluster without a terminal",
            hint=f"cube login {address} --fingerprint {digits}    after you have verified "
            "the fingerprint",
        )
    if not click.confirm("Is this your cluster?", err=True):
        raise CommandError(FAILED, "login cancelled; nothing was saved or sent")
