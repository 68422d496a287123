"""Build the driver's launch spec (Launch) from a placed task and its group's spec."""

from collections.abc import Mapping
from types import MappingProxyType

import msgspec

from cube.jobfile.stored import DIRECTORY, VARIABLE
from cube.model.cluster import ClusterState
from cube.model.ids import ClusterId, NodeId
from cube.model.job import (
    DockerOptions,
    DriverName,
    GroupSpec,
    JobType,
    MountSpec,
    MountType,
    SecretRef,
)
from cube.model.launch import (
    Launch,
    LaunchCopy,
    LaunchFile,
    LaunchLease,
    LaunchNetwork,
    LaunchPort,
    LaunchValue,
)
from cube.model.network.addressing import DOMAIN
from cube.model.network.templates import expand, hostname_of
from cube.model.parsing.addresses import join_address
from cube.model.security.apps import NODE_IMAGES, App, NameKind, owner_of
from cube.model.storage.copy_names import is_test_copy
from cube.model.storage.operations import ANONYMOUS_NAME
from cube.model.storage.stored_values import KIND_OF_MOUNT, StoredKind, StoredRef, refs_in_tasks
from cube.model.task import Task

EVERYWHERE = ("0.0.0.0", "::")


class LaunchRefused(msgspec.Struct, frozen=True):
    """The reason why a task can never be launched as specified."""

    code: str
    message: str


class LocalNode(msgspec.Struct, frozen=True):
    cluster_id: ClusterId
    node_id: NodeId
    name: str
    advertise: str
    local: str = ""

    @property
    def local_host(self) -> str:
        """Return the address to bind and to check ports at. Behind NAT it is not `advertise`."""
        return self.local or self.advertise


def build_launch(
    task: Task,
    group: GroupSpec,
    attempt: int,
    node: LocalNode,
    lease: LaunchLease | None = None,
    uses: Mapping[str, int] = MappingProxyType({}),
    *,
    digest: str = "",
    partner: str = "",
    copies: Mapping[str, LaunchCopy] = MappingProxyType({}),
    job_type: JobType = JobType.SERVICE,
) -> Launch | LaunchRefused:
    """Return the launch spec for this attempt of the task, without the values of secrets.

    CUBE_* variables override the group's own environment. `uses` holds the versions of the secrets
    and configs that the task's job version uses (JobVersion.uses).
    """
    for ref in refs_in_tasks(group):
        if not uses.get(ref.key):
            return LaunchRefused(
                f"{ref.kind.value}_missing",
                f"{ref} is missing; run `cube {ref.kind.value} set {ref.name}`, then "
                "run the job again",
            )
    ports = launch_ports(task, group, node.local_host)
    env = {key: value for key, value in group.env.items() if isinstance(value, str)}
    if group.templates:
        env = {key: expand(value, task, node.name) for key, value in env.items()}
    env.update(cube_env(task, ports, node))
    # The process driver sets these directory variables itself.
    if task.driver != DriverName.PROCESS:
        kinds = {mount.type for mount in group.mounts}
        env.update((name, DIRECTORY[type_]) for type_, name in VARIABLE.items() if type_ in kinds)
    return Launch(
        cluster_id=node.cluster_id,
        node_id=node.node_id,
        task_id=task.id,
        task_name=task.name,
        job=task.job,
        group=task.group,
        attempt=attempt,
        image=group.image,
        image_digest=digest,
        command=group.command,
        entrypoint=group.entrypoint,
        env=env,
        env_from=_env_from(group, uses),
        env_services=group.env_services,
        files=_files(group, uses),
        login_from=_login_from(group),
        user=group.user,
        working_dir=group.working_dir,
        stop_signal=group.stop_signal,
        stop_timeout_ms=group.stop_timeout_ms,
        lease=lease,
        cpu_milli=group.resources.expected.cpu_milli,
        cpu_max_milli=group.cpu_max_milli,
        memory_bytes=group.resources.expected.memory_bytes,
        memory_limit_bytes=group.memory_max_bytes,
        pids_limit=group.pids,
        ports=ports,
        network=launch_network(task, group),
        partner=partner,
        mounts=_mounts(group, copies),
        volume_copies=dict(copies),
        docker=_docker(group, hostname_of(task, group, node.name, job_type)),
        ulimits=group.ulimits,
        disk_bytes=group.resources.disk_bytes,
    )


def _mounts(group: GroupSpec, copies: Mapping[str, LaunchCopy]) -> tuple[MountSpec, ...]:
    """Return the group's mounts other than files, followed by the slot's anonymous volumes."""
    return (
        *(mount for mount in group.mounts if mount.type not in KIND_OF_MOUNT),
        *(
            MountSpec(MountType.VOLUME, one.target, name)
            for name, one in copies.items()
            if one.target
        ),
    )


def with_app_limits(launch: Launch, apps: dict[str, App]) -> Launch:
    """Add the volume and image restrictions of the job's application to the launch spec.

    Return the resulting spec. The restrictions state which application owns each volume, and
    whether the job may rely on the node's cached images and registry logins. Only the node can
    enforce these restrictions.
    """
    app = owner_of(apps, NameKind.JOB.of(launch.job))
    volumes = [mount.source for mount in launch.mounts if mount.type is MountType.VOLUME]
    claims = {
        volume: owner
        for volume in volumes
        # The engine created such a volume for a task, without a label.
        if not ANONYMOUS_NAME.fullmatch(launch.copy_of(volume).engine_name)
        for owner, record in apps.items()
        if NameKind.VOLUME.of(volume) in record.claimed
    }
    # If the application releases its claim to a volume name, a task that is waiting to start must
    # still be prevented from mounting the data already in that volume.
    if app:
        claims |= {
            volume: app
            for volume in volumes
            if not (launch.copy_of(volume).target or apps[app].may_use(NameKind.VOLUME.of(volume)))
        }
    may_have_labels = not app or apps[app].may_use(NameKind.ALLOW.of("labels"))
    must_prove_access = bool(app) and not apps[app].may_use(NODE_IMAGES)
    return msgspec.structs.replace(
        launch,
        app=app,
        must_prove_access=must_prove_access,
        clears_image_labels=is_test_copy(launch.job) or not may_have_labels,
        volume_claims=claims,
    )


def with_low_disk(launch: Launch, state: ClusterState, driver: str) -> Launch:
    """Forbid pulling the launch spec's image if its node's disk is nearly full."""
    node = state.nodes.get(launch.node_id)
    return msgspec.structs.replace(launch, low_disk=node.low_disk(driver) if node else "")


def _env_from(group: GroupSpec, uses: Mapping[str, int]) -> dict[str, LaunchValue]:
    values: dict[str, LaunchValue] = {}
    for key, value in group.env.items():
        if isinstance(value, SecretRef):
            ref = StoredRef(StoredKind.SECRET, value.secret)
            values[key] = LaunchValue(ref, uses[ref.key])
    return values


def _files(group: GroupSpec, uses: Mapping[str, int]) -> tuple[LaunchFile, ...]:
    files = []
    for mount in group.mounts:
        if mount.options_secret:  # the driver adds it to the options, and the task never sees it
            ref = StoredRef(StoredKind.SECRET, mount.options_secret)
        elif mount.type in KIND_OF_MOUNT:
            ref = StoredRef(KIND_OF_MOUNT[mount.type], mount.source)
        else:
            continue
        files.append(
            LaunchFile(
                value=LaunchValue(ref, uses[ref.key]),
                target=mount.target,
                mode=mount.mode,
                uid=mount.uid,
                gid=mount.gid,
                copy_to=mount.copy_to,
            )
        )
    return tuple(files)


def _login_from(group: GroupSpec) -> LaunchValue | None:
    """Return a reference to the newest version of the group's registry secret, if it has one.

    The newest version is used because an old password may no longer work.
    """
    name = group.docker.registry_secret
    return LaunchValue(StoredRef(StoredKind.SECRET, name), 0) if name else None


def _docker(group: GroupSpec, hostname: str) -> DockerOptions:
    """Return the group's Docker options with the task's host name and the group-level ulimits."""
    ulimits = group.docker.ulimits + group.ulimits
    return msgspec.structs.replace(group.docker, ulimits=ulimits, hostname=hostname)


def launch_network(task: Task, group: GroupSpec) -> LaunchNetwork | None:
    """Return the task's network settings, or None if it does not use the cluster network."""
    if task.driver == DriverName.PROCESS or group.docker.network_mode:
        return None
    if task.one_off:
        return LaunchNetwork((), group.networks or (task.job,))
    scoped = [entry.partition(":")[2] for entry in group.network_aliases]
    short = (task.group, *group.aliases, *scoped)
    names = (
        *short,
        *(f"{name}.{task.job}" for name in short),
        *(f"{name}.{task.job}.{DOMAIN}" for name in short),
        f"{task.slot}.{task.group}",
        f"tasks.{task.group}",
        f"{task.job}_{task.group}",
        f"{task.job}-{task.group}-{task.slot + 1}",
    )
    return LaunchNetwork(tuple(dict.fromkeys(names)), group.networks or (task.job,))


def launch_ports(task: Task, group: GroupSpec, local: str) -> tuple[LaunchPort, ...]:
    """Return the task's ports in the form in which the driver should bind them.

    A process listens on its host port. A container listens on the target port, or on the same
    number as the host port if the target is 0. If a host port is also the published port, it is
    bound on all addresses, like other published ports.
    """
    is_process = task.driver == DriverName.PROCESS
    published = {name: port.publish for name, port in group.ports.items() if port.publish}
    ranges = {name: port.exclusive for name, port in group.ports.items() if port.count > 1}
    everywhere = EVERYWHERE[":" in local]
    return tuple(
        LaunchPort(
            name=port.name,
            host=port.host,
            target=port.host if is_process or port.target == 0 else port.target,
            protocol=port.protocol,
            address=port.address
            or (everywhere if published.get(port.name) == port.host else local),
            count=len(span) if (span := ranges.get(port.name)) and span[0] == port.host else 1,
        )
        for port in task.ports
    )


def cube_env(task: Task, ports: tuple[LaunchPort, ...], node: LocalNode) -> dict[str, str]:
    """Return the CUBE_* environment variables that every task receives."""
    env = {
        "CUBE_JOB": task.job,
        "CUBE_GROUP": task.group,
        "CUBE_TASK_ID": task.id,
        "CUBE_TASK_NAME": task.name,
        "CUBE_SLOT": str(task.slot),
        "CUBE_JOB_VERSION": str(task.version),
        "CUBE_NODE": node.name,
        "CUBE_FENCE": str(task.fence),
    }
    # A process listens at this address, whereas a container can only pass it on to others.
    own = node.local_host if task.driver == DriverName.PROCESS else node.advertise
    for port in ports:
        suffix = port.name.upper().replace("-", "_")
        env[f"CUBE_PORT_{suffix}"] = str(port.target)
        env[f"CUBE_HOST_PORT_{suffix}"] = str(port.host)
        is_default = port.address in (*EVERYWHERE, node.local_host)
        address = own if is_default else port.address
        env[f"CUBE_ADDR_{suffix}"] = join_address(address, port.host)
    return env
