"""The `cube host` commands, which manage the cluster's hosts over SSH."""

import ipaddress
from pathlib import Path
from typing import Any

import click

from cube.cli.commands.cluster import restore_repository
from cube.cli.confirm import yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import USAGE, CommandError

_network_option = click.option(
    "--network",
    metavar="CIDR",
    help="Private network or VPN for traffic between nodes, such as 10.0.0.0/24.",
)
_program_option = click.option(
    "--program",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Executable to install (default: one built from this installation).",
)


@group("host")
def host() -> None:
    """Set up, upgrade and reboot hosts, or rebuild a cluster, over SSH.

    Cube uses your ssh client, keys and configuration. Connect as root, or as a user who may run
    sudo without a password.
    """


@command("add")
@click.argument("hosts", nargs=-1, required=True, metavar="[USER@]HOST[:PORT]...")
@_network_option
@_program_option
@yes_option
def host_add(
    settings: Settings, hosts: tuple[str, ...], network: str | None, program: Path | None, yes: bool
) -> None:
    """Install Cube on hosts, join them into a cluster, and log in.

    The hosts join the cluster that you are logged in to. If there is none, or if --context is a new
    name, they form a new cluster. The command first checks the hosts and their firewalls, shows
    what it will install, and asks for confirmation. It is safe to run again.
    """
    from cube.cli.commands.hosts.adding import add
    from cube.cli.commands.hosts.rolling import destination_of

    add(settings, list(map(destination_of, hosts)), program, _parse_network(network), yes=yes)


@command("rebuild")
@click.argument("hosts", nargs=-1, required=True, metavar="[USER@]HOST[:PORT]...")
@click.option(
    "--repository", metavar="ADDRESS", required=True, help="The lost cluster's volume_repository."
)
@restore_repository.password_option
@restore_repository.credentials_option
@restore_repository.snapshot_option
@_network_option
@_program_option
@click.option(
    "--drill", is_flag=True, help="Keep the tasks from reaching the outside, and do not take over."
)
@yes_option
def host_rebuild(settings: Settings, hosts: tuple[str, ...], **options: Any) -> None:
    """Rebuild a lost cluster on new hosts, from its backups.

    The command checks the hosts and the repository, installs Cube, and restores the cluster's
    state, its images and the newest data of every volume. It then asks whether to take over the
    backups, notifications and DNS. If you decline, the copy keeps running, with a context of its
    own. If the command is interrupted, run it again.

    The jobs run with their secrets, so rehearse only with --drill. Its tasks reach nothing outside
    the copy until you set network_outbound=on there. Tasks that Cube cannot confine, such as those
    on the host's network, do not start.
    """
    from cube.cli.commands.hosts.rebuilding import Request, rebuild
    from cube.cli.commands.hosts.repository import Login
    from cube.cli.commands.hosts.rolling import destination_of

    address = options["repository"]
    files = (options["password_file"], options["credentials_file"])
    request = Request(
        destinations=list(map(destination_of, hosts)),
        network=_parse_network(options["network"]),
        login=Login(address, restore_repository.read_login(address, *files)),
        snapshot=options["snapshot"] or "",
        program=options["program"],
        is_drill=options["drill"],
        yes=options["yes"],
    )
    rebuild(settings, request)


def _parse_network(network: str | None) -> ipaddress.IPv4Network | None:
    try:
        return None if network is None else ipaddress.IPv4Network(network, strict=False)
    except ValueError:
        what = f"--network: {network!r} is not a valid IPv4 network"
        raise CommandError(USAGE, what, hint="--network 10.0.0.0/24") from None


@command("upgrade")
@click.argument("names", nargs=-1, metavar="[NODE|USER@HOST]...")
@_program_option
@yes_option
def host_upgrade(
    settings: Settings, names: tuple[str, ...], program: Path | None, yes: bool
) -> None:
    """Install this release of Cube on the specified nodes (default: all), one at a time.

    Tasks keep running. The command waits until the cluster is healthy after each node, and stops at
    the first failure. If the new agent does not start, the node is rolled back to the previous
    release.
    """
    from cube.cli.commands.hosts.upgrading import upgrade

    upgrade(settings, names, program, yes=yes)


@command("reboot")
@click.argument("names", nargs=-1, metavar="[NODE|USER@HOST]...")
@yes_option
def host_reboot(settings: Settings, names: tuple[str, ...], yes: bool) -> None:
    """Drain, reboot and undrain the specified hosts (default: all), one at a time.

    The command first shows which tasks will be interrupted. It waits until the cluster is healthy
    after each host, and stops at the first failure.
    """
    from cube.cli.commands.hosts.rebooting import reboot

    reboot(settings, names, yes=yes)


for _command in (host_add, host_upgrade, host_reboot, host_rebuild):
    host.add_command(_command)
