"""Tests that data from before the oldest supported release is refused and left as it is."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from cube.agent.offline.old_data import refuse_old_data
from cube.agent.offline.recovery import Recovery
from cube.agent.runtime.fatal_errors import Ended
from cube.model.cluster import ClusterState
from cube.model.errors import DataTooOld
from cube.raft.storage.snapshots import SnapshotHeader, write_snapshot
from cube.statemachine import snapshot
from tests.fakes.mesh_cluster import MeshCluster
from tests.support.data_dirs import LAST, TERM, files_in, make_data_dir


def add_snapshot(directory: Path, state: ClusterState) -> None:
    header = SnapshotHeader(max(LAST, state.index), TERM, ("n1:7701",))
    write_snapshot(directory / "raft" / "snapshot", header, snapshot.dump_slices(state))


@pytest.mark.parametrize("level", [1, 4])
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_old_log_or_snapshot_is_refused_and_left_unchanged(
    tmp_path: Path, level: int, has_snapshot: bool
) -> None:
    directory = make_data_dir(tmp_path / "data", level=level)
    if has_snapshot:
        add_snapshot(directory, replace(MeshCluster("n1").state, level=level))
    before = files_in(directory)
    with pytest.raises(Ended) as refusal:
        refuse_old_data(directory)
    assert "run Cube 0.6.0" in refusal.value.hint
    assert files_in(directory) == before
    with pytest.raises(DataTooOld):
        Recovery(directory)


def test_old_entries_are_accepted_once_a_current_snapshot_covers_them(tmp_path: Path) -> None:
    directory = make_data_dir(tmp_path / "data", level=4)
    add_snapshot(directory, MeshCluster("n1").state)
    refuse_old_data(directory)
