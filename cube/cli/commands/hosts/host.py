"""The `cube host` commands, which manage the cluster's hosts over SSH."""

from __future__ import annotations

import ipaddress
from pathlib import Path

import click

from cube.cli.confirm import yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import USAGE, CommandError

_program_option = click.option(
    "--program",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Executable to install (default: one built from this installation).",
)


@group("host")
def host() -> None:
    """Set up, upgrade and reboot hosts over SSH.

    Cube uses your ssh client, keys and configuration. Connect as root, or as a user who may run
    sudo without a password.
    """


@command("add")
@click.argument("hosts", nargs=-1, required=True, metavar="[USER@]HOST[:PORT]...")
@click.option(
    "--network",
    metavar="CIDR",
    help="Private network or VPN for traffic between nodes, such as 10.0.0.0/24.",
)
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

    try:
        parsed = None if network is None else ipaddress.IPv4Network(network, strict=False)
    except ValueError:
        what = f"--network: {network!r} is not a valid IPv4 network"
        raise CommandError(USAGE, what, hint="--network 10.0.0.0/24") from None
    add(settings, list(map(destination_of, hosts)), program, parsed, yes=yes)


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


for _command in (host_add, host_upgrade, host_reboot):
    host.add_command(_command)
