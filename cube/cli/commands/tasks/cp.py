"""The `cube cp` command, which copies files between a task and this machine via any node.

For a container, the Docker Engine performs the remote side of the copy. The engine needs no tools
in the image and can read and write the container's whole file system. For a process task, `tar`
performs the remote side. It runs as the task's user, in the same way as `cube exec`.

A copy is sent as an exec request that is marked as a copy, so it needs no separate route, ticket or
audit code. This design has two drawbacks. The engine has root access inside the container, and
paths that the engine cannot see (/proc, tmpfs) still require `tar` in the image.
"""

import contextlib
import os
import posixpath
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import msgspec

from cube.cli.commands.tasks.exec import at_option
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, NOT_FOUND, USAGE, CommandError, clean
from cube.cli.files.archives import ArchiveRefused, Counts, pack, unpack
from cube.cli.files.task_files import capture, run_order
from cube.cli.output import note
from cube.client.client import Client
from cube.model.sessions import NOT_A_DIRECTORY, NOT_EXECUTABLE, ExecOrder, FileOrder, FileOwner
from cube.model.sessions import NOT_FOUND as NO_COMMAND
from cube.model.units import format_size, plural
lazy from cube.cli.temporary_copies import task_in_copy

# size limit for the reply that names the owner of files copied into a task
OWNER_REPLY_BYTES_MAX = 1024
LINE_BYTES_MAX = 64 * 1024  # error lines longer than this are split before printing


class RemotePath(msgspec.Struct, frozen=True):
    task: str
    path: str


@command("cp")
@click.argument("source", metavar="TASK:PATH|LOCAL")
@click.argument("target", metavar="LOCAL|TASK:PATH")
@at_option
@yes_option
def cp(settings: Settings, source: str, target: str, at: str | None, yes: bool) -> None:
    """Copy a file or directory to or from a task.

    A relative PATH is resolved against the task's working directory. Links that point outside the
    copied tree are skipped.
    """
    match _parse_remote_path(source), _parse_remote_path(target):
        case _ if at is not None:
            counts = _from_backup(settings, source, target, at, yes=yes)
        case RemotePath() as remote, None:
            counts = _from_task(settings.client, remote, Path(target), yes=yes)
        case None, RemotePath() as remote:
            counts = _to_task(settings.client, Path(source), remote, yes=yes)
        case _:
            raise CommandError(
                USAGE,
                "expected TASK:PATH and a local file",
                hint="cube cp shop.web.0:log.txt .    cube cp page.html shop.web.0:/srv/",
            )
    left_out = f", {counts.skipped} devices or sockets skipped" if counts.skipped else ""
    note(f"{plural(counts.files, 'file')}, {format_size(counts.bytes)}{left_out}")
    if counts.links:
        more = counts.links - len(counts.left_out)
        note(
            f"skipped {plural(counts.links, 'link')} pointing outside the copied tree: "
            f"{', '.join(counts.left_out)}" + (f" and {more} more" if more else "")
        )


def _parse_remote_path(text: str) -> RemotePath | None:
    """Parse `TASK:PATH`, or return None for a local path such as `./a:b`."""
    task, colon, path = text.partition(":")
    if not colon or "/" in task or not task or task.startswith("."):
        return None
    return RemotePath(task, path or ".")


def _from_backup(settings: Settings, source: str, target: str, at: str, *, yes: bool) -> Counts:
    name, colon, path = source.partition(":")
    if not (name and colon) or _parse_remote_path(target) is not None:
        hint = "cube cp --at 02:00 shop/web:/uploads/logo.png ."
        raise CommandError(USAGE, "--at copies from a backup to this machine", hint=hint)
    if not (directory := Path(target).parent).is_dir():  # before the wait for the copy
        raise CommandError(NOT_FOUND, f"no such local directory: {directory}")
    with task_in_copy(settings, name, at) as task:
        return _from_task(settings.client, RemotePath(task, path or "."), Path(target), yes=yes)


def _from_task(client: Client, remote: RemotePath, target: Path, *, yes: bool) -> Counts:
    path = remote.path.rstrip("/") or "/"
    base = posixpath.basename(path)
    is_whole_directory = base in ("", ".", "..")
    directory = path if is_whole_directory else posixpath.dirname(path) or "."
    name = target.name
    into = target.parent
    if target.is_dir():
        into, name = (target.parent, target.name) if is_whole_directory else (target, base)
        if is_whole_directory and name in ("", ".."):
            into = target
            name = ""
    if not into.is_dir():
        raise CommandError(NOT_FOUND, f"no such local directory: {into}")
    if (into / name).is_dir():
        if any((into / name).iterdir()):
            confirm(f"overwrite files with the same names in {into / name}", yes=yes)
    elif os.path.lexists(into / name):
        confirm(f"overwrite {into / name}", yes=yes)
    argv = ("tar", "-cf", "-", "-C", directory, "." if is_whole_directory else f"./{base}")
    requested_path = posixpath.join(path, ".") if is_whole_directory else path
    order = ExecOrder(argv=argv, files=FileOrder(action="get", path=requested_path))
    read, write = os.pipe()
    into = into.resolve()

    def work() -> Counts:
        with open(read, "rb") as archive:
            return unpack(archive, into, name, has_top=not is_whole_directory)

    return _transfer(client, remote, order, None, write, work, lambda: os.close(write))


def _to_task(client: Client, source: Path, remote: RemotePath, *, yes: bool) -> Counts:
    if not os.path.lexists(source):
        raise CommandError(NOT_FOUND, f"no such local file: {source}")
    path = remote.path
    found, owner = _inspect_remote_path(client, remote)
    own = source.name or source.resolve().name
    if found == 0 or path.endswith("/"):
        directory = path
        name = own
    else:
        directory = posixpath.dirname(path) or "."
        name = posixpath.basename(path)
    written = RemotePath(remote.task, posixpath.join(directory, name))
    if not yes and found == 0:
        found, _ = _inspect_remote_path(client, written)
    if found in (0, NOT_A_DIRECTORY):
        what = "files with the same names in " if found == 0 else ""
        confirm(f"overwrite {what}{written.task}:{written.path}", yes=yes)
    argv = ("tar", "-xof", "-", "-C", directory)
    order = ExecOrder(argv=argv, files=FileOrder(action="put", path=directory))
    read, write = os.pipe()

    def work() -> Counts:
        with open(write, "wb") as archive:
            return pack(source, name, archive, owner)

    return _transfer(client, remote, order, read, None, work, lambda: os.close(read))


def _inspect_remote_path(client: Client, remote: RemotePath) -> tuple[int | None, FileOwner]:
    """Return the file type of a path in the task, and the owner to use for new files there.

    The type is 0 for a directory, IS_NO_DIRECTORY for any other file, and some other value if the
    path does not exist.
    """
    probe = FileOrder(action="look", path=remote.path)
    script = f'test -d "$1" || {{ test -e "$1" && exit {NOT_A_DIRECTORY}; }}'
    order = ExecOrder(argv=("sh", "-c", script, "sh", remote.path), files=probe)
    code, output = capture(client, remote.task, order, OWNER_REPLY_BYTES_MAX)
    owner = FileOwner()
    # the file owner is reported only when the Docker Engine performs the copy
    with contextlib.suppress(msgspec.MsgspecError):
        owner = msgspec.json.decode(output, type=FileOwner)
    return code, owner


def _transfer(
    client: Client,
    remote: RemotePath,
    order: ExecOrder,
    stdin: int | None,
    stdout: int | None,
    work: Callable[[], Counts],
    close: Callable[[], None],
) -> Counts:
    """Run `tar` in the task while packing or unpacking the archive locally.

    The two sides are connected by a pipe, so the slower side throttles the other.
    """
    counts = Counts()
    failures = list[Exception]()

    def run_local_side() -> None:
        nonlocal counts
        try:
            counts = work()
        except (ArchiveRefused, OSError) as error:
            failures.append(error)

    local_thread = threading.Thread(target=run_local_side, daemon=True)
    local_thread.start()
    code: int | None = None
    try:
        with _remote_stderr() as stderr_fd:
            code = run_order(client, remote.task, order, stdin, stdout, stderr_fd)
    except BrokenPipeError:
        pass  # the local side failed, and its error is raised below
    finally:
        close()
        local_thread.join()
    local_error = next(
        (error for error in failures if not isinstance(error, BrokenPipeError)), None
    )
    if isinstance(local_error, ArchiveRefused) and code in (0, None):
        raise CommandError(FAILED, str(local_error))
    if code not in (0, None):
        raise _tar_failed(remote, code)
    if local_error is not None:
        raise CommandError(
            FAILED, f"{getattr(local_error, 'filename', '') or 'this machine'}: {local_error}"
        )
    if code is None:
        why = (
            f"{remote.task} has exited or its Docker Engine is unreachable, so files may be "
            "missing or truncated"
        )
        raise CommandError(FAILED, "the copy was interrupted", why, f"cube why {remote.task}")
    return counts


def _tar_failed(remote: RemotePath, code: int | None) -> CommandError:
    if code in (NO_COMMAND, NOT_EXECUTABLE):
        return CommandError(
            FAILED,
            f"{remote.task} has no `tar`, which is required to copy {remote.path}",
            why="Docker cannot reach /proc or a tmpfs by itself, and some versions cannot open a "
            "container that has a file mounted inside a read-only mount",
            hint="add tar to the image, or for a whole volume: cube volume export VOLUME DIRECTORY",
        )
    return CommandError(
        FAILED, f"tar in {remote.task} exited with code {code}; see its output above"
    )


@contextlib.contextmanager
def _remote_stderr() -> Iterator[int]:
    """Yield a file descriptor that forwards errors from the remote `tar` process to stderr.

    If stderr is a terminal, control characters are removed.
    """
    if not sys.stderr.isatty():
        yield sys.stderr.fileno()
        return
    read, write = os.pipe()

    def forward() -> None:
        with open(read, "rb") as pipe:
            while line := pipe.readline(LINE_BYTES_MAX):
                note(clean(line.decode(errors="replace").rstrip("\r\n")))

    thread = threading.Thread(target=forward, daemon=True)
    thread.start()
    try:
        yield write
    finally:
        os.close(write)
        thread.join()
