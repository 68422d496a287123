"""Read and write the local end of a volume's import or export: a directory, a file, or `-`.

Directories go through this machine's tar, because Python's tarfile cannot write sparse files.
"""

import contextlib
import errno
import gzip
import importlib
import io
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import IO

from cube.cli.confirm import reserve_input
from cube.cli.exits import USAGE, CommandError
from cube.client.volumes import CHUNK_BYTES
from cube.host.file_disk import sync_path
from cube.model.storage.operations import GNU_TAR_OPTIONS

STANDARD_STREAM = "-"
BLOCK_BYTES = 512  # the unit of st_blocks
ERRORS_BYTES_MAX = 16 << 10
# The module and the program that read each compressed format, by its first bytes. The single file
# and some other builds of Python lack lzma and bz2.
_FORMATS = {
    b"\x1f\x8b": ("gzip", "gzip"),
    b"\xfd7zXZ": ("lzma", "xz"),
    b"BZh[1-9]1AY&SY": ("bz2", "bzip2"),
}
_MAGIC_OFFSET = 257  # in a tar header
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_GZIP_SUFFIXES = (".tar.gz", ".tgz")
_GZIP_LEVEL = 6  # that of the gzip program; Python's default is several times slower

Piece = tuple[bytes, int]  # a chunk of an archive, and how many bytes of its source have been read


class Unreadable(Exception):
    """Raised when the source of an import cannot be read. Its cause says why.

    This is not an OSError, which would be mistaken for a broken connection.
    """


def is_directory(path: str) -> bool:
    """Return True if an export to this path is unpacked."""
    return path != STANDARD_STREAM and not path.endswith((".tar", *_GZIP_SUFFIXES))


def size_of(path: str) -> int:
    """Return about how many bytes the path holds, or 0 if that is unknown. May raise Unreadable."""

    def fail(error: OSError) -> None:
        raise error

    try:
        if path == STANDARD_STREAM:
            if sys.stdin.isatty():
                raise OSError("it is a terminal")
            reserve_input()
            return 0
        if not os.path.isdir(path):
            return os.stat(path).st_size
        infos = (
            os.lstat(os.path.join(top, name))
            for top, _, names in os.walk(path, onerror=fail)
            for name in names
        )
        return sum(info.st_blocks * BLOCK_BYTES // max(1, info.st_nlink) for info in infos)
    except OSError as error:
        raise Unreadable from error


def counted(chunks: Iterable[bytes]) -> Iterator[Piece]:
    done_bytes = 0
    for chunk in chunks:
        done_bytes += len(chunk)
        yield chunk, done_bytes


def has_member(chunk: bytes, file_name: bytes) -> bool:
    """Return True if a chunk of `read_archive` has the header of a file with this base name."""
    for found in re.finditer(re.escape(file_name + b"\0"), chunk):
        start = found.start() - found.start() % tarfile.BLOCKSIZE
        is_header = chunk.startswith(b"ustar", start + _MAGIC_OFFSET)
        if is_header and os.path.basename(chunk[start : found.end() - 1]) == file_name:
            return True
    return False


def read_archive(path: str) -> Generator[Piece]:
    """Yield an uncompressed archive. Raise Unreadable if any part of it cannot be read."""
    try:
        with contextlib.ExitStack() as stack:
            if path != STANDARD_STREAM and os.path.isdir(path):
                yield from counted(_chunks(stack.enter_context(_tar(path, packs=True))))
                return
            is_input = path == STANDARD_STREAM
            name = sys.stdin.fileno() if is_input else path
            file = stack.enter_context(open(name, "rb", closefd=not is_input))
            if file.peek().startswith(_ZSTD_MAGIC):
                raise OSError("it is compressed with zstd; pipe it through zstd -dc")
            source = stack.enter_context(_decompressing(file))
            for chunk, done_bytes in counted(_chunks(source)):
                yield chunk, file.tell() if file.seekable() else done_bytes
    except (OSError, EOFError, zlib.error) as error:
        raise Unreadable from error


@contextlib.contextmanager
def _decompressing(file: io.BufferedReader) -> Iterator[IO[bytes]]:
    """Yield the file's uncompressed content. Raise OSError if its format cannot be read."""
    formats = [one for magic, one in _FORMATS.items() if re.match(magic, file.peek())]
    if not formats:
        yield file
        return
    [(name, program)] = formats
    try:
        module = importlib.import_module(name)
    except ImportError:
        raise OSError(f"it is compressed with {program}; pipe it through {program} -dc") from None
    try:
        with module.open(file) as source:
            yield source
    except getattr(module, "LZMAError", ()) as error:
        raise OSError(str(error)) from None


def _chunks(source: IO[bytes]) -> Iterator[bytes]:
    return iter(lambda: source.read(CHUNK_BYTES), b"")


@contextlib.contextmanager
def explaining_read(volume: str, path: str) -> Iterator[None]:
    """Convert Unreadable to a CommandError."""
    try:
        yield
    except Unreadable as unreadable:
        error = unreadable.__cause__
        why = "it is truncated" if isinstance(error, EOFError) else str(error)
        hint = ""
        if isinstance(error, OSError) and error.strerror:
            why = error.strerror.lower()
        if os.path.isdir(path) and os.strerror(errno.EACCES).lower() in why.lower():
            hint = f"sudo tar -cS -C {shlex.quote(path)} . | cube volume import {volume} -"
        source = "standard input" if path == STANDARD_STREAM else path
        raise CommandError(USAGE, f"cannot read {source}", why, hint) from None


@contextlib.contextmanager
def writing_archive(path: str) -> Iterator[Callable[[bytes], object]]:
    """Yield a function that takes the archive. The path appears only once the block has succeeded.

    May raise OSError.
    """
    if path == STANDARD_STREAM:
        yield sys.stdout.buffer.write
        sys.stdout.buffer.flush()
        return
    final = Path(path).resolve()
    with tempfile.TemporaryDirectory(prefix=f".{final.name}.", dir=final.parent) as private:
        partial = Path(private, final.name)
        with contextlib.ExitStack() as stack:
            if is_directory(path):
                partial.mkdir()
                yield stack.enter_context(_tar(str(partial), packs=False)).write
            else:
                partial.touch(0o600)
                if path.endswith(_GZIP_SUFFIXES):
                    yield stack.enter_context(gzip.open(partial, "wb", _GZIP_LEVEL)).write
                else:
                    yield stack.enter_context(partial.open("wb")).write
        # Flush the copy, because the user may delete the volume next.
        if is_directory(path):
            os.sync()
        else:
            sync_path(partial)
        partial.replace(final)


@contextlib.contextmanager
def _tar(directory: str, *, packs: bool) -> Iterator[IO[bytes]]:
    """Run tar in the directory, and yield its end of the archive. Raise OSError if it fails."""
    if shutil.which("tar") is None:
        raise OSError("tar is not installed on this machine; it is required to copy a directory")
    version = subprocess.run(["tar", "--version"], capture_output=True, check=False).stdout
    # The tar of macOS and the BSDs keeps attributes and holes without being asked.
    options = ["--numeric-owner"]
    if b"GNU" in version:
        options = [*GNU_TAR_OPTIONS, *(("--sparse", "--format=posix") if packs else ())]
    options += ["-c", "."] if packs else ["-xp"]
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            ["tar", "-f", "-", *options],
            cwd=directory,
            env={**os.environ, "COPYFILE_DISABLE": "1", "TAR_OPTIONS": ""},
            stdin=subprocess.DEVNULL if packs else subprocess.PIPE,
            stdout=subprocess.PIPE if packs else subprocess.DEVNULL,
            stderr=errors,
        ) as process,
    ):
        stream = process.stdout or process.stdin
        assert stream is not None
        with contextlib.suppress(BrokenPipeError), stream:
            yield stream
        if process.wait():
            errors.seek(0)
            lines = errors.read(ERRORS_BYTES_MAX).decode(errors="replace").splitlines()
            reasons = (line for line in lines if not line.endswith("socket ignored"))
            raise OSError(next(reasons, "tar failed"))
