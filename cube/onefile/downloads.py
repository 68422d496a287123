"""Download the pinned packages into a cache, and read the files in them."""

import concurrent.futures
import contextlib
import functools
import hashlib
import http.client
import io
import os
import tarfile
import tempfile
import urllib.request
import zipfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from cube import __version__
from cube.onefile.errors import BuildError
from cube.tls import client_context

TIMEOUT_S = 60  # for each step of a download, not for all of it
DOWNLOADS_AT_ONCE = 8
PACKAGE_BYTES_MAX = 200 << 20
_AR_MAGIC_BYTES, _AR_HEADER_BYTES = 8, 60  # see ar(5)

# Each item is a path in a package and a function that reads the file. Reading is deferred because
# most files are skipped.
Files = Iterator[tuple[str, Callable[[], bytes]]]
Report = Callable[[str], None]


class Pin(NamedTuple):
    """A package, with the URLs that are tried in turn to download it."""

    name: str
    version: str
    sha256: str
    urls: Sequence[str]


def read_pins(architecture: str) -> list[Pin]:
    lines = Path(__file__).with_name(f"pins-{architecture}.txt").read_text().splitlines()
    return [
        Pin(name, version, sha256, urls) for name, version, sha256, *urls in map(str.split, lines)
    ]


def cache_directory() -> Path:
    """Return the directory for downloads and executables, and create it. May raise OSError."""
    home = os.environ.get("XDG_CACHE_HOME", "")
    directory = Path(home if os.path.isabs(home) else os.path.expanduser("~/.cache"), "cube-build")
    directory.mkdir(0o700, parents=True, exist_ok=True)
    return directory


def write_file(path: Path, data: bytes, mode: int) -> None:
    """Write a file under another name and rename it, because the old one may be in use."""
    with tempfile.TemporaryDirectory(prefix=".new-", dir=path.parent) as directory:
        part = Path(directory, path.name)
        with part.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        part.chmod(mode)
        part.replace(path)


def fetch(url: str, accept: str = "*/*") -> bytes:
    """Return the body at a URL. May raise OSError or HTTPException."""
    context = client_context(None)
    # The Python from python.org knows no certificate authorities on macOS.
    with contextlib.suppress(ImportError):
        import certifi

        context.load_verify_locations(certifi.where())
    headers = {"Accept": accept, "User-Agent": f"cube/{__version__}"}
    request = urllib.request.Request(url, headers=headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S, context=context) as response:
        data: bytes = response.read(PACKAGE_BYTES_MAX)
    return data


def download(pins: Sequence[Pin], report: Report) -> dict[str, Path]:
    """Download the packages that are not cached, and return all paths by package name.

    Raise BuildError if a download fails, and OSError if the cache cannot be written.
    """
    cache = cache_directory() / "downloads"
    cache.mkdir(exist_ok=True)
    paths = {pin.name: cache / pin.sha256 for pin in pins}
    missing = [pin for pin in pins if not _is_cached(paths[pin.name], pin)]
    if missing:
        report(f"downloading {len(missing)} of {len(pins)} packages to {cache}")
        with concurrent.futures.ThreadPoolExecutor(DOWNLOADS_AT_ONCE) as pool:
            list(pool.map(lambda pin: write_file(paths[pin.name], _get(pin), 0o644), missing))
    return paths


def _is_cached(path: Path, pin: Pin) -> bool:
    return path.exists() and hashlib.sha256(path.read_bytes()).hexdigest() == pin.sha256


def _get(pin: Pin) -> bytes:
    causes = []
    for url in pin.urls:
        try:
            data = fetch(url)
        except (OSError, http.client.HTTPException) as error:
            causes.append(f"{url}: {getattr(error, 'reason', error)}")
            continue
        if hashlib.sha256(data).hexdigest() == pin.sha256:
            return data
        causes.append(f"{url}: the file does not have the expected checksum")
    raise BuildError(
        f"cannot download {pin.name} {pin.version}, which is part of the hosts' executable",
        "\n".join(causes),
        "check this machine's internet connection (or set HTTPS_PROXY), and run the command again",
    )


def read_package(pin: Pin, path: Path, library: str) -> Files:
    """Yield a package's files, with symbolic links resolved. Python packages go below `library`."""
    url = pin.urls[0]
    if url.endswith(".conda"):
        with zipfile.ZipFile(path) as packed:
            for part in packed.namelist():
                if part.endswith(".tar.zst"):
                    yield from _read_tar(_decompress_zstd(packed.read(part)))
    elif url.endswith(".whl"):
        with zipfile.ZipFile(path) as packed:
            for name in packed.namelist():
                if ".data/" not in name and not name.endswith("/"):
                    yield f"{library}/{name}", functools.partial(packed.read, name)
    elif url.endswith(".deb"):
        for name, read in _read_tar(_debian_data(path.read_bytes())):
            yield name.removeprefix("./usr/"), read
    elif url.endswith(".tar.bz2"):  # conda's older format
        yield from _read_tar(path.read_bytes())
    else:  # the source of a package that has no wheel
        for name, read in _read_tar(path.read_bytes()):
            inside = name.partition("/")[2]
            if inside.startswith((f"{pin.name}/", "LICENSE")):
                yield f"{library}/{inside}", read


def _read_tar(data: bytes) -> Files:
    def read(member: tarfile.TarInfo) -> bytes:
        found = tar.extractfile(member)
        assert found is not None
        return found.read()

    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        for member in tar:
            if member.isfile() or member.issym():
                yield member.name, functools.partial(read, member)


def _decompress_zstd(data: bytes) -> bytes:
    try:
        from compression import zstd
    except ImportError:
        raise _missing_module("zstd") from None
    return zstd.decompress(data)


def _missing_module(name: str) -> BuildError:
    return BuildError(
        "cannot unpack the packages for the hosts' executable",
        f"this Python was built without the {name} module",
        "uv tool install --managed-python --force .    in a clone of Cube",
    )


def _debian_data(package: bytes) -> bytes:
    """Return the tar archive with a Debian package's files, which is its third member: see deb(5)."""
    try:
        import lzma
    except ImportError:
        raise _missing_module("lzma") from None
    start = _AR_MAGIC_BYTES
    size = 0
    for _ in range(3):
        header = start + size + size % 2
        start = header + _AR_HEADER_BYTES
        size = int(package[header + 48 : header + 58])
    return lzma.decompress(package[start : start + size])
