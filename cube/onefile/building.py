"""Build the single-file executable: a shell script (head.sh) followed by its payload."""

import collections
import gzip
import hashlib
import io
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from cube.onefile import elf, staging
from cube.onefile.downloads import Report, write_file

HEAD = Path(__file__).with_name("head.sh")
# The output of `uname -m` on Linux, by Docker's name for the architecture.
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
GZIP_LEVEL = 7  # level 9 takes three times as long and saves only 0.6 %
SIZE_CHARS = 10  # width of the field in head.sh that holds the executable's size


class Sizes(NamedTuple):
    """The bytes that each package takes in the executable, and when it is unpacked."""

    packed: collections.Counter[str]
    unpacked: collections.Counter[str]


def build(architecture: str, sources: Mapping[str, bytes], out: Path, report: Report) -> Sizes:
    """Write the executable to `out`. May raise BuildError or OSError."""
    files = staging.stage(architecture, sources, report)
    report(f"packing Cube for {architecture} hosts")
    payload, sizes = pack(files)
    assemble(payload, staging.version_of(sources), MACHINES[architecture], out)
    return sizes


def pack(files: Mapping[str, staging.File], level: int = GZIP_LEVEL) -> tuple[bytes, Sizes]:
    """Return a gzipped tar of the files, which holds no times or owners of this machine."""
    payload = io.BytesIO()
    sizes = Sizes(collections.Counter(), collections.Counter())
    with (
        gzip.GzipFile("", "wb", level, payload, mtime=0) as zipped,
        tarfile.open(fileobj=zipped, mode="w", format=tarfile.GNU_FORMAT) as tar,
    ):
        for name, (package, data) in sorted(files.items()):
            entry = tarfile.TarInfo(name)
            entry.mode = 0o755 if data.startswith(elf.MAGIC) else 0o644
            entry.size = len(data)
            before = payload.tell()
            tar.addfile(entry, io.BytesIO(data))
            sizes.packed[package] += payload.tell() - before
            sizes.unpacked[package] += len(data)
    return payload.getvalue(), sizes


def assemble(payload: bytes, version: str, machine: str, out: Path) -> str:
    """Write the executable to `out`, and return the name of its extraction directory."""
    name = f"{version}-{hashlib.sha256(payload).hexdigest()[:12]}"
    head = HEAD.read_text(encoding="utf-8").replace("@NAME@", name).replace("@MACHINE@", machine)
    head = head.replace("@LINES@", str(head.count("\n") + 1))
    size = len(payload) + len(head.encode()) - len("@SIZE@") + SIZE_CHARS
    head = head.replace("@SIZE@", f"{size:<{SIZE_CHARS}}")
    write_file(out, head.encode() + payload, 0o755)
    return name
