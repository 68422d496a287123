"""Build the single-file executable: a shell script (head.sh) followed by its payload."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from onefile import staging

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CACHE = ROOT / ".build"
SHOWN_BYTES_MIN = 300_000  # smaller packages are combined into one row of the table
GZIP_LEVEL = 7  # level 9 takes three times as long and saves only 0.6 %
SIZE_CHARS = 10  # width of the field in head.sh that holds the executable's size


def identify() -> tuple[str, str]:
    """Return Cube's version including the commit hash, and the commit's date."""
    match = re.search(r'(?m)^__version__ = "(.*)"$', (ROOT / "cube" / "__init__.py").read_text())
    assert match is not None
    if not (ROOT / ".git").exists() or not shutil.which("git"):
        return match[1], "development"
    git = ["git", "-C", str(ROOT)]
    command = [*git, "log", "-1", "--format=%h %cs", "--abbrev=10"]
    found = subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()
    changed = subprocess.run(
        [*git, "status", "--porcelain", "--", "cube", "scripts/onefile"],
        capture_output=True,
        text=True,
        check=False,
    ).stdout
    if not found or changed:
        return match[1], "development"
    return f"{match[1]}+{found[0]}", found[1]


def assemble(payload: Path, version: str, out: Path) -> str:
    """Write the executable to `out`, and return the name of its extraction directory."""
    data = payload.read_bytes()
    name = f"{version}-{hashlib.sha256(data).hexdigest()[:12]}"
    head = (HERE / "head.sh").read_text().replace("@NAME@", name)
    head = head.replace("@LINES@", str(head.count("\n") + 1))
    size = len(data) + len(head.encode()) - len("@SIZE@") + SIZE_CHARS
    head = head.replace("@SIZE@", f"{size:<{SIZE_CHARS}}")
    part = out.with_name(f".{out.name}.new")
    part.write_bytes(head.encode() + data)
    part.chmod(0o755)
    # Replace the file by renaming rather than overwriting it, because agents may be running from
    # the old file.
    part.rename(out)
    return name


def table(sizes: dict[str, list[int]]) -> str:
    versions = {pin.name: pin.version for pin in staging.read_pins()}
    big = {name: size for name, size in sizes.items() if size[0] >= SHOWN_BYTES_MIN}
    small = [size for name, size in sizes.items() if name not in big]
    big[f"{len(small)} others"] = [sum(size[0] for size in small), sum(size[1] for size in small)]
    big["total"] = [
        sum(size[0] for size in sizes.values()),
        sum(size[1] for size in sizes.values()),
    ]
    rows = [f"{'':24} {'PACKED':>8} {'UNPACKED':>9}"]
    for name, (packed, plain) in sorted(
        big.items(), key=lambda row: (row[0] == "total", -row[1][0])
    ):
        rows.append(
            f"{name + ' ' + versions.get(name, ''):24} {packed / 1e6:5.1f} MB {plain / 1e6:6.1f} MB"
        )
    return "\n".join(rows)


def pack(
    payload: Path, version: str, build_date: str, level: int = GZIP_LEVEL
) -> dict[str, list[int]]:
    """Write a gzipped tar of Python and Cube to `payload`.

    Return the packed and unpacked size of each package, in bytes.
    """
    CACHE.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        root = Path(directory)
        owners = staging.stage(root, CACHE / "downloads", version, build_date)
        # Use the bundled Python, so that the same input gives the same bytes on every machine.
        python = [str(root / staging.PYTHON), "-ISB", "-X", "no_debug_ranges"]
        done = subprocess.run(
            [*python, HERE / "packing.py", root, payload, str(level), json.dumps(owners)],
            env={"PYTHONHASHSEED": "0"},
            stdout=subprocess.PIPE,
            check=True,
        )
    sizes: dict[str, list[int]] = json.loads(done.stdout)
    return sizes


def build(out: Path) -> None:
    version, build_date = identify()
    out.parent.mkdir(parents=True, exist_ok=True)
    payload = out.with_name(f".{out.name}.payload")
    try:
        sizes = pack(payload, version, build_date)
        name = assemble(payload, version, out)
    finally:
        payload.unlink(missing_ok=True)
    print(table(sizes))
    print(f"\n{out}: {out.stat().st_size / 1e6:.1f} MB, {name} ({build_date})")
