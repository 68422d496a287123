"""Tests that a volume which is about to be deleted with its container is not reported as written."""

from pathlib import Path
from typing import Any

import pytest

from cube.drivers.docker import containers
from cube.drivers.docker.labels import Found, NodeLabels
from cube.drivers.docker.storage.contents import anonymous_volumes
from cube.model.ids import ClusterId, NodeId, TaskId

TASK, STARTED, NEVER = TaskId("t"), "2020-01-01T00:00:00Z", "0001-01-01T00:00:00Z"


@pytest.mark.parametrize(
    ("statuses", "started_at", "is_reported"),
    [
        pytest.param(("exited", "exited"), STARTED, True, id="exited"),
        pytest.param(("removing", "removing"), NEVER, False, id="its start has failed"),
        pytest.param(("exited", "exited"), NEVER, False, id="never started"),
        pytest.param(("exited", "removing"), STARTED, False, id="removed during the look"),
    ],
)
def test_new_file_counts_only_while_its_container_stays(
    statuses: tuple[str, str],
    started_at: str,
    is_reported: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "file").touch()
    mount = {"Name": "a" * 64, "Source": str(tmp_path), "Destination": "/data"}
    common = {"Id": "id", "Created": STARTED, "HostConfig": {}, "Mounts": [mount]}
    answers = (common | {"State": {"Status": one, "StartedAt": started_at}} for one in statuses)
    found = Found("id", TASK, 1, statuses[0], is_kept=False, has_volumes=True)
    monkeypatch.setattr(containers, "listing", lambda *_: [found])
    monkeypatch.setattr(containers, "inspect", lambda *_: next(answers))
    client: Any = None
    volumes = anonymous_volumes(client, NodeLabels(ClusterId("c"), NodeId("n")), [TASK])
    assert any(one.is_written for one in volumes.get(TASK, ())) == is_reported
