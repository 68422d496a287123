"""Bugs in the fencing of failovers, which show that the campaign with real hosts can fail."""

import shutil
from pathlib import Path

from tests.e2e.harness import ROOT

# Each bug is a file, a text that occurs once in it, and the replacement.
BUGS = {
    # The leader fails over as soon as its usual wait has passed.
    "leader-does-not-wait": (
        "cube/data/protection/failovers.py",
        "max((needed_ms or 0 for _, needed_ms in waits), default=0)",
        "0",
    ),
    # A container outlives its lease if its agent is dead.
    "guard-does-not-kill": (
        "cube/drivers/docker/leases/guard.py",
        "        self._stop()\n",
        "",
    ),
    # A node that has lost the leader extends its lease itself.
    "node-renews-its-own-lease": (
        "cube/cluster/heartbeats.py",
        "await leases.ask_here()",
        "await leases.ask_here() or 1",  # an index that every node has applied
    ),
}


def plant(name: str, directory: Path) -> Path:
    """Copy the `cube` package into `directory` with a bug, and return that directory."""
    shutil.copytree(ROOT / "cube", directory / "cube")
    file, old, new = BUGS[name]
    text = (directory / file).read_text()
    assert text.count(old) == 1, f"{file} has changed, so {name} cannot be planted"
    (directory / file).write_text(text.replace(old, new))
    return directory
