"""The `cube token` commands, which manage API tokens."""

from __future__ import annotations

import click

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.output import listing, note, out, print_json_result, table

ROLES = ("metrics", "viewer", "deployer", "operator")


@group("token")
def token() -> None:
    """Manage API tokens. A token gives its holder the rights of its role."""


@command("create")
@click.option(
    "--role",
    type=click.Choice(ROLES),
    default="viewer",
    show_default=True,
    help="metrics is for Prometheus, viewer reads, deployer runs jobs, operator does everything.",
)
@click.option("--lifetime", metavar="TIME", help="Lifetime, such as 12h (default: never expires).")
@click.option("--description", default="", help="Description, shown in lists.")
@click.option("--app", metavar="APP", help="Limit the token to this application.")
def token_create(
    settings: Settings, role: str, lifetime: str | None, description: str, app: str | None
) -> None:
    """Create a token and print it. It is shown only once.

    Root on a node can do this without a token.
    """
    # An empty name (e.g. from an unset shell variable) must not produce a token that is valid for
    # the whole cluster.
    if app == "":
        raise click.UsageError("--app needs the name of an application")
    created = settings.client.create_token(
        role, None if lifetime == "never" else lifetime, description, app or ""
    )
    print_json_result(settings, created)
    if settings.output == "json":
        return
    out(created.token)
    until = f"until {created.expires_at}" if created.expires_at else "until it is removed"
    scope = f"{role} of application {app}" if app else role
    note(f"token {created.id}, {scope}, {until}; it is not shown again")
    if app and role == "viewer":
        note("a viewer can only read; to deploy, create a token with --role deployer")
    if role != "metrics":
        note("on another machine: cube login HOST    asks for it; or CUBE_TOKEN, --token-file FILE")
    note(f"cube token rm {created.id} ends it")


@command("ls")
def token_ls(settings: Settings) -> None:
    """List tokens, without their secrets."""
    client = settings.client
    tokens = listing(settings, client, "/v1/tokens", client.tokens, "id")
    if tokens is None:
        return
    rows = [
        [
            t.id,
            f"{t.role} of {t.app}" if t.app else t.role,
            t.created_at or "–",
            t.expires_at or "never",
            t.description,
        ]
        for t in tokens
    ]
    table(["ID", "ROLE", "CREATED", "EXPIRES", "DESCRIPTION"], rows)


@command("rm")
@click.argument("id_", metavar="ID")
@yes_option
def token_rm(settings: Settings, id_: str, yes: bool) -> None:
    """Remove a token. It becomes invalid at once."""
    confirm(f"permanently remove token {id_}{settings.at_cluster}", yes=yes)
    settings.client.remove_token(id_)
    note(f"removed token {id_}")


for item in (token_create, token_ls, token_rm):
    token.add_command(item)
