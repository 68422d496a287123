"""Let a one-off use its group's volumes safely. See cube.model.one_offs."""

from __future__ import annotations

import msgspec

from cube.data.volume_contents import anonymous_volumes
from cube.model.cluster import ClusterState, Job
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobSpec, JobType, OnPartition, RestartCondition, RestartPolicy
from cube.model.storage.requests import OperationKind
from cube.model.storage.volumes import volumes_of
from cube.model.units import DURATION_MS_MAX


def blocking_operation(
    state: ClusterState, job: Job, name: str, slot: int, node_id: NodeId, *, minds_backups: bool
) -> str:
    """Describe an operation on the slot's volumes that a one-off must wait for, or return ""."""
    group = job.spec.groups[name]
    anonymous = anonymous_volumes(state, job, name, group, slot)
    for operation in state.storage.active():
        kind = operation.request.kind
        for volume in (*volumes_of(group), *(record.name for record in anonymous)):
            if operation.uses(node_id, volume) and (
                minds_backups or kind is not OperationKind.BACKUP
            ):
                return f"a {kind.value} of volume {volume} is in progress"
    return ""


def one_off_spec(
    spec: JobSpec,
    name: str,
    command: tuple[str, ...],
    entrypoint: tuple[str, ...],
    time_limit_ms: int = 0,
    stop_timeout_ms_max: int = DURATION_MS_MAX,
) -> JobSpec:
    """Return the spec of a one-off in the group `name`. Empty arguments keep the group's values.

    Everything that would attract traffic, check the task or start it again is removed. The count is
    0, because the task fills no slot.
    """
    group: GroupSpec = spec.groups[name]
    # A proxy that watches the engine would route requests by the labels.
    docker = msgspec.structs.replace(
        group.docker, labels={}, healthcheck=False, post_start=(), pre_stop=()
    )
    group = msgspec.structs.replace(
        group,
        count=0,
        autoscale=None,
        cron=None,
        # As in Docker, a new entrypoint discards the default command.
        command=command or (() if entrypoint else group.command),
        entrypoint=entrypoint or group.entrypoint,
        docker=docker,
        time_limit_ms=time_limit_ms or group.time_limit_ms,
        stop_timeout_ms=min(group.stop_timeout_ms, stop_timeout_ms_max),
        restart=RestartPolicy(RestartCondition.NEVER),
        on_partition=OnPartition.KEEP,
        at_most_one=False,
        one_shot=False,
        everywhere=False,
        shutdown_delay_ms=0,
        depends_on=(),
        depends_on_started=(),
        checks=(),
        ports={},
        aliases=(),
        network_aliases=(),
        ingress=(),
        ingress_image_port=False,
        ingress_h2c=False,
        ingress_sticky_cookie="",
        middlewares=(),
    )
    return JobSpec(
        spec.name, JobType.BATCH, {name: group}, spec.priority, confidential=spec.confidential
    )
