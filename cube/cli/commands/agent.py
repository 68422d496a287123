"""The `cube agent` command, which runs the agent on this host."""

import contextlib
import gc
import os
from collections.abc import Iterator
from typing import Any

import click

from cube.cli.commands.agent_install import install, node_options, uninstall
from cube.cli.conceal import conceal_join_token
from cube.cli.context import GroupWithExamples
from cube.cli.exits import FAILED, OK, USAGE, CommandError
from cube.cli.inherited import ignore_write_errors
from cube.cli.platforms import require_node_support
from cube.cli.tokenfile import read_token

SYSTEMD_COMMANDS = {
    **{word: f"systemctl {word} cube" for word in ("start", "stop", "restart", "reload", "status")},
    "logs": "journalctl -u cube",
}


class AgentCommand(GroupWithExamples):
    """A command group that runs the agent unless a service subcommand is given."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] in SYSTEMD_COMMANDS:
            what = f"there is no `cube agent {args[0]}`; systemd manages the agent's service"
            raise CommandError(USAGE, what, hint=SYSTEMD_COMMANDS[args[0]])
        return super().resolve_command(ctx, args)


@click.group("agent", cls=AgentCommand, invoke_without_command=True)
@click.option("--insecure", is_flag=True, help="Disable encryption and tokens (loopback only).")
@click.option("--private", is_flag=True, hidden=True)  # for `cube dev`
@click.option("--config", metavar="FILE", help="Configuration file (see cluster.example.toml).")
@click.option("--data-dir", metavar="DIR", help="Directory for this node's state.")
@click.option(
    "--join", multiple=True, metavar="HOST[:PORT]", help="Address of any node in the cluster."
)
@click.option(
    "--token",
    metavar="TOKEN",
    help="Join token. Other users can see it, so prefer --token-file or CUBE_JOIN_TOKEN.",
)
@click.option("--token-file", metavar="FILE", help="Read the join token from FILE (- to prompt).")
@node_options
@click.pass_context
def agent(ctx: click.Context, /, config: str | None, token_file: str | None, **flags: Any) -> int:
    """Run the Cube agent on this host.

    The agent creates a new cluster, or joins an existing one if --join is given. If the data
    directory already belongs to a node, the agent restarts as that node.
    """
    if ctx.invoked_subcommand is not None:
        if config or token_file or any(flags.values()):
            what = f"options must come after `cube agent {ctx.invoked_subcommand}`"
            raise CommandError(USAGE, what, hint=f"cube agent {ctx.invoked_subcommand} --help")
        return OK
    require_node_support("agent")
    conceal_join_token()
    if token_file == "-":
        flags["token"] = read_token(token_file, "join token")
    else:
        # Pass the path without reading the file, because a node that has already joined does not
        # need the token.
        flags["token_file"] = token_file
    try:
        with _quick_loading():
            from cube.agent.run import run
    except ImportError as error:
        from cube.cli.exits import print_error

        print_error(f"a required library is not installed: {error.name}", hint="scripts/dev")
        return FAILED
    ignore_write_errors("stdout")  # failing to print the startup banner must not stop the node
    return run(config, flags)


agent.add_command(install)
agent.add_command(uninstall)


@contextlib.contextmanager
def _quick_loading() -> Iterator[None]:
    """Speed up the agent's imports by about a quarter, since imports dominate its restart time.

    Garbage collection is disabled, because imported objects are never freed. The system's CA
    certificates are hidden, so that aiohttp does not load them into its default TLS context. That
    context then trusts no certificates, so every HTTPS request must bring its own.
    """
    names = ("SSL_CERT_FILE", "SSL_CERT_DIR")
    before = {name: os.environ.get(name) for name in names}
    os.environ.update(dict.fromkeys(names, os.devnull))
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
