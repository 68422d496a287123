"""Helpers for unit/scheduler/test_scheduler_volume_moves.py, which other tests use too."""

from typing import Any

from cube.model import commands as c
from cube.model.job import (
    GroupSpec,
    MountSpec,
    MountType,
)
from cube.model.outcome import Done
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    OperationStep,
)
from cube.model.storage.requests import StartVolumeOperation
from cube.scheduler.volume_drains import next_move
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group

DEADLINE_MS = 60_000


def mounting(name: str, *, shared: bool = False, **changes: Any) -> GroupSpec:
    return group(mounts=(MountSpec(MountType.VOLUME, "/data", name, shared=shared),), **changes)


def drain(cluster: Cluster, deadline_ms: int | None = DEADLINE_MS) -> None:
    cluster.do(c.SetDrain(cluster.node("a"), deadline_ms))


def proposed(cluster: Cluster) -> StartVolumeOperation | None:
    return next_move(cluster.state, cluster.node("a"), cluster.now_ms, str(cluster.state.index))


def start(cluster: Cluster) -> StartVolumeOperation:
    request = proposed(cluster)
    assert request is not None
    assert cluster.do(request) == Done()
    return request


def finish(cluster: Cluster, request: StartVolumeOperation) -> None:
    for step in (OperationStep.HOLDING, OperationStep.DONE):
        cluster.do(AdvanceVolumeOperation(request.id, step))
    cluster.settle()


def pass_deadline(cluster: Cluster) -> None:
    cluster.now_ms += DEADLINE_MS
    cluster.settle()
