"""Tests that a power cut never loses an acknowledged entry or reverts a term or vote.

The power is cut on a single node or on all nodes at once. Each kind of cut runs once here. Use
scripts/campaigns/powercut to run more rounds.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.raft.disks import Disk, directory_for_disks, why_unavailable
from tests.raft.powercut import KINDS, Round


@pytest.fixture
def directory() -> Iterator[Path]:
    with directory_for_disks() as made:
        reason = why_unavailable(made)
        if reason:
            pytest.skip(reason)
        yield made


def test_simulated_power_cut_loses_only_unsynced_data(directory: Path) -> None:
    """The other power-cut tests would prove nothing if the simulation kept unsynced data."""
    disk = Disk(directory / "disk", 8)
    try:
        with (disk.path / "synced").open("wb") as file:
            file.write(b"x" * 10_000)
            file.flush()
            os.fsync(file.fileno())
        (disk.path / "unsynced").write_bytes(b"x" * 10_000)
        disk.cut_power()
        disk.restore_power()
        assert (disk.path / "synced").read_bytes() == b"x" * 10_000
        assert not (disk.path / "unsynced").exists()
    finally:
        disk.remove()


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("kind", KINDS)
async def test_power_cut_loses_no_acknowledged_entries(
    directory: Path, kind: str, size: int
) -> None:
    power_cut = Round(directory, size, kind, seed=1)
    try:
        await power_cut.run()
    finally:
        await power_cut.close()
