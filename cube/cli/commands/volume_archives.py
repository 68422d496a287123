"""The `cube volume import` and `cube volume export` commands."""

from __future__ import annotations

import contextlib
import os
import shlex
import sys
import time
from collections.abc import Iterator

import click

from cube.cli.commands.volume_data import explaining, volume_argument
from cube.cli.commands.volume_progress import wait_for
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, USAGE, CommandError
from cube.cli.files import tar_streams
from cube.cli.output import note
from cube.cli.waiting.progress import BAR_WIDTH
from cube.client.errors import BadAnswer, ClientError
from cube.model.units import format_size

REDRAW_S = 0.2


@command("import", waits=True)
@volume_argument
@click.argument("path", metavar="PATH")
@click.option(
    "--node", "node_name", metavar="NODE", default="", help="The node to put the data on."
)
@yes_option
def volume_import(settings: Settings, name: str, path: str, node_name: str, yes: bool) -> None:
    """Fill a volume from a directory, a tar archive, or - for standard input.

    Owners, modes, links and sparse files are kept. If the volume exists, its data is set aside and
    its tasks restart, but only after everything has arrived. Otherwise, the first job that mounts a
    volume of this name gets the data.
    """
    client = settings.client
    try:
        size_bytes = tar_streams.size_of(path)
    except OSError as error:
        hint = f"sudo tar -cS -C {shlex.quote(path)} . | cube volume import {name} -"
        is_denied = isinstance(error, PermissionError)
        what = f"cannot read {error.filename}"
        raise CommandError(
            USAGE, what, str(error.strerror).lower(), hint if is_denied else ""
        ) from None
    with explaining(f"cannot import volume {name}"):
        plan = client.plan_import(name, node_name, size_bytes)
        what = f"volume {plan.volumes[0]} on {plan.target}"
        if plan.consequences:
            confirm(f"replace {what}{settings.at_cluster}", plan.consequences, yes=yes)
        operation = client.start_import(plan)
        note(f"importing {what}")
        try:
            with contextlib.closing(tar_streams.read_archive(path)) as chunks:
                client.upload_archive(operation.id, _with_progress(chunks, size_bytes))
        except (CommandError, ClientError, KeyboardInterrupt):
            with contextlib.suppress(ClientError):
                client.cancel_volume_operation(operation.id)
            raise
    wait_for(settings, operation, plan.tasks)
    settings.report.done(f"imported {what}")
    if plan.consequences:
        note(
            f"imported {what}; its earlier data was set aside. to go back: cube volume undo {name}"
        )
    else:
        note(f"imported {what}. next: run a job that mounts it")


@command("export")
@volume_argument
@click.argument("path", metavar="PATH")
@yes_option
def volume_export(settings: Settings, name: str, path: str, yes: bool) -> None:
    """Copy a volume to a new directory, a .tar or .tar.gz file, or - for standard output.

    The tasks are frozen briefly, so that the copy is of one instant. An archive always keeps the
    files' owners; a directory keeps them if you are root. VOLUME may be data that was set aside.
    """
    try:
        _check_destination(name, path, yes=yes)
        with (
            explaining(f"cannot export volume {name}"),
            tar_streams.writing_archive(path) as write,
            settings.client.export_volume(name) as (size_bytes, chunks),
        ):
            for chunk in _with_progress(chunks, size_bytes):
                write(chunk)
    except BadAnswer as error:
        raise CommandError(
            FAILED, f"cannot export volume {name}", str(error), "cube status"
        ) from None
    except OSError as error:
        why = error.strerror.lower() if error.strerror else str(error)
        raise CommandError(FAILED, f"cannot write {path}", why) from None
    if tar_streams.is_directory(path) and os.geteuid():
        note("warning: all files now belong to you; to keep their owners, export to a .tar file")
    note(f"exported volume {name}" + ("" if path == "-" else f" to {path}"))


def _check_destination(name: str, path: str, *, yes: bool) -> None:
    hint = f"cube volume export {name} NEW_DIRECTORY\ncube volume export {name} FILE.tar"
    if path == tar_streams.STANDARD_STREAM:
        if sys.stdout.isatty():
            raise CommandError(USAGE, "standard output is a terminal", hint=hint)
    elif os.path.isfile(path) and not tar_streams.is_directory(path):
        confirm(f"replace {path}", yes=yes)
    elif os.path.lexists(path) and (not os.path.isdir(path) or os.listdir(path)):
        raise CommandError(USAGE, f"{path} exists, and is not an empty directory", hint=hint)


def _with_progress(chunks: Iterator[bytes], total_bytes: int) -> Iterator[bytes]:
    """Pass the chunks on, and draw a progress bar if there is a terminal."""
    if not sys.stderr.isatty():
        yield from chunks
        return
    done_bytes, due_s = 0, 0.0
    try:
        for chunk in chunks:
            done_bytes += len(chunk)
            if time.monotonic() >= due_s:
                due_s = time.monotonic() + REDRAW_S
                click.echo(
                    f"\r  {progress_text(done_bytes, total_bytes)}\x1b[K", nl=False, err=True
                )
            yield chunk
    finally:
        click.echo("\r\x1b[K", nl=False, err=True)


def progress_text(done_bytes: int, total_bytes: int) -> str:
    """Return a bar and the amount. The total is an estimate, and is dropped once it is exceeded."""
    if done_bytes > total_bytes:
        return format_size(done_bytes)
    bar = "=" * (BAR_WIDTH * done_bytes // total_bytes)
    return f"[{bar:<{BAR_WIDTH}}] {format_size(done_bytes)} of {format_size(total_bytes)}"
