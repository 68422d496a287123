"""Build the image for helper containers from this host's programs.

No registry is needed. The image's tag is a digest of its files, so an upgraded program leads to a
new image. All functions block.
"""

import contextlib
import fcntl
import functools
import hashlib
import io
import json
import os
import re
import secrets
import shutil
import ssl
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import docker.errors

import cube
from cube.drivers.docker import image_store
from cube.drivers.docker.arrivals import flush_store
from cube.drivers.docker.engine.engine import Client
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode

REPOSITORY = "cube-tools"
LABEL_TOOLS_IMAGE = "cube.tools"
UTILITIES = (
    *("sh", "cat", "chmod", "chown", "cp", "date", "du", "env", "find", "flock", "grep", "head"),
    *("ln", "ls", "mkdir", "mkfifo", "mv", "rm", "sleep", "sort", "stat", "sync", "timeout"),
    *("touch", "tr", "wc", "xargs", "comm", "cut", "sed", "uniq", "sha256sum", "dd", "od"),
)
PYTHON = "python"  # the agent's own, with only the modules that MIRROR_MODULE loads
PYTHON_MODULES = "modules"
MIRROR_MODULE = "cube.volumes.mirror.program"
TURN_WAIT_S = 30.0
TURN_POLL_S = 0.05
SYSTEM_PATH = "/usr/local/bin:/usr/bin:/bin"
CERTIFICATES = "etc/ssl/certs/ca-certificates.crt"
RED_HAT_CERTIFICATES = "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"
HOST_CERTIFICATES = (f"/{CERTIFICATES}", RED_HAT_CERTIFICATES, "/etc/ssl/cert.pem")
# Before version 2.34, glibc loads these at run time to resolve names, so ldd does not list them.
RESOLVER_LIBRARIES = ("libnss_files.so.2", "libnss_dns.so.2", "libresolv.so.2")
ACCOUNTS = {"etc/passwd": b"root:x:0:0::/tmp:/bin/sh\n", "etc/group": b"root:x:0:\n"}
LDD_TIMEOUT_S = 30
DIGEST_CHARS = 16
# The filter disables lazy imports (PEP 810), whose modules would be missing from the list.
_LIST_MODULES = f"""
import sys
sys.set_lazy_imports_filter(lambda *_: False)
import encodings.ascii, json, runpy, struct, {MIRROR_MODULE}
specs = [getattr(module, "__spec__", None) for module in sys.modules.values()]
print(json.dumps([(s.parent, s.origin, s.cached) for s in specs if s and s.has_location]))
"""
_LIBRARY = re.compile(r"^\s+(?:(\S+) => )?(/.*) \(0x[0-9a-f]+\)$", re.MULTILINE)


@dataclass(frozen=True)
class ToolsImage:
    """An image for helper containers. `files` maps paths in the image to their host files."""

    repository: str
    tag: str
    files: Mapping[str, Path]

    @property
    def name(self) -> str:
        return f"{self.repository}:{self.tag}"


def find_program(name: str) -> Path | None:
    """Return the program's path, or None. A copy bundled in the single-file build is preferred."""
    directories = (f"{sys.prefix}/libexec", os.environ.get("PATH"), SYSTEM_PATH)
    found = shutil.which(name, path=":".join(filter(None, directories)))
    return None if found is None else Path(found).resolve()


def plan_image(programs: Iterable[str]) -> ToolsImage:
    """Describe the image that has the utilities and `programs`.

    Raise VolumeFailed NO_TOOLS if one of them is not installed, or OSError if it is unreadable.
    """
    extras = sorted(set(programs) - set(UTILITIES))
    files: dict[str, Path] = {}
    # On Ubuntu 26.04, most utilities are hard links to one large program.
    by_inode: dict[tuple[int, int], Path] = {}
    for name in (*extras, *UTILITIES):
        path = Path(sys.executable).resolve() if name == PYTHON else find_program(name)
        if path is None:
            raise VolumeFailed(FailureCode.NO_TOOLS, name)
        status = path.stat()
        files[f"bin/{name}"] = by_inode.setdefault((status.st_dev, status.st_ino), path)
    modules = _python_modules() if PYTHON in extras else {}
    extensions = [path for path in modules.values() if path.suffix == ".so"]
    files |= _libraries([*dict.fromkeys(files.values()), *extensions]) | modules
    bundles = (ssl.get_default_verify_paths().cafile, *HOST_CERTIFICATES)
    if bundle := next((path for path in bundles if path and Path(path).is_file()), None):
        files[CERTIFICATES] = Path(bundle)
    digest = hashlib.sha256(repr(ACCOUNTS).encode())
    digest_of = functools.cache(_file_digest)
    for name, path in sorted(files.items()):
        if path.suffix != ".pyc":  # that only caches its source
            digest.update(name.encode() + b"\0" + digest_of(path))
    return ToolsImage("-".join([REPOSITORY, *extras]), digest.hexdigest()[:DIGEST_CHARS], files)


def _file_digest(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _python_modules() -> dict[str, Path]:
    """Return the files of the modules that MIRROR_MODULE loads, by path in the image."""
    directories = [str(Path(cube.__file__).parents[1]), *filter(None, sys.path)]
    try:
        listed = subprocess.run(
            [sys.executable, "-S", "-P", "-X", "utf8", "-c", _LIST_MODULES],
            capture_output=True,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(directories)},
            timeout=LDD_TIMEOUT_S,
            check=True,
        )
    except subprocess.SubprocessError:
        raise VolumeFailed(FailureCode.NO_TOOLS, "Python's sqlite3 module") from None
    files = {}
    for package, source, cached in json.loads(listed.stdout):
        directory = Path(PYTHON_MODULES, *package.split("."))
        files[str(directory / Path(source).name)] = Path(source)
        if cached and Path(cached).exists():
            files[str(directory / "__pycache__" / Path(cached).name)] = Path(cached)
    return files


def _libraries(programs: list[Path]) -> dict[str, Path]:
    """Return the shared libraries and the loader that the programs need, by path in the image."""
    if (ldd := find_program("ldd")) is None:
        raise VolumeFailed(FailureCode.NO_TOOLS, "ldd")
    try:
        # ldd fails for a static program, but still lists the libraries of the others.
        listed = subprocess.run(
            [ldd, *programs],
            capture_output=True,
            text=True,
            env={"PATH": SYSTEM_PATH},
            timeout=LDD_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise VolumeFailed(FailureCode.NO_TOOLS, "ldd") from None
    files: dict[str, Path] = {}
    for name, path in _LIBRARY.findall(listed.stdout):
        in_image = f"lib/{name}" if name and "/" not in name else (name or path).lstrip("/")
        files.setdefault(in_image, Path(path))
    if libc := files.get("lib/libc.so.6"):
        resolvers = (libc.with_name(name) for name in RESOLVER_LIBRARIES)
        files |= {f"lib/{path.name}": path for path in resolvers if path.exists()}
    return files


def ensure_image(
    client: Client, image: ToolsImage, roots: Collection[str], socket_path: str
) -> None:
    """Import the image unless the engine has it, and remove its unused earlier versions.

    `roots` are the directories in which the engine keeps its images.
    """
    if image_store.inspect(client, image.name):
        return
    with _turn_to_import(socket_path):
        if not image_store.inspect(client, image.name):
            _import_image(client, image, roots)


@contextlib.contextmanager
def _turn_to_import(socket_path: str) -> Iterator[None]:
    """Wait for the imports of other agents that share the engine, for at most TURN_WAIT_S.

    containerd's store moves a tag by deleting it first, so a second import could take the image away
    from an agent that is about to use it.
    """
    deadline_s = time.monotonic() + TURN_WAIT_S
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # a lone agent needs no lock
            directory = os.open(os.path.dirname(socket_path), os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, directory)
            while not _try_lock(directory) and time.monotonic() < deadline_s:
                time.sleep(TURN_POLL_S)
        yield


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _import_image(client: Client, image: ToolsImage, roots: Collection[str]) -> None:
    # The image gets its real tag only once a power cut can no longer tear it.
    temporary_tag = f"unflushed-{secrets.token_hex(4)}"
    with tempfile.TemporaryFile() as archive:
        _write_archive(archive, image.files)
        archive.seek(0)
        client.import_image_from_data(
            archive, image.repository, temporary_tag, changes=[f"LABEL {LABEL_TOOLS_IMAGE}=1"]
        )
    flush_store(roots)
    with contextlib.suppress(docker.errors.NotFound):  # another process may have been faster
        client.tag(f"{image.repository}:{temporary_tag}", image.repository, image.tag)
    # A failed import can still have the status 200.
    client.inspect_image(image.name)  # type: ignore[no-untyped-call]
    for listed in client.images(image.repository, filters={"label": LABEL_TOOLS_IMAGE}):
        for name in listed.get("RepoTags") or ():
            if name != image.name and name.startswith(f"{image.repository}:"):
                with contextlib.suppress(docker.errors.APIError):  # a container uses it
                    client.remove_image(name)


def _write_archive(archive: io.BufferedRandom, files: Mapping[str, Path]) -> None:
    # containerd's store spends many seconds compressing a plain archive, but keeps a gzip as it is.
    with tarfile.open(fileobj=archive, mode="w:gz", compresslevel=0) as tar:
        first_names: dict[Path, str] = {}
        for name, path in files.items():
            entry = tarfile.TarInfo(name)
            entry.mode = 0o755
            entry.mtime = time.time()  # so that the engine cannot reuse a torn layer
            if path.suffix == ".py":
                entry.mtime = int(path.stat().st_mtime)  # its cached bytecode names this time
            # Several names can share one file, as with BusyBox.
            if (first := first_names.setdefault(path, name)) != name:
                entry.type = tarfile.LNKTYPE
                entry.linkname = first
                tar.addfile(entry)
                continue
            with path.open("rb") as file:
                entry.size = os.fstat(file.fileno()).st_size
                tar.addfile(entry, file)
        for name, content in ACCOUNTS.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
