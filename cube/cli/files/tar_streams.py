"""Read and write the local end of a volume's import or export: a directory, a file, or `-`.

Directories go through this machine's tar, because Python's tarfile cannot write sparse files.
"""

from __future__ import annotations

import bz2
import contextlib
import gzip
import io
import lzma
import os
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import IO

from cube.cli.exits import FAILED, CommandError
from cube.client.volumes import CHUNK_BYTES
from cube.model.storage.operations import GNU_TAR_OPTIONS

STANDARD_STREAM = "-"
BLOCK_BYTES = 512  # the unit of st_blocks
_READERS: dict[bytes, Callable[[IO[bytes]], io.BufferedIOBase]] = {
    b"\x1f\x8b": lambda file: gzip.GzipFile(fileobj=file, mode="rb"),
    b"\xfd7zXZ": lzma.LZMAFile,
    b"BZh9": bz2.BZ2File,
}
_GZIP_SUFFIXES = (".tar.gz", ".tgz")


def is_directory(path: str) -> bool:
    """Return True if an export to this path is unpacked."""
    return path != STANDARD_STREAM and not path.endswith((".tar", *_GZIP_SUFFIXES))


def size_of(path: str) -> int:
    """Return about how many bytes the path holds, or 0 if that is unknown. May raise OSError."""
    if path == STANDARD_STREAM:
        return 0
    if not os.path.isdir(path):
        return os.stat(path).st_size

    def fail(error: OSError) -> None:
        raise error

    infos = (
        os.lstat(os.path.join(top, name))
        for top, _, names in os.walk(path, onerror=fail)
        for name in names
    )
    return sum(info.st_blocks * BLOCK_BYTES // info.st_nlink for info in infos)


def read_archive(path: str) -> Generator[bytes, None, None]:
    """Yield an uncompressed archive. Raise CommandError if any part of it cannot be read."""
    try:
        with contextlib.ExitStack() as stack:
            if path != STANDARD_STREAM and os.path.isdir(path):
                source: IO[bytes] | io.BufferedIOBase = stack.enter_context(_tar(path, packs=True))
            else:
                is_input = path == STANDARD_STREAM
                file = stack.enter_context(
                    open(0 if is_input else path, "rb", closefd=not is_input)
                )
                readers = [one for magic, one in _READERS.items() if file.peek().startswith(magic)]
                source = stack.enter_context(readers[0](file)) if readers else file
            while chunk := source.read(CHUNK_BYTES):
                yield chunk
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise CommandError(
            FAILED, f"cannot read {path}", str(error), "the volume is unchanged"
        ) from None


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
                opener = gzip.open if path.endswith(_GZIP_SUFFIXES) else open
                yield stack.enter_context(opener(partial, "wb")).write
        os.sync()  # the user may delete the volume next
        partial.replace(final)


@contextlib.contextmanager
def _tar(directory: str, *, packs: bool) -> Iterator[IO[bytes]]:
    """Run tar in the directory, and yield its end of the archive. Raise OSError if it fails."""
    version = subprocess.run(["tar", "--version"], capture_output=True, check=False).stdout
    # The tar of macOS and the BSDs keeps attributes and holes without being asked.
    options = [*GNU_TAR_OPTIONS, "--sparse"] if b"GNU" in version else ["--numeric-owner"]
    options += ["-c", "--format=posix", "."] if packs else ["-xp"]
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
            raise OSError(errors.readline().decode(errors="replace").strip() or "tar failed")
