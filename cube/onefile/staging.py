"""Collect the files of the single-file build from the pinned packages and this copy of Cube.

Wheels are unpacked next to the standard library, where Python finds them without the `site` module
(-S). The files stay in memory, because a Mac's file system takes `A` and `a` for the same name.
"""

import hashlib
import re
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import cube
from cube.onefile import elf
from cube.onefile.downloads import Report, download, read_package, read_pins

LIB = "lib/python3.15"
PYTHON = "bin/cube-python"
RESTIC = "libexec/restic"  # see cube.volumes.adapters.toolbox_image.find_program
BUNDLED = "onefile/bundled/"  # these modules go next to the standard library
COMPILED = "onefile/compiled/"  # has the extension modules for each architecture that PyPI lacks
DIGEST_CHARS = 10
# Files that Python, editors and file managers leave among the sources.
_LITTER = re.compile(r"(?:^|/)(?:[.#]|__pycache__/)|(?:~|\.pyc|\.orig|\.rej)$")

# Package files that Cube never loads, matched by their path in the build.
_LEFT_OUT = re.compile(
    rf"""^(?:
      {LIB}/(?:test|idlelib|tkinter|turtledemo|turtle|_pyrepl|ensurepip|pydoc_data|profiling|venv|unittest|
        curses|dbm|xmlrpc|__phello__|site-packages|config-[^/]*|cffi|pycparser)(?:/|\.py$)
    | {LIB}/lib-dynload/(?:_test|xx|_xx|_tkinter|_curses|_ctypes_test|readline|_interp
        |_remote_debugging|_dbm|_gdbm|_uuid|_bz2|_lzma|_zstd|pyexpat|_elementtree)
    | {LIB}/numpy/(?:f2py|testing|random|fft|polynomial|ma|distutils|doc|ctypeslib|_core/include|_core/lib)/
    | {LIB}/numpy/_core/(?:_simd|_\w+_tests)\.
    | {LIB}/numpy/linalg/lapack_lite\.
    | {LIB}/numpy\.libs/
    | .*/(?:tests|__pycache__)/
    | .*\.(?:pyi|pyx|pxd|pxi|a|c|h|hpp|hash|typed)$
    )""",
    re.VERBOSE,
)
_LIBRARY = re.compile(r"^lib/lib(ssl|crypto|ffi|z|mpdec|sqlite3|gcc_s|stdc\+\+)\.so\.\d+$")
_LICENSE = re.compile(r"(?:^|/)(?:[^/]+\.dist-info|info)/licenses/(.+)$|/(LICENSE[^/]*|copyright)$")


class File(NamedTuple):
    package: str
    data: bytes


def read_sources(root: Path = Path(cube.__file__).parent) -> dict[str, bytes]:
    """Return the files of the `cube` package, by their path in it."""
    paths = {path.relative_to(root).as_posix(): path for path in root.rglob("*")}
    return {
        name: path.read_bytes()
        for name, path in paths.items()
        if not _LITTER.search(name) and path.is_file()
    }


def version_of(sources: Mapping[str, bytes]) -> str:
    """Return the version of a build: Cube's own, and a digest of the sources, which hold the pins."""
    digest = hashlib.sha256()
    for name, data in sorted(sources.items()):
        digest.update(f"{name}\0{len(data)}\0".encode() + data)
    return f"{cube.__version__}+{digest.hexdigest()[:DIGEST_CHARS]}"


def build_name(architecture: str) -> str:
    """Return the value of cube.BUILD in the executable for an architecture."""
    return f"linux/{architecture}"


def stage(architecture: str, sources: Mapping[str, bytes], report: Report) -> dict[str, File]:
    """Return the files of the build, by their path in it. May raise BuildError or OSError."""
    files = {}
    pins = read_pins(architecture)
    archives = download(pins, report)
    for pin in pins:
        for path, read in read_package(pin, archives[pin.name], LIB):
            if (destination := _destination(path, pin.name)) is not None:
                files[destination] = File(pin.name, _patch(destination, read()))
    stamped = _stamp(sources["__init__.py"], version_of(sources), build_name(architecture))
    for name, data in {**sources, "__init__.py": stamped}.items():
        if (in_library := _source_destination(name, architecture)) is not None:
            files[f"{LIB}/{in_library}"] = File("cube", data)
    files.pop(f"{LIB}/__init__.py", None)  # that of BUNDLED
    files["licenses/cube/LICENSE"] = files.pop(f"{LIB}/cube/LICENSE")
    return files


def _source_destination(name: str, architecture: str) -> str | None:
    """Return the path below LIB of one of Cube's files, or None if the file should be omitted."""
    for prefix in (BUNDLED, f"{COMPILED}{architecture}/"):
        if name.startswith(prefix):
            return name.removeprefix(prefix)
    return None if name.startswith(COMPILED) else f"cube/{name}"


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
    # numpy's sanity check multiplies matrices, which requires OpenBLAS. The build omits that
    # library.
    if path == f"{LIB}/numpy/__init__.py":
        assert data.count(b"\n    _sanity_check()\n") == 1
        return data.replace(b"\n    _sanity_check()\n", b"\n")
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


def _stamp(source: bytes, version: str, build: str) -> bytes:
    """Return Cube's __init__.py with the version and build."""
    text, versions = re.subn(r'(?m)^(__version__ = ").*"', rf'\g<1>{version}"', source.decode())
    text, builds = re.subn(r'(?m)^(BUILD = ").*"', rf'\g<1>{build}"', text)
    assert (versions, builds) == (1, 1)
    return text.encode()
