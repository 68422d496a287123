"""The `cube app` commands, which control the resources that an application's tokens and jobs may use."""

import json

import click

from cube.cli.confirm import announce_and_confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.output import listing, note, out, print_json_result, table
from cube.model.parsing.addresses import split_address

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


@command("pipeline")
@click.argument("job", metavar="JOB")
@click.option(
    "--previews",
    metavar="DOMAIN",
    default="",
    help="Also create a token for previews named JOB-pr-N, at JOB-pr-N.DOMAIN.",
)
@yes_option
def app_pipeline(settings: Settings, job: str, previews: str, yes: bool) -> None:
    """Let a pipeline deploy a running job, and print the values that it needs.

    The job becomes an application with a token of its own. It keeps running, and keeps its backups
    and everything that it uses.
    """
    client = settings.client
    plan = client.plan_pipeline(job, previews)
    values = {
        "CUBE_ADDR": ",".join(plan.addresses),
        "CUBE_CACERT": client.ca().certificates.strip(),
    }
    if plan.risks:
        announce_and_confirm(f"give the pipeline of {job} these grants", plan.risks, yes=yes)
    # The grants come first, because a job cannot be assigned without them.
    changes = [(plan.app, "grant", plan.grant), (plan.app, "assign", plan.assign)]
    apps = {"CUBE_TOKEN": plan.app}
    if plan.preview_app:
        changes.append((plan.preview_app, "grant", (plan.preview_grant,)))
        apps["CUBE_PREVIEW_TOKEN"] = plan.preview_app
    for name, action, names in changes:
        if names:
            client.change_app(name, action, names)
            note(f"application {name} {_ACTIONS[action][1]} {' '.join(names)}")
    needs = [name for name in plan.grant if name.startswith(("registry=", "image=", "allow="))]
    if plan.preview_app and needs:
        note(
            "warning: previews may need these grants too; if you trust every pull request with "
            f"them: cube app grant {plan.preview_app} {' '.join(needs)}"
        )
    for old in client.tokens():
        if old.app in apps.values():
            note(
                f"an earlier token of {old.app} is still valid; to revoke it: cube token rm {old.id}"
            )
    for variable, name in apps.items():
        values[variable] = client.create_token("deployer", None, "pipeline", name).token
    note("store these values with your CI provider; tokens will not be shown again:")
    if settings.output == "json":
        out(json.dumps(values))
    else:
        out("".join(f"\n{variable}\n{value}\n" for variable, value in values.items()))
    note("also store the contents of your .env as the secret DOTENV")
    note(f"the runners must reach the hosts on TCP port {split_address(plan.addresses[0])[1]}")
    note("next: add a workflow from docs/guides/pipelines.md in Cube's repository")


def _change(action: str, summary: str, result: str) -> click.Command:
    @click.argument("name", metavar="APP")
    @click.argument("names", metavar="KIND=NAME...", nargs=-1, required=True)
    def change(settings: Settings, name: str, names: tuple[str, ...]) -> None:
        changed = settings.client.change_app(name, action, names)
        print_json_result(settings, changed)
        shown = changed.owned if action == "assign" else names  # a job brings other names along
        note(f"application {name} {result} {' '.join(shown)}")
        # Any valid name creates an application, so a misspelled name would otherwise go unnoticed.
        if action in ("grant", "assign") and all(t.app != name for t in settings.client.tokens()):
            note(
                f"warning: no token belongs to application {name}; check the spelling, "
                f"or run cube token create --role deployer --app {name}"
            )

    change.__doc__ = summary
    return command(action)(change)


for item in (
    app_ls,
    app_pipeline,
    *(_change(action, *texts) for action, texts in _ACTIONS.items()),
):
    app.add_command(item)
