"""The root command, which lists the subcommands and imports them lazily."""

import errno
import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

import click

from cube.cli.context import GLOBAL_OPTIONS, GroupWithExamples, Settings
from cube.cli.exits import FAILED, INTERRUPTED, OK, USAGE, CommandError, print_error


class Entry(NamedTuple):
    """A command's location and its text in `cube --help`.

    `module` is in cube.cli.commands. The command is its attribute with the same name as the
    command, unless it has the form `module:attribute`. `subcommands` are separated by commas.
    """

    module: str
    summary: str
    subcommands: str = ""


# The sections of `cube --help`. In each, the most used commands come first.
SECTIONS: dict[str, dict[str, Entry]] = {
    "Deploy": {
        "run": Entry("jobs.run:run_command", "Deploy a compose file, a job file or an image."),
        "plan": Entry("jobs.plan", "Preview a deploy, a drain or the loss of a node."),
        "update": Entry("jobs.update", "Change a job's image, variables or resources."),
        "scale": Entry("jobs.job", "Change the number of tasks in a group."),
        "restart": Entry("jobs.deployment", "Replace all tasks of a job in a rolling update."),
        "rollback": Entry("jobs.deployment", "Return to an earlier version of a job."),
        "stop": Entry("jobs.job", "Stop a job without removing it, or stop one task."),
        "start": Entry("jobs.job", "Start a stopped job."),
        "rm": Entry("jobs.job", "Stop a job and remove it."),
        "job": Entry(
            "jobs.job",
            "Manage jobs and job files",
            "ls, show, versions, validate, init, convert, runs, trigger",
        ),
        "task": Entry(
            "tasks.task",
            "Run one-off commands and manage single tasks",
            "run, show, restart, stop, signal",
        ),
        "deployment": Entry(
            "jobs.deployment",
            "Follow and control rollouts",
            "ls, show, watch, promote, pause, resume, fail",
        ),
        "image": Entry("image", "Manage the images stored in the cluster", "push, ls, show, rm"),
    },
    "Inspect": {
        "status": Entry("status", "Show the status of the cluster or of one job."),
        "ps": Entry("tasks.ps", "List tasks and the nodes that they run on."),
        "logs": Entry("tasks.logs", "Print the output of tasks."),
        "why": Entry("tasks.why", "Explain why a job or task is not running."),
        "exec": Entry("tasks.exec:exec_command", "Run a command in a running task."),
        "ui": Entry("ui", "Open the dashboard in a browser."),
        "top": Entry("tasks.top", "Show the live resource usage of nodes and tasks."),
        "events": Entry("events", "Show recent events, or follow new ones."),
        "port-forward": Entry("tasks.port_forward:port_forward", "Forward a local port to a task."),
        "service": Entry("service", "Show the names and addresses of services", "ls, resolve"),
        "notify": Entry("notify", "Send notifications about problems", "add, ls, test, rm"),
    },
    "Data": {
        "volume": Entry(
            "volumes.volume",
            "Back up, restore and move volumes",
            "ls, history, backup, verify, restore, move, failover, salvage, import, export, undo, "
            "cancel, ack, recover, rm",
        ),
        "secret": Entry(
            "secret_and_config", "Manage passwords and keys for jobs", "set, ls, show, rm"
        ),
        "config": Entry(
            "secret_and_config",
            "Manage configuration files for jobs",
            "set, ls, show, versions, rm",
        ),
        "cp": Entry("tasks.cp", "Copy files to or from a task."),
    },
    "Cluster": {
        "host": Entry(
            "hosts.host", "Set up and maintain hosts over SSH", "add, upgrade, reboot, rebuild"
        ),
        "node": Entry(
            "nodes.node",
            "Manage the cluster's nodes",
            "ls, show, drain, undrain, cordon, uncordon, label, gc, rm",
        ),
        "dev": Entry("dev", "Start a temporary cluster on this machine."),
        "cluster": Entry(
            "cluster.cluster",
            "Configure, secure and recover the cluster",
            "settings, join-token, join-token ls, join-token rm, new-secret, rotate-keys, "
            "rotate-ca, recover, restore",
        ),
        "agent": Entry(
            "agent", "Run this host's agent, or manage its service", "install, uninstall"
        ),
        "dns": Entry("dns", "Manage the DNS records of sites", "ls, take-over"),
        "rebalance": Entry("jobs.rebalance", "Move tasks to better nodes."),
        "raft": Entry(
            "cluster.raft",
            "Manage the replicated log",
            "members, transfer, snapshot save, snapshot inspect, snapshot restore",
        ),
    },
    "Access": {
        "login": Entry("login", "Log in to a cluster from this machine."),
        "context": Entry("context", "Switch between saved clusters", "ls, use, show, rm"),
        "token": Entry("token", "Manage API tokens", "create, ls, rm"),
        "app": Entry(
            "app",
            "Control what each application may use",
            "pipeline, ls, grant, revoke, assign, release",
        ),
    },
    "Other": {
        "version": Entry("version", "Print Cube's version."),
        "completion": Entry("completion", "Print a completion script for bash, zsh or fish."),
        "debug": Entry("debug", "Collect data for a bug report", "bundle"),
    },
}
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}
_CANNOT_WRITE = (errno.ENOSPC, errno.EIO, errno.EBADF)
MOVED = {
    "manager": "Cube has no separate manager or worker; run `cube agent` on every host",
    "worker": "Cube has no separate manager or worker; run `cube agent` on every host",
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
        module, _, attribute = found.module.partition(":")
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
        name_width = max(map(len, COMMANDS)) + 2
        for title, section in SECTIONS.items():
            with formatter.section(title):
                indent = " " * formatter.current_indent
                for name, entry in section.items():
                    first, *rest = _describe(entry, formatter.width - len(indent) - name_width)
                    formatter.write(f"{indent}{name:{name_width}}{first}\n")
                    for line in rest:
                        formatter.write(f"{indent}{'':{name_width}}  {line}\n")
        formatter.write_paragraph()
        formatter.write_text("Run `cube COMMAND --help` for a command's options and examples.")


def _describe(entry: Entry, width: int) -> list[str]:
    """Return the lines of a command's description, allowing for an indent after the first.

    click's own wrapping would split names such as `rotate-ca` and `snapshot save`.
    """
    if not entry.subcommands:
        return [entry.summary]
    heading = f"{entry.summary}:"
    if len(line := f"{heading} {entry.subcommands}") <= width:
        return [line]
    lines: list[str] = []
    for name in entry.subcommands.replace(", ", ",\n").splitlines():
        if lines and len(f"  {lines[-1]} {name}") <= width:
            lines[-1] += f" {name}"
        else:
            lines.append(name)
    return [heading, *lines]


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
            help="Print Cube's version.",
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
