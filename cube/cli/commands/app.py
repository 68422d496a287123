"""The `cube app` commands, which control the resources that an application's tokens and jobs may use."""

from __future__ import annotations

import click

from cube.cli.context import Settings, command, group
from cube.cli.output import listing, note, print_json_result, table

_ACTIONS = {
    "grant": ("Let an application's jobs use sites, ports, secrets and more.", "may use"),
    "revoke": ("Revoke a grant. Running tasks are not stopped.", "may no longer use"),
    "assign": ("Make an application the owner of jobs, secrets and more.", "owns"),
    "release": (
        "Release resources that an application owns. Nothing is deleted.",
        "no longer owns",
    ),
}


@group("app")
def app() -> None:
    """Manage applications. A token created with --app is limited to one application."""


@command("ls")
def app_ls(settings: Settings) -> None:
    """List applications and the resources that they own or may use."""
    client = settings.client
    apps = listing(settings, client, "/v1/apps", client.apps, "name")
    if apps is not None:
        rows = [[a.name, " ".join(a.owned) or "–", " ".join(a.granted) or "–"] for a in apps]
        table(["NAME", "OWNS", "GRANTED"], rows)


def _change(action: str, summary: str, result: str) -> click.Command:
    @click.argument("name", metavar="APP")
    @click.argument("names", metavar="KIND=NAME...", nargs=-1, required=True)
    def change(settings: Settings, name: str, names: tuple[str, ...]) -> None:
        print_json_result(settings, settings.client.change_app(name, action, names))
        note(f"application {name} {result} {' '.join(names)}")
        # Any valid name creates an application, so a misspelled name would otherwise go unnoticed.
        if action in ("grant", "assign") and all(t.app != name for t in settings.client.tokens()):
            note(
                f"warning: no token belongs to application {name}; check the spelling, "
                f"or run cube token create --role deployer --app {name}"
            )

    change.__doc__ = summary
    return command(action)(change)


for item in (app_ls, *(_change(action, *texts) for action, texts in _ACTIONS.items())):
    app.add_command(item)
