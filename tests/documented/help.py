"""Turn the examples in the command-line help into a page with one block per command.

Each block starts from a clean state with two running jobs.
"""

from collections.abc import Iterable, Iterator

import click

from cube.cli.examples import EXAMPLES, examples_of
from cube.cli.root import make_root
from tests.documented.pages import Block, Page

# Maps the prefix of each example that cannot be run to the reason why it cannot. These examples are
# still checked with the CLI parser.
NOT_RUN = {
    "cube agent": "changes a host",
    "cube host": "needs other hosts",
    "cube dev": "starts a cluster of its own",
    "cube app pipeline": "would hand over the job that the other examples use",
    "cube cluster recover": "needs a cluster without a quorum",
    "cube cluster restore": "starts a cluster of its own",
    "cube cluster rotate-ca": "needs a cluster with certificates",
    "cube raft snapshot restore": "starts a cluster of its own",
    "cube exec shop.web.0   ": "needs a terminal",
    "cube exec --at": "needs a repository",
    "cube cp --at": "needs a repository",
    "cube port-forward": "runs until it is interrupted, and has tests of its own",
    "cube login": "needs another host",
    "cube logs shop --requests": "needs a site",
    "cube context use": "needs a login",
    "cube context rm": "needs a login",
    "cube node rm": "needs a node that is lost",
    "cube task signal shop.web.0 SIGUSR1": "ends the program of the job shop",
    "cube dns take-over": "needs a DNS provider",
    "cube notify add": "would send messages to other hosts",
    "cube notify test": "needs a service that receives messages",
    "cube token rm": "needs an id",
    "cube cluster join-token rm": "needs an id",
    "cube ui": "opens a browser",
    "cube debug": "takes long, and has tests of its own",
    "cube volume salvage": "needs a failover",
    "cube volume ack": "needs a failover",
    "cube volume failover": "needs a node that is lost",
    "cube volume verify": "needs a repository",
    "cube volume backup": "needs a repository",
    "cube volume cancel": "needs a running operation",
    "cube volume history": "needs a repository",
    "cube volume export": "the volume has another name here: see world.py",
    "cube volume import": "needs data, and has tests of its own",
    "cube volume undo": "needs a restore",
    "cube volume move": "the volume has another name here: see world.py",
    "cube volume restore": "needs a repository",
    "cube volume recover": "needs a node that is lost",
    "cube volume rm": "the volume has another name here: see world.py",
}
# This command starts a rollout that takes a few seconds.
_ROLLOUT = "cube update shop/web --detach --env A=$RANDOM"
_CANARY = r"""sed 's/^parallelism = 1/&\ncanaries = 1/' shop.toml | cube run --yes -
shown=1 cube update shop/web --env A=$RANDOM"""
_CRON = """sed 's/^schedule = .*/schedule = "0 0 1 1 *"/' nightly.toml | cube run --detach -"""
_SCHEDULES = f"""{_CRON}
cube run --format compose - <<'END'
name: blog
services:
  clean: {{image: busybox, command: "true", x-cube: {{cron: {{schedule: "0 0 1 1 *"}}}}}}
END"""
# All nodes share one host in these tests. If an earlier example left a task with a fixed port
# running, that task could not be moved to another node.
_DRAINABLE = """for name in $(cube job ls -o name); do
case $name in shop | hello) ;; *) cube rm "$name" --detach ;; esac; done"""
# Setup commands that run before each command's examples.
SETUP_COMMANDS = {
    "app release": "cube app assign shop secret=db_password",
    "app revoke": "cube app grant shop port=8080",
    "completion": "mkdir -p ~/.config/fish/completions",
    "config rm": "cube config set app.toml app.toml",
    "config show": "cube config set app.toml app.toml",
    "config versions": "cube config set app.toml app.toml",
    "deployment": _CANARY,
    "deployment fail": _ROLLOUT,
    "deployment pause": _ROLLOUT,
    "deployment promote": _CANARY,
    "deployment resume": f"{_ROLLOUT}\ncube deployment pause shop",
    "node": _DRAINABLE,
    "node drain": _DRAINABLE,
    "image ls": "cube image push shop/web:1",
    "image rm": "cube image push shop/web:1",
    "image show": "cube image push shop/web:1",
    "job runs": _SCHEDULES,
    "job trigger": _SCHEDULES,
    "notify rm": "cube notify add phone json://127.0.0.1:9",
    "raft": "rm -f cube.snapshot",
    "raft snapshot": "rm -f cube.snapshot",
    "raft snapshot inspect": "cube raft snapshot save --force cube.snapshot",
    "raft snapshot save": "rm -f cube.snapshot",
    "rollback": "cube rm shop --detach; cube run shop.toml; cube update shop/web --env A=1",
    "secret rm": "cube secret set db-password",
    "secret show": "cube secret set db-password",
    "start": "cube stop shop --detach",
    "task": "rolled_out",
    "task restart": "rolled_out",
    # An earlier example restarts this task, and there is no way to detect when that restart has
    # begun.
    "task signal": "cube rm shop; shown=1 cube run shop.toml",
    "task stop": "rolled_out",
}
# The examples for these commands run last, because the other examples need the job to be running.
RUN_LAST = ("stop", "start", "rm")


def all_command_paths() -> Iterator[str]:
    """Yield the path of every command, such as `node drain`. The path "" is `cube` itself."""
    stack: list[tuple[str, click.Command]] = [("", make_root())]
    while stack:
        path, command = stack.pop()
        yield path
        if isinstance(command, click.Group):
            ctx = click.Context(command)
            for name in command.list_commands(ctx):
                subcommand = command.get_command(ctx, name)
                assert subcommand is not None
                stack.append((f"{path} {name}".strip(), subcommand))


def help_page(commands: Iterable[str] = tuple(EXAMPLES)) -> Page:
    blocks: list[Block] = []
    line = 3  # The preamble takes line 1, and each block needs a line for its fence.
    for path in sorted(commands, key=lambda one: one in RUN_LAST and RUN_LAST.index(one) + 1):
        first = f"forget\n{SETUP_COMMANDS.get(path, '')}".strip()
        at, line = line, line + len(first.splitlines()) + 1
        lines = tuple("" if one.startswith(tuple(NOT_RUN)) else one for one in examples_of(path))
        blocks.append(Block(line, "sh", lines, first=(at, first)))
        line += len(lines) + 1
    return Page("help", tuple(blocks))
