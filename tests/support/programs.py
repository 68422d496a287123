"""Find the system tools that tests need, and skip the tests whose tools are missing."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

PREFIXES = Path("~/.cache/cube-tests").expanduser()  # see scripts/tools/conda-programs
CURRENT_ENGINE = PREFIXES / "docker-trixie"  # see scripts/test-engine
ENGINE_CHOICE = os.environ.get("CUBE_TEST_ENGINE", "")
ENGINE_CONFIG = (
    {} if ENGINE_CHOICE == "installed" else {"features": {"containerd-snapshotter": True}}
)
ENGINE_PROGRAMS = ("dockerd", "containerd", "containerd-shim-runc-v2", "docker-proxy")
_LINES = Path(__file__).with_name("packages.txt").read_text().splitlines()
_ROWS = [line.partition("#")[0].split() for line in _LINES]
PACKAGES = {program: row[0] for row in _ROWS for program in row[1:]}
# Debian cannot be installed without these, so even unit tests may run them.
ESSENTIAL = frozenset({"bash", "env", "false", "sh", "sleep", "tar"})


def find_program(name: str) -> str | None:
    """Return the path of the pinned build of a program, or else of the installed one, or None."""
    directories = [str(PREFIXES / name / "bin"), *os.get_exec_path(), "/usr/sbin", "/sbin"]
    if name in ENGINE_PROGRAMS and not ENGINE_CHOICE:
        directories.insert(0, str(CURRENT_ENGINE))
    return shutil.which(name, path=os.pathsep.join(directories))


def why_missing(*programs: str) -> str:
    """Return a reason to skip that names the missing programs' packages, or "" if there are none."""
    if "caddy" in programs and not (PREFIXES / "caddy").is_dir():
        return "needs the release's Caddy: run scripts/tools/conda-programs"
    packages = {name: PACKAGES[name] for name in programs if name != "caddy"}
    missing = sorted({package for name, package in packages.items() if not find_program(name)})
    if missing:
        return f"needs apt-get install {' '.join(missing)}"
    if "dockerd" in programs and not ENGINE_CHOICE and not CURRENT_ENGINE.is_dir():
        return "needs Debian 13's Docker Engine: run scripts/tools/current-docker"
    return ""


def require(*programs: str) -> None:
    """Skip the test unless all of the programs are installed."""
    if reason := why_missing(*programs):
        pytest.skip(reason)


def skip_if_missing(program: str) -> None:
    if program in PACKAGES:
        require(program)


class ToolTrap:
    """Catch the system tools that a unit test runs, whether or not this machine has them.

    Each known tool gets a stub on PATH that records its calls, including those through a shell.
    """

    def __init__(self, directory: Path) -> None:
        self._directory, self._calls = directory, directory / "calls"
        for name in PACKAGES:
            (directory / name).write_text(f"#!/bin/sh\necho {name} >>'{self._calls}'\nexit 127\n")
            (directory / name).chmod(0o755)

    @contextlib.contextmanager
    def armed(self) -> Iterator[None]:
        """Fail at the end of the block if it ran a tool, so that it cannot swallow the failure."""
        with pytest.MonkeyPatch.context() as patch, checking_programs(self._check):
            patch.setenv("PATH", str(self._directory), prepend=os.pathsep)
            patch.setattr("cube.network.adapters.linux.tools.PATH", os.environ["PATH"])
            # Some tests deploy the examples, which lie in Cube's own repository.
            patch.setattr("cube.cli.files.tracked_files.commit_of", lambda _: "")
            yield
        if self._calls.exists():
            names = ", ".join(sorted(set(self._calls.read_text().split())))
            self._calls.unlink()
            pytest.fail(f"a unit test ran {names}: use a fake, or move the test to tests/contract")

    def _check(self, program: str) -> None:
        """Catch a tool that has no stub, or that is started by its full path."""
        own = (os.path.dirname(sys.executable), str(self._directory.parent), tempfile.gettempdir())
        name, path = os.path.basename(program), shutil.which(program)
        is_system_tool = not path.startswith(own) if path else "/" in program and name in PACKAGES
        if is_system_tool and name not in ESSENTIAL:
            self._calls.write_text(f"{name}\n")
            raise PermissionError(f"a unit test may not run {program}")


@contextlib.contextmanager
def checking_programs(check: Callable[[str], None]) -> Iterator[None]:
    """Call `check` with each program that `subprocess` or asyncio is about to start."""
    start = subprocess.Popen.__init__

    def checked(self: subprocess.Popen[Any], args: Any, *rest: Any, **options: Any) -> None:
        check(os.fsdecode(args[0] if isinstance(args, list | tuple) else args))
        start(self, args, *rest, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "__init__", checked)
        yield
