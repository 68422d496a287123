"""The `cube cluster join-token` commands, which manage the tokens that let hosts join."""

import click

from cube.cli.context import Settings, command, group
from cube.cli.exits import USAGE, CommandError
from cube.cli.output import listing, note, out, print_json_result, table
from cube.model.parsing.addresses import is_loopback, split_address
from cube.model.security.join_tokens import join_command
from cube.model.units import whole_number

USES_DIGITS_MAX = 5


@group("join-token", invoke_without_command=True)
@click.option(
    "--lifetime",
    metavar="TIME|never",
    default="1h",
    show_default=True,
    help="How long the token is valid.",
)
@click.option(
    "--uses",
    metavar="N|any",
    default="1",
    show_default=True,
    help="Number of nodes that can join with the token.",
)
@click.option("--description", default="", help="Description, shown in lists.")
@click.option("--rotate", is_flag=True, help="Remove all older join tokens.")
@click.pass_context
def join_token(
    ctx: click.Context, lifetime: str, uses: str, description: str, rotate: bool
) -> None:
    """Create a join token and print the command to run on the new host.

    The token is shown only once.
    """
    if ctx.invoked_subcommand is not None:
        return
    settings = ctx.find_object(Settings)
    assert settings is not None
    created = settings.client.create_join_token(
        None if lifetime == "never" else lifetime, _count(uses), description, rotate=rotate
    )
    print_json_result(settings, created)
    if settings.output == "json":
        return
    where = created.join or "HOST:7700"
    if not created.needed:
        out(f"cube agent --insecure --join {where}")
        note("this cluster runs with --insecure and needs no token")
        return
    out(join_command(where, created.token, is_service=True))
    note("run this as root on the new host; omit `install` if the host does not use systemd")
    note(
        f"or: sudo cube agent install --join {where}    and paste the token (CUBE-1-…) when prompted"
    )
    uses_text = {None: "for any number of nodes", 1: "for one node"}.get(
        created.uses, f"for {created.uses} nodes"
    )
    until = f"until {created.expires_at}" if created.expires_at else "until it is removed"
    note(f"join token {created.id}, {uses_text}, {until}; it will not be shown again")
    if created.join and is_loopback(split_address(created.join)[0]):
        note(f"other hosts cannot reach {created.join}; restart its agent with --advertise ADDRESS")


def _count(uses: str) -> int | None:
    if uses == "any":
        return None
    number = whole_number(uses, USES_DIGITS_MAX)
    if number is None:
        raise CommandError(USAGE, f"--uses: expected a number or any, got {uses!r}")
    return number


@command("ls")
def join_token_ls(settings: Settings) -> None:
    """List join tokens, without their secrets."""
    client = settings.client
    tokens = listing(settings, client, "/v1/cluster/join-tokens", client.join_tokens, "id")
    if tokens is None:
        return
    rows = [
        [
            t.id,
            t.status.replace("_", " "),
            t.expires_at or "never",
            f"{len(t.used_by)}/{t.uses or 'any'}",
            t.created_by or "–",
            t.description,
        ]
        for t in tokens
    ]
    table(["ID", "STATUS", "EXPIRES", "USED", "CREATED BY", "DESCRIPTION"], rows)


@command("rm")
@click.argument("id_", metavar="ID")
def join_token_rm(settings: Settings, id_: str) -> None:
    """Remove a join token. Nodes that have already joined are not affected."""
    settings.client.remove_join_token(id_)
    note(f"removed join token {id_}")


join_token.add_command(join_token_ls)
join_token.add_command(join_token_rm)
