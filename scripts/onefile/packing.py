"""Compile and pack a staged directory into a gzipped tar, and print each package's size as JSON.

    cube-python packing.py DIRECTORY OUT LEVEL OWNERS

LEVEL is the gzip level. The script runs on the Python that is being packed, so that the same input
gives the same bytes on every machine.
"""

from __future__ import annotations

import gzip
import importlib.util
import io
import json
import marshal
import sys
import tarfile
from collections import Counter
from pathlib import Path

LIB = "lib/python3.11/"
# .pyc header flag that marks a hash-based file that is not checked against its source
_UNCHECKED = (1).to_bytes(4, "little")


def _compile(path: str, source: bytes) -> bytes:
    # Use relative paths, so that tracebacks show the same file names as the repository.
    code = compile(source, path.removeprefix(LIB), "exec", dont_inherit=True, optimize=0)
    header = importlib.util.MAGIC_NUMBER + _UNCHECKED + importlib.util.source_hash(source)
    return header + marshal.dumps(code)


def main(root: Path, out: Path, level: int, owners: dict[str, str]) -> None:
    packed: Counter[str] = Counter()
    plain: Counter[str] = Counter()
    with (
        open(out, "wb") as file,
        gzip.GzipFile("", "wb", level, file, mtime=0) as zipped,
        tarfile.open(fileobj=zipped, mode="w", format=tarfile.GNU_FORMAT) as tar,
    ):
        for source in sorted(path for path in root.rglob("*") if path.is_file()):
            name = source.relative_to(root).as_posix()
            data = source.read_bytes()
            owner = owners.get("/".join(name.split("/")[:3]), "python")
            entry = tarfile.TarInfo(name)
            entry.mode = source.stat().st_mode & 0o777
            if name.endswith(".py"):
                data, entry.name = _compile(name, data), f"{name}c"
            entry.size = len(data)
            before = file.tell()
            tar.addfile(entry, io.BytesIO(data))
            plain[owner] += len(data)
            packed[owner] += file.tell() - before
    json.dump({owner: [packed[owner], plain[owner]] for owner in sorted(plain)}, sys.stdout)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), json.loads(sys.argv[4]))
