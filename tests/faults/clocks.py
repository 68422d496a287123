"""Skewed wall clocks for agents. A preloaded library reads the clock offset from a file."""

import struct
import subprocess
from pathlib import Path

from tests.support.programs import why_missing

_SOURCE = Path(__file__).with_name("clockstep.c")
_LIBRARY = "clockstep.so"


def why_no_clocks() -> str:
    """Return the reason why clocks cannot be skewed on this machine, or "" if they can."""
    return why_missing("cc")


def build(directory: Path) -> None:
    """Compile the clock library into `directory`."""
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-O2", "-Wall", "-o", str(directory / _LIBRARY),
         str(_SOURCE), "-ldl"],
        check=True, capture_output=True,
    )  # fmt: skip


class Clock:
    """A wall clock shared by all processes that are started with this object's `environment`."""

    def __init__(self, directory: Path, name: str) -> None:
        self._path = directory / f"{name}.clock"
        self.environment = {
            "LD_PRELOAD": str(directory / _LIBRARY),
            "CUBE_TEST_CLOCK_STEP": str(self._path),
        }
        self._path.write_bytes(struct.pack("=q", 0))

    def step(self, error_ms: int) -> None:
        """Set the clock's offset from real time to `error_ms`."""
        with self._path.open("r+b") as file:
            file.write(struct.pack("=q", error_ms))
