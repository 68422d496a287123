"""Helpers for unit/volumes/test_backup_status.py, which other tests use too."""

import msgspec

from cube.data.volumes.sets import VolumeSet, sets_on
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.job import JobSpec, MountSpec, MountType, VolumeOptions
from cube.model.outcome import Rejected
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.requests import OperationKind
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.volume_operations import request_of

HOUR_MS = 3_600_000
ADDRESS = "s3:host/bucket"
A, B = NodeId("id-a"), NodeId("id-b")
OFF = VolumeOptions(backup_ms=0)


def spec(*names: str, **options: VolumeOptions) -> JobSpec:
    mounts = tuple(MountSpec(MountType.VOLUME, f"/{name}", name) for name in names)
    return msgspec.structs.replace(web(1, mounts=mounts), volumes=options)


def running(job: JobSpec, repository: str = ADDRESS) -> Cluster:
    """Return a cluster with nodes "a" and "b", and the job running on "a"."""
    cluster = Cluster("a", "b")
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository=repository)))
    cluster.submit(job)
    cluster.settle()
    assert cluster.where("web") == {0: "a"}
    return cluster


def start(cluster: Cluster, kind: OperationKind, target: NodeId = A) -> str:
    id_ = f"op{cluster.state.index:06}"
    snapshot = "abc" if kind is OperationKind.RESTORE else ""
    request = request_of(kind, id=id_, names=("data",), source=A, target=target, snapshot=snapshot)
    assert not isinstance(cluster.do(request), Rejected)
    return id_


def back_up(cluster: Cluster, failure: VolumeFailure | None = None) -> None:
    record = None if failure else BackupRecord(snapshot="abc", at_ms=cluster.now_ms, freeze_ms=250)
    step = OperationStep.FAILED if failure else OperationStep.DONE
    cluster.do(AdvanceVolumeOperation(start(cluster, OperationKind.BACKUP), step, failure, record))


def only_set(cluster: Cluster) -> VolumeSet:
    [volume_set] = sets_on(cluster.state, A)
    return volume_set
