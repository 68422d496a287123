"""Assemble the directory for the single-file build from pins.txt and this checkout.

It contains Python and Cube. Wheels are unpacked next to the standard library, where Python finds
them without the `site` module (-S).
"""

from __future__ import annotations

import concurrent.futures
import functools
import hashlib
import io
import os
import re
import subprocess
import tarfile
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from onefile import elf, newer_glibc
from onefile.pinning import PINS, fetch

ROOT = Path(__file__).resolve().parents[2]
LIB = "lib/python3.11"
PYTHON = "bin/cube-python"
RESTIC = "libexec/restic"  # see cube.volumes.adapters.toolbox_image.find_program
# modules from this directory to include in the build
BUNDLED_MODULES = ("unpacked.py", "newer_glibc.py")

# Package files that Cube never loads, matched by their path in the build.
_LEFT_OUT = re.compile(
    rf"""^(?:
      {LIB}/(?:test|idlelib|tkinter|turtledemo|turtle|lib2to3|ensurepip|pydoc_data|distutils|venv|unittest|
        sqlite3|curses|dbm|xmlrpc|__phello__|site-packages|config-[^/]*|cffi|pycparser)(?:/|\.py$)
    | {LIB}/lib-dynload/(?:_test|xx|_xx|_tkinter|_curses|_ctypes_test|readline|_sqlite3|nis|ossaudiodev|spwd
        |_crypt|audioop|_dbm|_gdbm|_uuid|_bz2|_lzma|pyexpat|_elementtree)
    | {LIB}/numpy/(?:f2py|testing|random|fft|polynomial|ma|distutils|doc|ctypeslib|_core/include|_core/lib)/
    | {LIB}/numpy/_core/(?:_simd|_\w+_tests)\.
    | {LIB}/numpy/linalg/lapack_lite\.
    | {LIB}/numpy\.libs/
    | .*/(?:tests|__pycache__)/
    | .*\.(?:pyi|pyx|pxd|pxi|a|c|h|hpp|hash|typed)$
    )""",
    re.VERBOSE,
)
_LIBRARY = re.compile(r"^lib/lib(ssl|crypto|ffi|z|gcc_s|stdc\+\+)\.so\.\d+$")
_LICENSE = re.compile(r"(?:^|/)(?:[^/]+\.dist-info|info)/licenses/(.+)$|/(LICENSE[^/]*)$")


# Each item is a path in the build and a function that reads the file. Reading is deferred because
# most files are skipped.
Files = Iterator[tuple[str, Callable[[], bytes]]]


class Pin(NamedTuple):
    name: str
    version: str
    sha256: str
    url: str


def read_pins() -> list[Pin]:
    return [Pin(*line.split()) for line in PINS.read_text().splitlines()]


def download(pins: list[Pin], cache: Path) -> dict[str, Path]:
    """Download the pinned packages, and return their cached paths by package name.

    Raise ValueError if a checksum does not match.
    """

    def get(pin: Pin) -> Path:
        path = cache / pin.sha256
        if not path.exists():
            data = fetch(pin.url)
            if hashlib.sha256(data).hexdigest() != pin.sha256:
                raise ValueError(f"{pin.url} is not the file that pins.txt names")
            part = path.with_suffix(f".{os.getpid()}")
            part.write_bytes(data)
            part.rename(path)
        return path

    cache.mkdir(parents=True, exist_ok=True)
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        return dict(zip((pin.name for pin in pins), pool.map(get, pins), strict=True))


def read_conda(path: Path) -> Files:
    """Yield the files of a conda-forge package, resolving symbolic links."""
    if not zipfile.is_zipfile(path):  # the older format, .tar.bz2
        with tarfile.open(path) as tar:
            yield from _members(tar)
        return
    with zipfile.ZipFile(path) as packed:
        for part in packed.namelist():
            if part.endswith(".tar.zst"):
                plain = subprocess.run(
                    ["zstd", "-dc"], input=packed.read(part), stdout=subprocess.PIPE, check=True
                ).stdout
                with tarfile.open(fileobj=io.BytesIO(plain)) as tar:
                    yield from _members(tar)


def _members(tar: tarfile.TarFile) -> Files:
    for member in tar:
        if member.isfile() or member.issym():
            yield member.name, functools.partial(_read_member, tar, member)


def _read_member(tar: tarfile.TarFile, member: tarfile.TarInfo) -> bytes:
    found = tar.extractfile(member)
    assert found is not None
    return found.read()


def _read_wheel(path: Path) -> Files:
    with zipfile.ZipFile(path) as packed:
        for name in packed.namelist():
            if ".data/" not in name and not name.endswith("/"):
                yield f"{LIB}/{name}", functools.partial(packed.read, name)


def _read_source(path: Path, package: str) -> Files:
    """Yield the files of a pure Python package that has no wheel."""
    with tarfile.open(path) as tar:
        for name, read in _members(tar):
            inside = name.partition("/")[2]
            if inside.startswith((f"{package}/", "LICENSE")):
                yield f"{LIB}/{inside}", read


def stage(into: Path, cache: Path, version: str, build: str) -> dict[str, str]:
    """Fill the directory `into` with the files of the build.

    Return a mapping from each path prefix to the package that owns it.
    """
    owners = {}
    pins = read_pins()
    archives = download(pins, cache)
    for pin in pins:
        if pin.url.endswith(".conda"):
            files = read_conda(archives[pin.name])
        elif pin.url.endswith(".whl"):
            files = _read_wheel(archives[pin.name])
        else:
            files = _read_source(archives[pin.name], pin.name)
        for path, read in files:
            destination = _destination(path, pin.name)
            if destination is not None:
                owners["/".join(destination.split("/")[:3])] = pin.name
                _write(into / destination, _patch(destination, read()))
    for source in sorted((ROOT / "cube").rglob("*")):
        if source.is_file() and source.parent.name != "__pycache__":
            _write(into / LIB / source.relative_to(ROOT), source.read_bytes())
    for name in BUNDLED_MODULES:
        _write(into / LIB / name, (ROOT / "scripts" / "onefile" / name).read_bytes())
    _write(into / "licenses" / "cube" / "LICENSE", (ROOT / "LICENSE").read_bytes())
    _stamp_version(into / LIB / "cube" / "__init__.py", version, build)
    return owners | {f"{LIB}/cube": "cube"}


def _destination(path: str, package: str) -> str | None:
    """Return the path of a package's file in the build, or None if the file should be omitted."""
    if (found := _LICENSE.search(path)) is not None:
        return f"licenses/{package}/{found[1] or found[2]}"
    if path == f"bin/{PurePosixPath(LIB).name}":
        return PYTHON
    if path == "bin/restic":
        return RESTIC
    if _LIBRARY.match(path):
        return path
    if not path.startswith(f"{LIB}/") or ".dist-info/" in path or _LEFT_OUT.search(path):
        return None
    return path


def _patch(path: str, data: bytes) -> bytes:
    if path == f"{LIB}/signal.py":
        return data + newer_glibc.IN_SIGNAL.encode()
    # numpy's sanity check multiplies matrices, which requires OpenBLAS. The build omits that
    # library.
    if path == f"{LIB}/numpy/__init__.py":
        assert data.count(b"\n    _sanity_check()\n") == 1
        return data.replace(b"\n    _sanity_check()\n", b"\n")
    # Apprise finds its services by listing .py files, but the build has only .pyc files.
    if path == f"{LIB}/apprise/manager.py":
        assert data.count(rb"[a-z0-9_]+)(\.py)?$") == 1
        return data.replace(rb"[a-z0-9_]+)(\.py)?$", rb"[a-z0-9_]+)(\.pyc)?$")
    if not data.startswith(elf.MAGIC):
        return data
    if path.startswith(f"{LIB}/numpy/"):
        data = elf.forget_library(data, b"openblas")
    if path.startswith("lib/libcrypto."):
        data = _use_hosts_certificates(data)
    return elf.strip(data)


def _use_hosts_certificates(data: bytes) -> bytes:
    """Patch OpenSSL to look for certificates in /etc/ssl.

    The conda package contains a long placeholder path that is meant to be overwritten in place.
    """
    found = re.search(rb"/[^\0]*_placehold[^\0]*(?=/ssl\0)", data)
    assert found is not None
    return re.sub(
        re.escape(found[0]) + rb"([^\0]*)\0",
        lambda text: (b"/etc" + text[1]).ljust(len(text[0]), b"\0"),
        data,
    )


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    path.chmod(0o755 if data.startswith(elf.MAGIC) else 0o644)


def _stamp_version(path: Path, version: str, build: str) -> None:
    """Write the version and build ID into Cube's __init__.py, and add an import of newer_glibc."""
    text = path.read_text()
    text, versions = re.subn(r'(?m)^(__version__ = ").*"$', rf'\g<1>{version}"', text)
    text, builds = re.subn(r'(?m)^(BUILD = ").*"$', rf'\g<1>{build}"', text)
    assert (versions, builds) == (1, 1)
    path.write_text(f"{text}\nimport newer_glibc\n")
