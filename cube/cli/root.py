"""The root command, which lists the subcommands and imports them lazily."""

from __future__ import annotations

import errno
import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any

import click

from cube.cli.context import GLOBAL_OPTIONS, GroupWithExamples, Settings
from cube.cli.exits import FAILED, INTERRUPTED, OK, USAGE, CommandError, print_error

# Maps each command name to (module in cube.cli.commands, summary), in the order shown by --help.
# The command is the module attribute with the same name as the command, unless the entry has the
# form `module:attribute`.
COMMANDS: dict[str, tuple[str, str]] = {
    "agent": ("agent", "Run this host's agent."),
    "host": ("hosts.host", "Set up, upgrade and reboot hosts over SSH."),
    "dev": ("dev", "Start a temporary cluster on this machine."),
    "run": ("jobs.run:run_command", "Submit a job and wait until it is healthy."),
    "update": ("jobs.update", "Change the image, variables or resources of a job."),
    "plan": ("jobs.plan", "Show what a job file, a drain or a loss would change."),
    "status": ("status", "Show the cluster, or one job."),
    "ps": ("tasks.ps", "List tasks, and where they run."),
    "logs": ("tasks.logs", "Print the output of tasks."),
    "exec": ("tasks.exec:exec_command", "Run a command in a task."),
    "cp": ("tasks.cp", "Copy files out of a task or into it."),
    "port-forward": ("tasks.port_forward:port_forward", "Reach a task's port from this machine."),
    "top": ("tasks.top", "Show what nodes and tasks use, live."),
    "why": ("tasks.why", "Explain why a job or task is not running."),
    "scale": ("jobs.job", "Change how many tasks a group has."),
    "restart": ("jobs.deployment", "Replace all tasks of a job, one after the other."),
    "rollback": ("jobs.deployment", "Go back to an older version of a job."),
    "deployment": ("jobs.deployment", "Rollouts: ls, show, watch, promote, pause, resume, fail."),
    "stop": ("jobs.job", "Stop a job (it keeps its spec) or one task."),
    "start": ("jobs.job", "Start a stopped job again."),
    "rm": ("jobs.job", "Stop a job and remove it."),
    "node": ("nodes.node", "Nodes: ls, show, drain, undrain, cordon, uncordon, label, gc, rm."),
    "job": ("jobs.job", "Jobs: ls, show, runs, trigger, validate, versions, init, convert."),
    "rebalance": ("jobs.rebalance", "Move tasks to better nodes."),
    "task": ("tasks.task", "Tasks: show, restart, stop, signal."),
    "service": ("service", "Services: ls, resolve."),
    "dns": ("dns", "DNS records of sites: ls, take-over."),
    "events": ("events", "Show recent events; with -f, follow new ones."),
    "notify": ("notify", "Messages about problems: add, ls, test, rm."),
    "raft": ("cluster.raft", "The replicated log: members, transfer, snapshot."),
    "secret": ("secret_and_config", "Secrets of jobs: set, ls, show, rm."),
    "config": ("secret_and_config", "Configs of jobs: set, ls, show, versions, rm."),
    "app": ("app", "Applications: ls, grant, revoke, assign, release."),
    "token": ("token", "Tokens for the API: create, ls, rm."),
    "cluster": (
        "cluster.cluster",
        "The cluster as a whole: settings, join-token, rotate-ca, recover, restore.",
    ),
    "login": ("login", "Use a cluster from this machine."),
    "context": ("context", "Clusters of `cube login`: ls, use, rm, show."),
    "volume": ("volumes.volume", "Named volumes: ls, move, backup, restore, rm."),
    "image": ("image", "Images that the cluster has itself: push, ls, show, rm."),
    "ui": ("ui", "Open the dashboard in a browser, signed in."),
    "debug": ("debug", "Collect state and logs for a bug report: bundle."),
    "version": ("version", "Print the release of this program."),
    "completion": ("completion", "Shell completion: bash, zsh, fish."),
}
_CANNOT_WRITE = (errno.ENOSPC, errno.EIO, errno.EBADF)
MOVED = {
    "manager": "Cube has one process, the same on every host: cube agent",
    "worker": "Cube has one process, the same on every host: cube agent",
}


class Root(GroupWithExamples):
    """The root command group. For fast startup, it imports only the requested command's module."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            code = super().invoke(ctx)
            # Flush now so that write errors are reported. If they occurred during interpreter
            # shutdown, Python would just exit with code 120.
            sys.stdout.flush()
            return code
        except BrokenPipeError:
            # The reader closed the pipe (e.g. `| head`), which is not an error. Catch it here,
            # because click would report a failure.
            _drop_output()
            return OK

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        found = COMMANDS.get(cmd_name)
        if found is None:
            return None
        module, _, attribute = found[0].partition(":")
        loaded = getattr(
            importlib.import_module(f"cube.cli.commands.{module}"), attribute or cmd_name
        )
        assert isinstance(loaded, click.Command)
        return loaded

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0] if args else ""
        if name == "help":
            click.echo(self._help_of(ctx, args[1:]))
            ctx.exit(OK)
        if name in MOVED:
            raise click.UsageError(MOVED[name])
        return super().resolve_command(ctx, args)

    def _help_of(self, ctx: click.Context, words: Sequence[str]) -> str:
        """Return the help text for a (sub)command, as in `cube help node drain`."""
        command: click.Command = self
        for word in words:
            subcommand = (
                command.get_command(ctx, word) if isinstance(command, click.Group) else None
            )
            if subcommand is None:
                from cube.cli.usage import unknown_command

                raise unknown_command(ctx, [word])
            ctx = click.Context(subcommand, parent=ctx, info_name=word)
            command = subcommand
        return command.get_help(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, sentence) for name, (_, sentence) in COMMANDS.items()])


@click.pass_context
def _root(ctx: click.Context, /, **given: Any) -> None:
    settings = ctx.ensure_object(Settings)
    settings.take(**given)


def make_root() -> Root:
    root = Root(
        "cube",
        callback=_root,
        params=[click.Option(list(names), **values) for names, values in GLOBAL_OPTIONS],
        help="Run containers and processes on one to a few dozen hosts, and keep them running when a "
        "host fails.",
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    root.params.append(
        click.Option(
            ["--version"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_version,
            help="Print the release of this program.",
        )
    )
    return root


def _version(ctx: click.Context, _parameter: click.Parameter, value: bool) -> None:
    if value:
        from cube import BUILD, __version__

        click.echo(f"cube {__version__} ({BUILD})")
        ctx.exit(OK)


def run(arguments: list[str] | None = None) -> int:
    """Run the command line and return its exit code."""
    _make_streams_safe()
    settings = Settings()
    try:
        return _run(arguments, settings)
    finally:
        settings.close()


def _run(arguments: list[str] | None, settings: Settings) -> int:
    try:
        code = make_root().main(arguments, prog_name="cube", standalone_mode=False, obj=settings)
    except click.exceptions.Exit as ended:
        return ended.exit_code
    except click.Abort:
        sys.stderr.write("\n")
        return INTERRUPTED
    except KeyboardInterrupt:
        sys.stderr.write("\n")
        return INTERRUPTED
    except click.exceptions.NoArgsIsHelpError as no_arguments:
        sys.stderr.write(no_arguments.ctx.get_help() + "\n")
        return USAGE
    except click.ClickException as error:
        return _usage(error)
    except CommandError as error:
        print_error(error.what, error.why, error.hint)
        return error.code
    # Do not print the exception, because it contains the whole argument, which may be a token.
    except UnicodeEncodeError:
        print_error("an argument contains characters that are not UTF-8")
        return USAGE
    except Exception as error:  # noqa: BLE001 - report() prints or re-raises it
        if isinstance(error, OSError) and error.errno in _CANNOT_WRITE:
            _drop_output()
            print_error(f"cannot write the output: {error.strerror}")
            return FAILED
        from cube.cli.errors import report

        return report(error, has_address=settings.has_address)
    return code if isinstance(code, int) else OK


def _make_streams_safe() -> None:
    """Make the standard streams tolerate unencodable characters and closed descriptors.

    A terminal without UTF-8 gets `?`, and output to a closed stream is discarded.
    """
    for name in ("stdin", "stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:
            mode = "r" if name == "stdin" else "w"
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115 - open until exit
        elif name != "stdin" and hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace")


def _drop_output() -> None:
    """Discard unwritten output, so that Python does not retry it at exit and print a traceback."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, sys.stdout.fileno())
    os.close(devnull)


def _usage(error: click.ClickException) -> int:
    from cube.cli.usage import describe_usage_error

    what, hint = describe_usage_error(error)
    print_error(what, hint=hint)
    return USAGE if isinstance(error, click.UsageError) else FAILED
