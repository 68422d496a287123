"""`cube cp`: files and directories between a task and this machine, through any node.

The other half is the engine of a container, which needs nothing in its image and can read and write all
of it; for a plain process `tar`, run beside it as `cube exec` would: with the rights of the task's user.

A copy is an exec whose order says what it is for, so it needs no route, ticket or audit of its own. Cost:
with an engine it has root's reach inside the container, and paths that the engine does not see (/proc,
tmpfs) still need `tar` there.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import msgspec

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, NOT_FOUND, USAGE, CommandError, clean
from cube.cli.files.archives import ArchiveRefused, Counts, pack, unpack
from cube.cli.files.task_files import capture, run_order
from cube.cli.output import note
from cube.client.client import Client
from cube.model.sessions import IS_NO_DIRECTORY, NOT_EXECUTABLE, ExecOrder, FileOrder, FileOwner
from cube.model.sessions import NOT_FOUND as NO_COMMAND
from cube.model.units import format_size, plural

SAID_BYTES_MAX = 1024  # of who should own what is put into a task
LINE_BYTES_MAX = 64 * 1024  # a longer complaint is printed in pieces


class There(msgspec.Struct, frozen=True):
    task: str
    path: str


@command("cp")
@click.argument("source", metavar="TASK:PATH|LOCAL")
@click.argument("target", metavar="LOCAL|TASK:PATH")
@yes_option
def cp(settings: Settings, source: str, target: str, yes: bool) -> None:
    """Copy a file or directory out of a task, or into it. A PATH that is not absolute is below the
    task's working directory. Links that lead out of what is copied are left out."""
    one, other = _there(source), _there(target)
    if (one is None) == (other is None):
        raise CommandError(
            USAGE, "expected TASK:PATH and a local file",
            hint="cube cp shop.web.0:log.txt .    cube cp page.html shop.web.0:/srv/",
        )  # fmt: skip
    client = settings.client
    if one is not None:
        counts = _from_task(client, one, Path(target), yes=yes)
    else:
        assert other is not None
        counts = _to_task(client, Path(source), other, yes=yes)
    left_out = f", {counts.skipped} devices or sockets left out" if counts.skipped else ""
    note(f"{plural(counts.files, 'file')}, {format_size(counts.bytes)}{left_out}")
    if counts.links:
        more = counts.links - len(counts.left_out)
        note(
            f"left out: {plural(counts.links, 'link')} to files outside: {', '.join(counts.left_out)}"
            + (f" and {more} more" if more else "")
        )


def _there(text: str) -> There | None:
    """TASK:PATH; None: a file here (`./a:b` is one, too)."""
    task, colon, path = text.partition(":")
    if not colon or "/" in task or not task or task.startswith("."):
        return None
    return There(task, path or ".")


def _from_task(client: Client, there: There, target: Path, *, yes: bool) -> Counts:
    path = there.path.rstrip("/") or "/"
    base = posixpath.basename(path)
    is_whole_directory = base in ("", ".", "..")
    directory = path if is_whole_directory else posixpath.dirname(path) or "."
    name = target.name
    into = target.parent
    if target.is_dir():
        into, name = (target.parent, target.name) if is_whole_directory else (target, base)
        if is_whole_directory and name in ("", ".."):
            into, name = target, ""
    if not into.is_dir():
        raise CommandError(NOT_FOUND, f"no local directory {into}")
    if (into / name).is_dir():
        if any((into / name).iterdir()):
            confirm(f"overwrite files of the same names in {into / name}", yes=yes)
    elif os.path.lexists(into / name):
        confirm(f"overwrite {into / name}", yes=yes)
    argv = ("tar", "-cf", "-", "-C", directory, "." if is_whole_directory else f"./{base}")
    asked = posixpath.join(path, ".") if is_whole_directory else path
    order = ExecOrder(argv=argv, files=FileOrder(action="get", path=asked))
    read, write = os.pipe()
    into = into.resolve()

    def work() -> Counts:
        with open(read, "rb") as archive:
            return unpack(archive, into, name, has_top=not is_whole_directory)

    return _converse(client, there, order, None, write, work, lambda: os.close(write))


def _to_task(client: Client, source: Path, there: There, *, yes: bool) -> Counts:
    if not os.path.lexists(source):
        raise CommandError(NOT_FOUND, f"no local file {source}")
    path = there.path
    found, owner = _look(client, there)
    own = source.name or source.resolve().name
    if found == 0 or path.endswith("/"):
        directory, name = path, own
    else:
        directory, name = posixpath.dirname(path) or ".", posixpath.basename(path)
    written = There(there.task, posixpath.join(directory, name))
    if not yes and found == 0:
        found, _ = _look(client, written)
    if found in (0, IS_NO_DIRECTORY):
        what = "files of the same names in " if found == 0 else ""
        confirm(f"overwrite {what}{written.task}:{written.path}", yes=yes)
    argv = ("tar", "-xof", "-", "-C", directory)
    order = ExecOrder(argv=argv, files=FileOrder(action="put", path=directory))
    read, write = os.pipe()

    def work() -> Counts:
        with open(write, "wb") as archive:
            return pack(source, name, archive, owner)

    return _converse(client, there, order, read, None, work, lambda: os.close(read))


def _look(client: Client, there: There) -> tuple[int | None, FileOwner]:
    """Return the kind of a path in the task, and the owner that new files in it should get.

    The kind is 0 for a directory, IS_NO_DIRECTORY for another file, and anything else if there is none.
    """
    look = FileOrder(action="look", path=there.path)
    script = f'test -d "$1" || {{ test -e "$1" && exit {IS_NO_DIRECTORY}; }}'
    order = ExecOrder(argv=("sh", "-c", script, "sh", there.path), files=look)
    code, output = capture(client, there.task, order, SAID_BYTES_MAX)
    owner = FileOwner()
    with contextlib.suppress(msgspec.MsgspecError):  # without an engine nothing is said
        owner = msgspec.json.decode(output, type=FileOwner)
    return code, owner


def _converse(
    client: Client, there: There, order: ExecOrder, stdin: int | None, stdout: int | None,
    work: Callable[[], Counts], close: Callable[[], None],
) -> Counts:  # fmt: skip
    """The task's tar and this machine's half run at the same time, a pipe between them: whichever is
    slower makes the other wait."""
    counts, failures = Counts(), list[Exception]()

    def run_half() -> None:
        nonlocal counts
        try:
            counts = work()
        except (ArchiveRefused, OSError) as error:
            failures.append(error)

    half = threading.Thread(target=run_half, daemon=True)
    half.start()
    code: int | None = None
    try:
        with _complaints() as complaints:
            code = run_order(client, there.task, order, stdin, stdout, complaints)
    except BrokenPipeError:
        pass  # our half has given up, and says why
    finally:
        close()
        half.join()
    refusal = next((error for error in failures if not isinstance(error, BrokenPipeError)), None)
    if isinstance(refusal, ArchiveRefused) and code in (0, None):
        raise CommandError(FAILED, str(refusal))
    if code not in (0, None):
        raise _tar_failed(there, code)
    if refusal is not None:
        raise CommandError(
            FAILED, f"{getattr(refusal, 'filename', '') or 'this machine'}: {refusal}"
        )
    return counts


def _tar_failed(there: There, code: int | None) -> CommandError:
    if code in (NO_COMMAND, NOT_EXECUTABLE):
        return CommandError(
            FAILED, f"{there.task} has no `tar`, which copying {there.path} needs",
            hint="the engine copies what is in the image, on volumes and on binds, not /proc and tmpfs",
        )  # fmt: skip
    return CommandError(FAILED, f"tar in {there.task} ended with code {code}; see its output above")


@contextlib.contextmanager
def _complaints() -> Iterator[int]:
    """The descriptor for what the task's tar complains of: it goes to standard error, and does not drive
    a terminal there."""
    if not sys.stderr.isatty():
        yield sys.stderr.fileno()
        return
    read, write = os.pipe()

    def pass_on() -> None:
        with open(read, "rb") as pipe:
            while line := pipe.readline(LINE_BYTES_MAX):
                note(clean(line.decode(errors="replace").rstrip("\r\n")))

    thread = threading.Thread(target=pass_on, daemon=True)
    thread.start()
    try:
        yield write
    finally:
        os.close(write)
        thread.join()
