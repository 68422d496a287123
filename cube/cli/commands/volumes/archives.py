"""The `cube volume import` and `cube volume export` commands."""

import contextlib
import itertools
import os
import sys
import time
from collections.abc import Generator, Iterator

import click

from cube.cli.commands.volumes.data import volume_argument
from cube.cli.commands.volumes.progress import starting, wait_for
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, USAGE, CommandError
from cube.cli.files import tar_streams
from cube.cli.files.tar_streams import Piece, Unreadable, counted
from cube.cli.output import note
from cube.cli.refusals import explaining
from cube.cli.waiting.progress import BAR_WIDTH
from cube.client.client import Client
from cube.client.errors import BadAnswer, ClientError
from cube.model.units import format_size
from cube.model.views.volumes import OperationView

REDRAW_S = 0.2
UNSUPPORTED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zip")
RUNNING_POSTGRES = (
    "warning: the data seems to come from a running PostgreSQL, because it includes postmaster.pid; "
    "unless it is a snapshot or a Cube export, it may be corrupt, so stop the database "
    "(docker compose stop) and import it again"
)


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
    is_running = False

    def examined(piece: Piece) -> Piece:
        nonlocal is_running
        is_running = is_running or tar_streams.has_member(piece[0], b"postmaster.pid")
        return piece

    with explaining(f"cannot import volume {name}"):
        with tar_streams.explaining_read(name, path):
            size_bytes = tar_streams.size_of(path)
        plan = client.plan_import(name, node_name, size_bytes)
        what = f"{'' if plan.consequences else 'new '}volume {plan.volumes[0]} on {plan.target}"
        if plan.consequences:
            confirm(f"replace {what}{settings.at_cluster}", plan.consequences, yes=yes)
        with (
            tar_streams.explaining_read(name, path),
            contextlib.closing(tar_streams.read_archive(path)) as pieces,
        ):
            # The operation waits only briefly for its upload, and a pipe may be slow to start.
            if (first := next(pieces, None)) is None:
                raise CommandError(FAILED, f"cannot import volume {name}", "the input is empty")
            with starting("import", name):
                operation = client.start_import(plan)
            note(f"importing {what}")
            whole = map(examined, itertools.chain([first], pieces))
            operation = _upload(client, operation, whole, size_bytes)
    if is_running:
        note(RUNNING_POSTGRES)
    wait_for(settings, operation, plan.tasks + plan.other_tasks)
    settings.report.done(f"imported {what}")
    if plan.consequences:
        note(f"imported {what}; its previous data was set aside. to undo: cube volume undo {name}")
    else:
        note(f"imported {what}. next: deploy the file that mounts it")


def _upload(
    client: Client, operation: OperationView, pieces: Iterator[Piece], size_bytes: int
) -> OperationView:
    """Upload the archive, and return the operation. Cancel it if the upload fails."""
    try:
        with contextlib.closing(with_progress(pieces, size_bytes)) as chunks:
            client.upload_archive(operation.id, chunks)
    except (Unreadable, ClientError, KeyboardInterrupt) as error:
        with contextlib.suppress(ClientError):
            # A node that rejects an archive stops reading it, and its reason is the better one.
            if isinstance(error, ClientError):
                operation = client.volume_operation(operation.id)
                if not operation.is_active:
                    return operation
            client.cancel_volume_operation(operation.id)
        raise
    return operation


@command("export")
@volume_argument
@click.argument("path", metavar="PATH")
@yes_option
def volume_export(settings: Settings, name: str, path: str, yes: bool) -> None:
    """Copy a volume to a new directory, a .tar or .tar.gz file, or - for standard output.

    Busy tasks are frozen briefly, so that the copy captures a single point in time. An archive
    always keeps the files' owners; a directory keeps them if you are root. Device files are left
    out. VOLUME may be data that was set aside.
    """
    try:
        _check_destination(name, path, yes=yes)
        with (
            explaining(f"cannot export volume {name}"),
            tar_streams.writing_archive(path) as write,
            settings.client.export_volume(name) as (size_bytes, chunks),
            contextlib.closing(with_progress(counted(chunks), size_bytes)) as shown,
        ):
            for chunk in shown:
                write(chunk)
    except BadAnswer as error:
        raise CommandError(
            FAILED, f"cannot export volume {name}", str(error), "cube status"
        ) from None
    except OSError as error:
        why = error.strerror.lower() if error.strerror else str(error)
        target = "to standard output" if path == tar_streams.STANDARD_STREAM else path
        raise CommandError(FAILED, f"cannot write {target}", why) from None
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
    elif tar_streams.is_directory(path) and path.endswith(UNSUPPORTED_SUFFIXES):
        hint = (
            f"cube volume export {name} FILE.tar.gz\ncube volume export {name} - | PROGRAM >{path}"
        )
        raise CommandError(USAGE, f"cannot write an archive in the format of {path}", hint=hint)
    elif os.path.lexists(path) and (not os.path.isdir(path) or os.listdir(path)):
        raise CommandError(USAGE, f"{path} exists and is not an empty directory", hint=hint)
    elif os.path.ismount(path) or os.path.realpath(path) == os.getcwd():
        raise CommandError(
            USAGE, f"the directory {path} is in use and cannot be replaced", hint=hint
        )


def with_progress(pieces: Iterator[Piece], total_bytes: int) -> Generator[bytes]:
    """Yield the pieces' data, and draw a progress bar if there is a terminal."""
    has_terminal = sys.stderr.isatty()
    due_s = 0.0
    try:
        for chunk, done_bytes in pieces:
            if has_terminal and time.monotonic() >= due_s:
                due_s = time.monotonic() + REDRAW_S
                text = progress_text(done_bytes, total_bytes)
                click.echo(f"\r  {text}\x1b[K", nl=False, err=True, color=True)
            yield chunk
    finally:
        if has_terminal:
            click.echo("\r\x1b[K", nl=False, err=True, color=True)


def progress_text(done_bytes: int, total_bytes: int) -> str:
    """Return a bar and the amount. The total is an estimate, and is dropped once it is exceeded."""
    if done_bytes > total_bytes or not total_bytes:
        return format_size(done_bytes)
    bar = "=" * (BAR_WIDTH * done_bytes // total_bytes)
    return f"[{bar:<{BAR_WIDTH}}] {format_size(done_bytes)} of {format_size(total_bytes)}"
