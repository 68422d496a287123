"""One-off commands, which run once in a new task that is modelled on one of a job's groups.

Like a cron run, a one-off is a batch Job with `parent` set, so rollouts and the parent's status
never see it. It has exactly one task, which is placed when the job is created and is never
replaced. The job is dropped together with that task.

The run of a group with a schedule has the same spec and task, but is created, recorded and deleted
like a cron run (see Job.scheduled_group). Its task is placed later, from the newest version.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cube.model.cluster import ClusterState, Job
from cube.model.ids import JobId, NodeId
from cube.model.job import (
    GroupSpec,
    JobSpec,
    JobType,
    OnPartition,
    RestartCondition,
    RestartPolicy,
)
from cube.model.standby_rules import groups_needing_lease
from cube.model.storage.operations import OperationKind
from cube.model.storage.volumes import volumes_of
from cube.model.units import DURATION_MS_MAX
from cube.model.volume_contents import anonymous_volumes

ONE_OFFS_ACTIVE_MAX = 10  # per job
# The output of finished detached commands is kept this long, for this many commands per job.
ONE_OFFS_KEPT = 10
ONE_OFF_KEPT_MS = 24 * 3_600_000
# An application's token chooses its group's stop_timeout, and could use it to outlast its removal.
APP_STOP_TIMEOUT_MS_MAX = 60_000


def one_off_id(parent: JobId, number: int) -> JobId:
    return JobId(f"{parent}.run{number}")


def one_offs_of(jobs: Iterable[Job], parent: JobId) -> list[Job]:
    """Return the job's one-offs that have not been deleted, oldest first."""
    found = [job for job in jobs if job.one_off and job.parent == parent and not job.deleted]
    return sorted(found, key=lambda job: job.run)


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
        # An automatic failover must be able to rely on every writer having stopped.
        on_partition=OnPartition.STOP if name in groups_needing_lease(spec) else OnPartition.KEEP,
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
