"""The `cube agent install` and `cube agent uninstall` commands.

They are implemented in cube.cli.install, a package that is not imported when the agent runs.
"""

import os
from collections.abc import Callable
from typing import Any

import click

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import WithExamples
from cube.cli.exits import OK
from cube.cli.platforms import require_node_support

_NODE_OPTIONS = (
    click.option("--name", metavar="NAME", help="Node name (default: the hostname)."),
    click.option("--bind", metavar="ADDRESS", help="Address to listen on."),
    click.option(
        "--advertise", metavar="ADDRESS", help="Address at which other nodes reach this node."
    ),
    click.option(
        "--public", metavar="ADDRESS", help="Address at which users reach this node, if different."
    ),
    click.option(
        "--http", type=int, metavar="PORT", help="API and dashboard port (default: 7700)."
    ),
    click.option("--raft", type=int, metavar="PORT", help="Raft port (default: 7701)."),
    click.option(
        "--gossip", type=int, metavar="PORT", help="Gossip port, UDP and TCP (default: 7702)."
    ),
    click.option("--label", multiple=True, metavar="K=V", help="Set a label on this node."),
)


def node_options[F: Callable[..., Any]](command: F) -> F:
    """Add the node name, address and label options that `agent` and `install` share."""
    for option in reversed(_NODE_OPTIONS):
        command = option(command)
    return command


@click.command("install", cls=WithExamples)
@click.option(
    "--join", multiple=True, metavar="HOST[:PORT]", help="Address of any node in the cluster."
)
@click.option(
    "--join-token",
    "--token",
    "join_token",
    metavar="TOKEN",
    help="Join token. Other users can see it, so prefer --token-file or CUBE_JOIN_TOKEN.",
)
@click.option("--token-file", metavar="FILE", help="Read the join token from FILE (- to prompt).")
@node_options
@click.option(
    "--data-dir", metavar="DIR", help="Directory for this node's state (default: /var/lib/cube)."
)
@click.option(
    "--user",
    metavar="USER",
    help="Run the agent as this user (default: root), creating the user if needed. Without "
    "root, the network between tasks is unavailable.",
)
def install(join_token: str | None, token_file: str | None, user: str | None, **flags: Any) -> int:
    """Install the agent as a systemd service.

    Writes the service unit and /etc/cube/cube.toml, then waits until the agent is ready. Running
    the command again changes only the settings that you pass as options.
    """
    require_node_support("agent install")
    from cube.cli.install import service

    service.install(join_token, token_file, user, flags)
    return OK


@click.command("uninstall", cls=WithExamples)
@click.option("--stop-tasks", is_flag=True, help="Also stop the tasks on this host.")
@click.option(
    "--purge",
    is_flag=True,
    help="Also delete its tasks, volumes, images and keys, and Cube itself.",
)
@yes_option
def uninstall(stop_tasks: bool, purge: bool, yes: bool) -> int:
    """Remove the agent's service from this host.

    By default, tasks keep running, and the configuration and all data are kept.
    """
    require_node_support("agent uninstall")
    from cube.cli.install import service

    if purge:
        consequences = (
            "the cluster's volumes on this host will be deleted, even if there is no other copy",
            "this host's tasks, images, keys, configuration and cube program will also be deleted",
        )
        confirm(f"delete Cube and its data from {os.uname().nodename}", consequences, yes=yes)
    elif stop_tasks:
        confirm("remove the agent's service and stop all tasks on this host", yes=yes)
    service.uninstall(stop_tasks=stop_tasks, purge=purge)
    return OK
