"""The `cube exec` command, which runs a command in a running task."""

import contextlib
import os
import shutil
import signal
import sys
import termios
import tty
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import click

from cube.cli.context import Settings, command
from cube.cli.exits import CONFLICT, FAILED, NOT_FOUND, USAGE, CommandError, clean
from cube.cli.names import find_group, job_of, names_group
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import InputUnreadable
from cube.model.sessions import COLUMNS_DEFAULT, ROWS_DEFAULT, ExecOrder
lazy from cube.cli.temporary_copies import task_in_copy

if TYPE_CHECKING:
    from cube.client.conversation import ExecSession

SHELL = ("sh",)  # default command for a terminal session
REASON_CHARS_MAX = 500  # maximum length of the agent's message explaining why the command ended
_EXIT_SIGNALS = (signal.SIGTERM, signal.SIGHUP)

at_option = click.option(
    "--at",
    metavar="TIME",
    help="Use a temporary, isolated copy with the data of this time, this backup id, or this "
    "set-aside volume. Changes to it are discarded.",
)


def session_options(function: Callable[..., int]) -> Callable[..., int]:
    """Add the options that control a command's terminal and input."""
    options = (
        click.option(
            "-t/-T",
            "--tty/--no-tty",
            "is_terminal",
            default=None,
            help="Whether to allocate a terminal (default: only if standard input and output "
            "are terminals).",
        ),
        click.option(
            "-i",
            "interactive",
            is_flag=True,
            hidden=True,
            expose_value=False,
            help="Accepted for compatibility; input is always forwarded.",
        ),
        click.option("-n", "--no-stdin", is_flag=True, help="Do not forward standard input."),
    )
    for option in reversed(options):
        function = option(function)
    return function


@command("exec", context_settings={"allow_interspersed_args": False})
@session_options
@at_option
@click.argument("name", metavar="TASK")
@click.argument("argv", metavar="[--] COMMAND...", nargs=-1, type=click.UNPROCESSED)
def exec_command(
    settings: Settings,
    is_terminal: bool | None,
    no_stdin: bool,
    at: str | None,
    name: str,
    argv: tuple[str, ...],
) -> int:
    """Run a command in a running task, on any node.

    Standard input and the exit code are passed through. On a terminal, the command defaults to
    `sh`. Instead of a task, you can name JOB/GROUP to use one of the group's healthy tasks, or a
    job that has only one running task.
    """
    if argv[:1] == ("--",):
        argv = argv[1:]
    order = order_for(argv or SHELL, is_terminal, no_stdin)
    if not argv and not order.tty:
        raise CommandError(
            USAGE, "nothing to run: specify a command", hint=f"cube exec {name} -- COMMAND"
        )
    client = settings.client
    if at is not None:
        with task_in_copy(settings, name, at) as task:
            return converse(client.exec(task, order), order, no_stdin)
    task_id = _task_in_group(client, name) if names_group(name) else _task_of(client, name)
    return converse(client.exec(task_id, order), order, no_stdin)


def order_for(
    argv: tuple[str, ...], is_terminal: bool | None, no_stdin: bool, *, attach: bool = False
) -> ExecOrder:
    """Return the order to run `argv` with this process's terminal. May raise CommandError."""
    has_terminal = sys.stdin.isatty() and sys.stdout.isatty() and not no_stdin
    with_terminal = has_terminal if is_terminal is None else is_terminal
    rows, columns = _terminal_size()
    order = ExecOrder(
        argv=argv,
        tty=with_terminal,
        rows=rows,
        columns=columns,
        term=os.environ.get("TERM", "")[:64] if with_terminal else "",
        attach=attach,
    )
    if problem := order.validation_error():
        raise CommandError(USAGE, problem)
    return order


def converse(conversation: ExecSession, order: ExecOrder, no_stdin: bool) -> int:
    """Connect the session to this process's streams until it ends, and return the exit code."""
    with contextlib.closing(conversation), _resize_wakeup_fd() as wake:

        def on_wake() -> None:
            if order.tty:
                conversation.resize(*_terminal_size())

        outs = {1: sys.stdout.fileno(), 2: sys.stderr.fileno()}
        stdin = None if no_stdin else sys.stdin.fileno()
        with contextlib.ExitStack() as terminal:

            def on_start() -> None:
                # Until now, Ctrl-C must interrupt this process, because an image pull can be slow.
                terminal.enter_context(_raw_terminal(order.tty and sys.stdin.isatty()))

            if not order.attach:
                on_start()
            conversation.on_start = on_start if order.attach else None
            try:
                ended = conversation.run(stdin, outs, wake, on_wake)
            except InputUnreadable as error:
                what = "cannot read standard input, so the command was stopped"
                hint = "pass --no-stdin if the command needs no input"
                raise CommandError(FAILED, what, str(error).lower(), hint) from None
    reason = ended.reason[:REASON_CHARS_MAX]
    if ended.exit_code is None:
        raise CommandError(FAILED, "the command's exit code is unknown", reason)
    if reason:
        note(f"cube: {clean(reason)}")
    return ended.exit_code


def _task_in_group(client: Client, name: str) -> str:
    """Return a running task of the group, preferring healthy ones that are not being stopped."""
    job, group = find_group(client, name)
    running = client.tasks(job.name, group, state="running")
    if not running:
        hint = f"cube task run {job.name}/{group} -- COMMAND\ncube why {job.name}"
        raise CommandError(NOT_FOUND, f"{job.name}/{group} has no running task", hint=hint)
    return min(running, key=lambda t: (t.desired != "run", t.health not in (None, "healthy"))).id


def _task_of(client: Client, name: str) -> str:
    job, task_id = job_of(client, name)
    if task_id is not None:
        return task_id
    running = [task for task in client.tasks(job, state="running")]
    if not running:
        raise CommandError(NOT_FOUND, f"{job} has no running task", hint=f"cube why {job}")
    if len(running) > 1:
        names = [task.name for task in running]
        raise CommandError(
            CONFLICT,
            f"{job} has {len(running)} running tasks",
            ", ".join(names[:10]),
            f"cube exec {names[0]} -- COMMAND",
        )
    return running[0].id


def _terminal_size() -> tuple[int, int]:
    """Return the terminal's size as (rows, columns)."""
    columns, rows = shutil.get_terminal_size((COLUMNS_DEFAULT, ROWS_DEFAULT))
    return max(1, rows), max(1, columns)


@contextlib.contextmanager
def _raw_terminal(wanted: bool) -> Iterator[None]:
    """Put the terminal in raw mode if `wanted` is True, and restore its settings on exit."""
    if not wanted:
        yield
        return
    fd = sys.stdin.fileno()
    before = termios.tcgetattr(fd)
    try:
        tty.setraw(fd)
        yield
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)


@contextlib.contextmanager
def _resize_wakeup_fd() -> Iterator[int]:
    """Yield a file descriptor that becomes readable when the terminal is resized.

    Inside the block, SIGTERM and SIGHUP raise SystemExit so that cleanup code runs.
    """
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)

    def end(number: int, _: Any) -> None:
        raise SystemExit(128 + number)

    before: dict[int, Any] = {number: signal.signal(number, end) for number in _EXIT_SIGNALS}
    before[signal.SIGWINCH] = signal.signal(signal.SIGWINCH, lambda *_: None)
    fd_before = signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
    try:
        yield read_fd
    finally:
        signal.set_wakeup_fd(fd_before)
        for number, handler in before.items():
            signal.signal(number, handler)
        os.close(read_fd)
        os.close(write_fd)
