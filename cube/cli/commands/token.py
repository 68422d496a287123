"""The `cube token` commands, which manage API tokens."""

from collections.abc import Iterator, Sequence

import click

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import clean
from cube.cli.output import age, listing, note, out, print_json_result, table
from cube.model.views.access import TokenRemoved

ROLES = ("metrics", "viewer", "deployer", "operator")


@group("token")
def token() -> None:
    """Manage API tokens. A token's role determines its permissions."""


@command("create")
@click.option(
    "--role",
    type=click.Choice(ROLES),
    default="viewer",
    show_default=True,
    help="metrics is for Prometheus, viewer is read-only, deployer can run jobs, and operator "
    "has full access.",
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
        raise click.UsageError("--app requires an application name")
    created = settings.client.create_token(
        role, None if lifetime == "never" else lifetime, description, app or ""
    )
    print_json_result(settings, created)
    if settings.output == "json":
        return
    out(created.token)
    until = f"until {created.expires_at}" if created.expires_at else "until it is removed"
    scope = f"{role} of application {app}" if app else role
    note(f"token {created.id}, {scope}, {until}; it will not be shown again")
    if app and role == "viewer":
        note("a viewer can only read; to deploy, create a token with --role deployer")
    if role != "metrics":
        note(
            "to use it on another machine, run cube login HOST, set CUBE_TOKEN or pass --token-file FILE"
        )
    note(f"to revoke it: cube token rm {created.id}")


@command("ls")
def token_ls(settings: Settings) -> None:
    """List the tokens that have not expired, without their secrets.

    LAST USED covers all nodes and is updated every ten minutes.
    """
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
            f"{age(t.used_at)} ago" if t.used_at else "–",
            t.description,
        ]
        for t in tokens
    ]
    table(["ID", "ROLE", "CREATED", "EXPIRES", "LAST USED", "DESCRIPTION"], rows)


@command("rm")
@click.argument("id_", metavar="ID")
@yes_option
def token_rm(settings: Settings, id_: str, yes: bool) -> None:
    """Remove a token. It becomes invalid immediately, and its sessions and one-off commands end.

    The command lists what the token changed and could read. This also works for a token that has
    expired.
    """
    ends = ["this also stops the one-off commands that it started"]
    confirm(f"permanently remove token {id_}{settings.at_cluster}", ends, yes=yes)
    removed = settings.client.remove_token(id_)
    print_json_result(settings, removed)
    note(f"removed token {id_}")
    for line in _aftermath(removed):
        note(clean(line))


def _aftermath(removed: TokenRemoved) -> Iterator[str]:
    """Yield lines that say what the removal ended, and what the operator may have to do."""
    versions = [f"{job} v{one}" for job, numbers in removed.versions.items() for one in numbers]
    tasks = sorted(f"{name} ({id_})" for id_, name in removed.lingering.items())
    yield from _lines(
        ("stopping its one-off commands: {}", removed.stopping),
        (
            "these nodes still accept the token and run its commands until they reconnect: {}",
            removed.absent_nodes,
        ),
        (
            "it created tokens that are still valid (remove them with cube token rm): {}",
            removed.tokens,
        ),
        (
            "it created join tokens (remove them with cube cluster join-token rm): {}",
            removed.join_tokens,
        ),
    )
    leaked = _lines(
        ("  review the versions that it deployed (cube job versions JOB): {}", versions),
        ("  kill the tasks that would survive a redeploy (cube task signal ID KILL): {}", tasks),
        ("  review what it stored: {}", removed.written),
        ("  replace the secrets that it could read (cube secret set NAME): {}", removed.secrets),
        ("  replace the passwords in these jobs' variables, and restart them: {}", removed.jobs),
        (
            "  review the notification targets, and replace their URLs (cube notify ls): {}",
            removed.targets,
        ),
        ("  review the grants of these applications (cube app ls): {}", removed.granted_apps),
    )
    if removed.is_operator:
        leaked += (
            "  review its other changes, such as settings and nodes: cube events --topic audit",
            "  replace the keys that an operator can obtain: cube cluster rotate-ca --revoke-tokens",
        )
    if leaked:
        yield "if the token has leaked:"
        yield from leaked


def _lines(*lists: tuple[str, Sequence[str]]) -> list[str]:
    return [text.format(", ".join(names)) for text, names in lists if names]


for item in (token_create, token_ls, token_rm):
    token.add_command(item)
