"""The `cube agent install` and `cube agent uninstall` commands.

They are implemented in cube.cli.install, a package that is not imported when the agent runs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import WithExamples
from cube.cli.exits import OK
from cube.cli.platforms import require_node_support

F = TypeVar("F", bound=Callable[..., Any])
_NODE_OPTIONS = (
    click.option("--name", metavar="N", help="This node's name (default: the host's)."),
    click.option("--bind", metavar="A", help="Address to listen on."),
    click.option("--advertise", metavar="A", help="Address at which other nodes reach this node."),
    click.option("--public", metavar="A", help="Address at which users reach it, if different."),
    click.option("--http", type=int, metavar="P", help="Port of the API and dashboard (7700)."),
    click.option("--raft", type=int, metavar="P", help="Port of Raft (7701)."),
    click.option("--gossip", type=int, metavar="P", help="Port of gossip, UDP and TCP (7702)."),
    click.option("--label", multiple=True, metavar="K=V", help="A label of this node."),
)


def node_options(command: F) -> F:
    """Add the node name, address and label options that `agent` and `install` share."""
    for option in reversed(_NODE_OPTIONS):
        command = option(command)
    return command


@click.command("install", cls=WithExamples)
@click.option("--join", multiple=True, metavar="HOST[:PORT]", help="A node of the cluster to join.")
@click.option(
    "--join-token",
    "--token",
    "join_token",
    metavar="T",
    help="Join token; prefer --token-file or CUBE_JOIN_TOKEN, which others cannot see.",
)
@click.option("--token-file", metavar="FILE", help="File with the join token; - asks for it.")
@node_options
@click.option("--data-dir", metavar="DIR", help="Where this node keeps its state (/var/lib/cube).")
@click.option(
    "--user",
    metavar="USER",
    help="Run the agent as this user, who is created if missing. Then there is no network between tasks "
    "(default: root).",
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
@click.option("--stop-tasks", is_flag=True, help="Stop the tasks of this host, too.")
@yes_option
def uninstall(stop_tasks: bool, yes: bool) -> int:
    """Remove the agent's service from this host.

    Tasks keep running unless --stop-tasks is given. The configuration and the data directory are
    kept.
    """
    require_node_support("agent uninstall")
    from cube.cli.install import service

    if stop_tasks:
        confirm("remove the agent's service and stop all tasks of this host", yes=yes)
    service.uninstall(stop_tasks=stop_tasks)
    return OK
