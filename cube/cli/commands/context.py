"""The `cube context` commands, which manage the clusters that the user has logged in to."""

import json
import os
from pathlib import Path

import click

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import FAILED, NOT_FOUND, CommandError
from cube.cli.output import note, out, table
from cube.client.contexts import Context, Contexts
from cube.client.introduction import fingerprint, format_fingerprint


@group("context")
def context() -> None:
    """Manage the clusters that you have saved with `cube login`."""


@command("ls")
def context_ls(settings: Settings) -> None:
    """List contexts. The current one is marked with *."""
    contexts = Contexts(os.environ)
    entries = [known for name in contexts.names() if (known := contexts.get(name)) is not None]
    target = settings.target
    used = target.context.name if target.context is not None else ""
    if settings.output == "json":
        items = [
            {
                "name": entry.name,
                "addresses": entry.addresses,
                "cluster_id": entry.cluster_id,
                "cluster_name": entry.cluster_name,
                "in_use": entry.name == used,
            }
            for entry in entries
        ]
        out(json.dumps({"items": items}))
        return
    if settings.output == "name":
        for entry in entries:
            out(entry.name)
        return
    if not entries:
        note("no contexts. next: cube login HOST")
        return
    rows = [
        ["*" if entry.name == used else "", entry.name, entry.cluster_name, _address_summary(entry)]
        for entry in entries
    ]
    table(["", "NAME", "CLUSTER", "ADDRESS"], rows)


def _address_summary(context: Context) -> str:
    others = len(context.addresses) - 1
    return context.addresses[0] + (f" and {others} more" if others else "")


@command("use")
@click.argument("name", metavar="NAME|-")
def context_use(settings: Settings, name: str) -> None:
    """Switch to a context, or pass - to use this machine's agent."""
    contexts = Contexts(os.environ)
    if name != "-":
        _ = _require_context(contexts, name)
    try:
        contexts.use("" if name == "-" else name)
    except OSError as error:
        raise CommandError(FAILED, f"cannot write {contexts.directory}: {error.strerror}") from None
    if settings.output == "json":
        out(json.dumps({"name": "" if name == "-" else name, "in_use": name != "-"}))
    note(f"using {name}" if name != "-" else "no context is selected")
    warn_about_overriding_variables()


def warn_about_overriding_variables() -> None:
    """Warn about environment variables that override the current context."""
    for variable in ("CUBE_ADDR", "CUBE_CONTEXT"):
        if os.environ.get(variable):
            note(
                f"{variable} is set and overrides the context; to use the context: unset {variable}"
            )


@command("rm")
@click.argument("name", metavar="NAME")
@yes_option
def context_rm(settings: Settings, name: str, yes: bool) -> None:
    """Delete a context from this machine. Its token is not revoked."""
    contexts = Contexts(os.environ)
    _ = _require_context(contexts, name)
    confirm(f"delete context {name} and this machine's copy of its token", yes=yes)
    try:
        contexts.remove(name)
    except OSError as error:
        raise CommandError(FAILED, f"cannot delete {name}: {error.strerror}") from None
    if settings.output == "json":
        out(json.dumps({"name": name, "removed": True}))
    note(f"removed context {name}; its token stays valid until you run `cube token rm`")


@command("show")
def context_show(settings: Settings) -> None:
    """Show the cluster in use and how it was selected."""
    target = settings.target
    credentials = settings.credentials
    ca_file = credentials.ca_file
    digits = ""
    if ca_file is not None:
        try:
            digits = fingerprint(Path(ca_file).read_text(encoding="ascii"))
        except (OSError, ValueError) as error:
            raise CommandError(FAILED, f"cannot read the CA {ca_file}: {error}") from None
    origin = target.origin or "default"
    used = target.context.name if target.context is not None else ""
    if settings.output == "json":
        fields = {
            "context": used,
            "addresses": target.addresses,
            "said_by": origin,
            "ca_file": ca_file,
        }
        more = {"ca_fingerprint": digits, "has_token": bool(credentials.token)}
        out(json.dumps(fields | more))
        return
    out(f"context      {used or '–'}")
    out(f"addresses    {', '.join(target.addresses)}    ({origin})")
    out(f"CA           {ca_file or '–'}")
    if digits:
        out(f"fingerprint  {format_fingerprint(digits)}")
    out(f"token        {_token_source(settings)}")


def _token_source(settings: Settings) -> str:
    if settings.token:
        return "--token"
    if os.environ.get("CUBE_TOKEN"):
        return "CUBE_TOKEN"
    if not settings.credentials.token:
        return "–"
    return (
        "from the context"
        if settings.target.context is not None
        else "from this machine's data directory"
    )


def _require_context(contexts: Contexts, name: str) -> Context:
    context = contexts.get(name)
    if context is None:
        known = ", ".join(contexts.names())
        raise CommandError(
            NOT_FOUND,
            f"there is no context {name}",
            f"available contexts: {known}" if known else "",
            "cube context ls" if known else "cube login HOST",
        )
    return context


for item in (context_ls, context_use, context_rm, context_show):
    context.add_command(item)
