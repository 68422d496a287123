"""Install and clean up unpacked copies of the single-file build.

The file's shell header runs this with the Python that it has just unpacked:

    -m unpacked settle BASE NAME NEW    compiles NEW and moves it to BASE/NAME, even if the power fails
    -m unpacked tidy BASE NAME          deletes other versions in BASE that no process runs from
"""

import ast
import contextlib
import ctypes
import gc
import importlib.util
import marshal
import os
import re
import shutil
import sys
from pathlib import Path

# Prefix of temporary directories. The full name is `.new-VERSION.PID`, where PID is the process
# that is unpacking or deleting the directory.
NEW = ".new-"
# matches the directory names returned by building.assemble()
VERSION = r"[0-9][0-9A-Za-z.+_-]*-[0-9a-f]{12}"
COMPILERS_MAX = 4  # processes
UNCHECKED_HASH = (1).to_bytes(4, "little")  # the flags of a .pyc file; see PEP 552
ARM_RESTIC_GLIBC = (2, 34)  # restic for ARM is Debian's, which is not a static program


def settle(base: str, name: str, new: str) -> None:
    """Compile the unpacked directory, sync it to disk and move it into place.

    If two processes do this at the same time, the first one wins.
    """
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "memfd_create"):
        sys.exit("this host's glibc is older than 2.27")
    _compile(f"{new}/lib")
    _drop_unusable_restic(f"{new}/libexec/restic")
    directory = os.open(new, os.O_RDONLY)
    libc.syncfs(directory)
    os.close(directory)
    try:
        os.rename(new, f"{base}/{name}")
    except OSError:
        if not os.path.isdir(f"{base}/{name}"):
            raise
        shutil.rmtree(new)


def _compile(library: str) -> None:
    """Compile all modules now, because the users who import them may be unable to write here."""
    sources = list(Path(library).rglob("*.py"))
    count = min(len(os.sched_getaffinity(0)), COMPILERS_MAX)
    # Fork by hand, because multiprocessing needs /dev/shm.
    children = []
    for share in range(count):
        if child := os.fork():
            children.append(child)
            continue
        gc.disable()
        try:
            for source in sources[share::count]:
                _compile_module(source, source.relative_to(library).parts[1:-1])
        except OSError as error:
            sys.exit(error.strerror)
        sys.exit(0)
    statuses = [os.waitpid(child, 0)[1] for child in children]
    if any(statuses):
        sys.exit("cannot compile Cube")


def _compile_module(path: Path, package: tuple[str, ...]) -> None:
    source = path.read_bytes()
    tree = None
    if package[:1] == ("cube",):
        tree = ast.parse(source)
        # The OpenAPI document is made from the handlers' return types.
        _drop_annotations(tree.body, keeps_returns=package[:2] == ("cube", "api"))
    code = compile(tree or source, path, "exec")
    header = importlib.util.MAGIC_NUMBER + UNCHECKED_HASH + importlib.util.source_hash(source)
    target = Path(importlib.util.cache_from_source(path))
    target.parent.mkdir(exist_ok=True)
    target.write_bytes(header + marshal.dumps(code))


def _drop_annotations(body: list[ast.stmt], *, keeps_returns: bool) -> None:
    """Remove the annotations of functions and methods. Keeping them costs every agent 7 MB."""
    for statement in body:
        if isinstance(statement, ast.ClassDef):
            _drop_annotations(statement.body, keeps_returns=keeps_returns)
        elif isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
            if not keeps_returns:
                statement.returns = None
            for child in ast.iter_child_nodes(statement.args):
                if isinstance(child, ast.arg):
                    child.annotation = None


def _drop_unusable_restic(path: str) -> None:
    """Delete the bundled restic if this host cannot load it, so that Cube uses the host's own."""
    glibc = (os.confstr("CS_GNU_LIBC_VERSION") or "").removeprefix("glibc ")
    if os.uname().machine == "aarch64" and tuple(map(int, glibc.split(".")[:2])) < ARM_RESTIC_GLIBC:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)


def tidy(base: str, name: str) -> None:
    """Delete unused copies of Cube in `base`, leaving any other files alone."""
    # resolve symbolic links, so that the path can be compared with paths from /proc
    base = os.path.realpath(base)
    used = set(_running(base))
    for other in os.listdir(base):
        if other == name or other in used or os.path.islink(f"{base}/{other}"):
            continue
        if unfinished := re.fullmatch(rf"{re.escape(NEW)}{VERSION}\.([0-9]+)", other):
            if not os.path.exists(f"/proc/{unfinished[1]}"):
                shutil.rmtree(f"{base}/{other}", ignore_errors=True)
        elif re.fullmatch(VERSION, other) and os.path.isfile(f"{base}/{other}/bin/cube-python"):
            trash = f"{base}/{NEW}{other}.{os.getpid()}"
            # Rename first, so that a half-deleted copy is never mistaken for a complete one.
            os.rename(f"{base}/{other}", trash)
            shutil.rmtree(trash, ignore_errors=True)


def _running(base: str) -> list[str]:
    """Return the versions in `base` that are in use by an agent or a task supervisor."""
    found = []
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # the process has exited, or belongs to another user
            program = os.readlink(f"/proc/{pid}/exe")
            if program.startswith(f"{base}/"):
                found.append(program.removeprefix(f"{base}/").partition("/")[0])
    return found


if __name__ == "__main__":
    action, *arguments = sys.argv[1:]
    if action == "settle":
        settle(*arguments)
    # Cleanup is optional, and this user may lack permission to delete the files.
    with contextlib.suppress(OSError):
        tidy(*arguments[:2])
