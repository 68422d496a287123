"""Helpers for unit/volumes/test_backup_schedule.py, which other tests use too."""

from typing import Any
from unittest.mock import MagicMock

from cube.model.storage.requests import OperationKind
from tests.fakes.scheduler_cluster import Cluster
from tests.support.volumes.backup_status import (
    start,
)


def operation(cluster: Cluster, kind: OperationKind) -> Any:
    id_ = start(cluster, kind)
    found = cluster.state.storage.operation(id_)
    assert found is not None
    return MagicMock(request=found.request, state=cluster.state)
