"""Let a one-off use its group's volumes safely. See cube.model.one_offs.

A *tool* is a one-off whose group is not part of the job, such as a service behind an inactive
profile. It has no volume records, which would join its volumes into one set. The volumes that only
it mounts are recorded as retired, so that its next run finds them.
"""

import msgspec

from cube.data.specs.database_servers import are_rivals, running_server, server_of
from cube.data.volumes.claims import records_named
from cube.data.volumes.ownership import shared_records
from cube.data.volumes.task_volumes import anonymous_volumes
from cube.model.cluster import ClusterState, Job
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobSpec, JobType, OnPartition, RestartCondition, RestartPolicy
from cube.model.storage.requests import OperationKind
from cube.model.storage.volumes import Volume, volumes_of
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


def with_tool(job: Job, tool: JobSpec) -> Job:
    """Return the job as if its newest version also had the tool's group and external volumes."""
    groups = job.spec.groups | tool.groups
    spec = msgspec.structs.replace(job.spec, groups=groups, volumes=tool.volumes | job.spec.volumes)
    confidential = tuple(sorted({*spec.confidential, *tool.confidential}))
    newest = msgspec.structs.replace(
        job.versions[-1], spec=msgspec.structs.replace(spec, confidential=confidential)
    )
    return msgspec.structs.replace(job, versions=(*job.versions[:-1], newest))


def tool_volumes(state: ClusterState, job: Job, name: str) -> list[Volume]:
    """Return a record of each existing volume of a tool. `job` is the result of with_tool()."""
    found = []
    for volume in volumes_of(job.spec.groups[name]):
        own = [record for record in records_named(state, volume) if record.job == job.name]
        own.sort(key=lambda record: (record.is_retired, record.slot, record.group))
        found += (own or shared_records(state, job, volume))[:1]
    return found


def second_server(
    state: ClusterState, name: str, group: GroupSpec, node_id: NodeId, command: tuple[str, ...] = ()
) -> str:
    """Say why a one-off with this spec must not run `command`, or its own, or return "" if it may."""
    server = server_of(msgspec.structs.replace(group, command=command or group.command))
    if server is None:
        return ""
    for task in state.tasks_of_node(node_id):
        other = running_server(state, task)
        if other and are_rivals(name, server, task.group, other):
            return (
                f"{task.name} keeps its database in {server.source}, and a second server would "
                "corrupt it"
            )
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
        depends_on_restart=(),
        checks=(),
        ports={},
        aliases=(),
        network_aliases=(),
        ingress=(),
        own_sites=(),
        ingress_image_port=False,
        ingress_h2c=False,
        ingress_sticky_cookie="",
        middlewares=(),
    )
    return JobSpec(
        spec.name, JobType.BATCH, {name: group}, spec.priority, confidential=spec.confidential
    )
