"""Helpers for unit/volumes/test_standby_use.py, which other tests use too."""

from typing import Any

from cube.volumes.operation_loop import RunningOperation
from tests.fakes.cluster import FakeCluster
from tests.support.failovers import StandbyCluster
from tests.support.volume_operations import node_context


def running(cluster: StandbyCluster) -> Any:
    request = cluster.state.storage.operations[-1].request
    return RunningOperation(
        request, node_context(request.target, cluster, FakeCluster(cluster, "a").propose)
    )
