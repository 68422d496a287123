"""The `cube secret` and `cube config` commands, which manage the values stored for jobs.

The value of a secret is never shown after it has been stored.
"""

import sys
from collections.abc import Callable

import click

from cube.cli.commands.cluster.backup_password import confirm_replacement, password_consequences
from cube.cli.confirm import confirm, reserve_input, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import USAGE, CommandError, clean
from cube.cli.output import age, listing, note, out, print_json_result, raw, table, write
from cube.client.errors import ApiProblem
from cube.model.dns import DNS_SECRET
from cube.model.network.certificates import OFF
from cube.model.storage.repository import BACKUP_SECRETS
from cube.model.storage.stored_values import CERT, StoredKind
from cube.model.units import listed, plural


@group("secret")
def secret() -> None:
    """Manage secrets: passwords, keys and tokens for tasks, stored encrypted and never shown again."""


@group("config")
def config() -> None:
    """Manage configs: settings files for tasks, stored unencrypted and readable by everyone with access."""


def _set_command(kind: str) -> click.Command:
    @command("set")
    @click.argument("name")
    @click.argument("file", required=False, metavar="[FILE|-]")
    @click.option(
        "--check-version",
        type=int,
        metavar="N",
        help="Fail unless this is the current version (use 0 if it must not exist yet).",
    )
    def set_(
        settings: Settings,
        name: str,
        file: str | None,
        check_version: int | None,
        yes: bool = False,
    ) -> None:
        value = _read_value(kind, name, file)
        if kind == "secret":
            confirm_replacement(settings, name, value, yes=yes)
        changed = settings.client.store(kind, name, value, check_version)
        print_json_result(settings, changed)
        if settings.output == "json":
            return
        if not changed.changed:
            note(f"{kind} {name} is unchanged, at version {changed.version}")
            return
        note(f"{kind} {name} is at version {changed.version} ({plural(len(value), 'byte')})")
        if name.startswith(CERT):
            note(f"https://{name.removeprefix(CERT)} is now served with this certificate")
            return
        if name == DNS_SECRET:
            _test_dns_credentials(settings)
            return
        if name in BACKUP_SECRETS:
            note("to test it: cube cluster settings volume_repository=ADDRESS")
            return
        if kind == "secret" and value.endswith(b"\n"):
            note(
                "the value ends with a newline; to store it without one: printf %s … | cube secret set"
            )
        for warning in changed.warnings:
            note(clean(f"warning: {warning}"))
        if changed.jobs:
            more = changed.job_count - len(changed.jobs)
            others = f" and {more} more" if more else ""
            note(f"redeploying the jobs that use it: {', '.join(changed.jobs)}{others}")
            note(f"to follow the progress: cube deployment watch {changed.jobs[0]}")
        elif changed.version == 1:
            declared = f"{kind}s: {{{name}: {{external: true}}}}"
            note(f"in a compose file: {declared}, and {kind}s: [{name}] in the service")
            note(f'in a job file: mounts = [ {{ type = "{kind}", source = "{name}" }} ]')

    set_.help = (
        f"Store a {kind} or a new version of it, from a file, standard input or a terminal. "
        "Redeploys the services that use it."
    )
    return yes_option(set_) if kind == "secret" else set_


def _test_dns_credentials(settings: Settings) -> None:
    """Say whether the DNS provider accepts the stored credentials. They may be for the next one."""
    shown = settings.client.settings()
    if shown.dns_provider == OFF:
        note("to test it: cube cluster settings dns_provider=NAME dns_zone=ZONE")
        return
    try:
        _ = settings.client.change_settings({"dns_zone": shown.dns_zone})
    except ApiProblem as problem:
        note(
            f"warning: {problem.detail}; the sites' DNS records will not be updated until this is fixed"
        )
    else:
        note(f"{shown.dns_provider} accepts the credentials for the zone {shown.dns_zone}")


def _read_value(kind: str, name: str, file: str | None) -> bytes:
    bytes_max = StoredKind(kind).bytes_max
    try:
        if file is None and sys.stdin.isatty():
            if kind == "config":
                raise CommandError(
                    USAGE, f"no value for config {name}", "", f"cube config set {name} FILE"
                )
            typed: str = click.prompt(
                f"Value of {name} (not shown)", hide_input=True, confirmation_prompt=True, err=True
            )
            value = typed.encode()
        elif file is None or file == "-":
            reserve_input()
            value = sys.stdin.buffer.read(bytes_max + 1)
        else:
            with open(file, "rb") as opened:
                value = opened.read(bytes_max + 1)
    except OSError as error:
        raise CommandError(
            USAGE,
            f"cannot read {file}: {error.strerror}",
            "the second argument must be a file; values are not accepted on the command line, where "
            "others can see them",
            f"printf %s … | cube {kind} set {name}",
        ) from None
    if len(value) > bytes_max:
        raise CommandError(
            USAGE,
            f"the value is larger than {bytes_max} bytes",
            f"{kind}s are stored in the cluster's replicated log",
            "use a volume or an image for larger files",
        )
    if not value and kind == "secret":
        raise CommandError(
            USAGE, f"the value of {name} is empty", "", f"cube secret set {name} FILE"
        )
    return value


def _ls_command(kind: str) -> click.Command:
    @command("ls")
    def ls(settings: Settings) -> None:
        client = settings.client
        values = listing(settings, client, f"/v1/{kind}s", lambda: client.stored(kind))
        if values is None:
            return
        rows = [
            [
                entry.name,
                str(entry.version),
                str(entry.size),
                age(entry.modified_at),
                _short(entry.used_by),
            ]
            for entry in values
        ]
        table(["NAME", "VERSION", "BYTES", "SET", "USED BY"], rows)

    ls.help = f"List {kind}s, without their values."
    return ls


def _short(names: tuple[str, ...]) -> str:
    if not names:
        return "–"
    return listed(names, 3)


def _show(settings: Settings, kind: str, name: str) -> None:
    client = settings.client
    if settings.output == "json":
        raw(client.read_raw(client.stored_path(kind, name)))
        return
    shown = client.stored_value(kind, name)
    out(f"{kind} {shown.name}, version {shown.version}")
    out(f"used by: {', '.join(shown.used_by) or 'no job'}")
    rows = [
        [str(entry.version), str(entry.size), age(entry.created_at), clean(entry.actor)]
        for entry in reversed(shown.versions)
    ]
    table(["VERSION", "BYTES", "SET", "BY"], rows)


@command("show")
@click.argument("name")
def secret_show(settings: Settings, name: str) -> None:
    """Show the metadata of a secret, not its value."""
    _show(settings, "secret", name)


@command("show")
@click.argument("name")
@click.option(
    "--version",
    "version",
    type=int,
    metavar="N",
    help="Print this version; `cube config versions` lists them.",
)
def config_show(settings: Settings, name: str, version: int | None) -> None:
    """Print a config, byte for byte (on a terminal, without control characters)."""
    value = settings.client.config_value(name, version)
    write(value)


@command("versions")
@click.argument("name")
def config_versions(settings: Settings, name: str) -> None:
    """List the stored versions of a config, and the jobs that use them."""
    _show(settings, "config", name)


def _rm_command(kind: str) -> click.Command:
    @command("rm")
    @click.argument("name")
    @yes_option
    def rm(settings: Settings, name: str, yes: bool) -> None:
        # Ask for confirmation only if no job uses the secret or config. If a job does use it, the
        # API rejects the removal anyway.
        if not settings.client.stored_value(kind, name).used_by:
            action = f"permanently delete {kind} {name}{settings.at_cluster}"
            confirm(action, password_consequences(settings.client, name), yes=yes)
        removed = settings.client.remove_stored(kind, name)
        print_json_result(settings, removed)
        note(f"removed {kind} {name}")

    rm.help = f"Remove a {kind} with all its versions. Fails while a job uses it."
    return rm


_COMMAND_FACTORIES: tuple[Callable[[str], click.Command], ...] = (
    _set_command,
    _ls_command,
    _rm_command,
)
for noun, kind_, more in (
    (secret, "secret", (secret_show,)),
    (config, "config", (config_show, config_versions)),
):
    for item in (*(maker(kind_) for maker in _COMMAND_FACTORIES), *more):
        noun.add_command(item)
