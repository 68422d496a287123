"""Turn a project's spec into that of a copy that can affect nothing outside itself.

The copy has production's data and secrets, so it must reach neither customers nor other projects. It
runs one task of each service. One-shot groups are left out, because the data already has their work.
"""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from cube.data.specs.database_servers import server_of
from cube.model.ids import NodeId
from cube.model.job import (
    RESTARTS_UNLIMITED,
    Constraint,
    DockerOptions,
    DriverName,
    GroupSpec,
    JobSpec,
    MountSpec,
    MountType,
    Placement,
    PortSpec,
    RestartCondition,
    RestartPolicy,
    UpdatePolicy,
)
from cube.model.network.service_names import split
from cube.model.security.privileges import adds_rights, required_privileges
from cube.model.storage.copy_names import copied_name

STOP_TIMEOUT_MS = 1_000  # the data is deleted anyway
# A service may fail until its database is ready, whatever the file says about restarts.
_RESTART = RestartPolicy(RestartCondition.ON_FAILURE, RESTARTS_UNLIMITED, max_delay_ms=5_000)
# A proxy that watches Docker would send visitors to a container with this variable.
_PROXY_VARIABLE = "VIRTUAL_HOST"
_ADDRESS = re.compile(r"(?<![\d.])(?!0\.|127\.)(\d{1,3}\.){3}\d{1,3}(?![\d.])")


def services_of(spec: JobSpec) -> dict[str, GroupSpec]:
    """Return the groups that are meant to keep running."""
    return {
        name: group
        for name, group in spec.groups.items()
        if (group.count or group.everywhere) and not (group.one_shot or group.cron)
    }


def needs_host(group: GroupSpec) -> bool:
    """Return True if the group uses something of its host that a copy does not get."""
    is_process = group.driver is DriverName.PROCESS
    return is_process or bool(required_privileges(group.docker, group.mounts))


def names_outside(spec: JobSpec, group: GroupSpec) -> bool:
    """Return True if the group is given an address, which it can try without asking for a name."""
    values = (value for value in group.env.values() if isinstance(value, str))
    texts = (*values, *group.entrypoint, *group.command, *group.docker.extra_hosts)
    jobs = {split(text, spec.name)[0] for text in group.env_services.values()}
    return any(map(_ADDRESS.search, texts)) or bool(jobs - {spec.name})


def runs_alone(spec: JobSpec, service: str) -> bool:
    """Return True for a database that needs no other group. Applications seldom list all of theirs."""
    group = spec.groups.get(service)
    if group is None or server_of(group) is None or group.partner:
        return False
    return services_of(spec).keys().isdisjoint(_dependencies(spec, service))


def isolated(spec: JobSpec, copy: str, node_id: NodeId, service: str = "") -> JobSpec:
    """Return the spec of the job `copy`, which runs on this node with what `service` may need."""
    placement = Placement(constraints=(Constraint("node.id", value=node_id),))
    containers = {
        name: _isolated_group(spec, name, copy)
        for name, group in services_of(spec).items()
        if group.driver is DriverName.DOCKER
        if name == service or not runs_alone(spec, service)
    }
    # An option that _without_privileges() does not know yet must not open a way out.
    names = {name for name, group in containers.items() if not needs_host(group)}
    names = {name for name in names if containers[name].partner in ("", *names)}
    groups = {}
    for name in sorted(names):
        needed = tuple(sorted(set(_dependencies(spec, name)) & names))
        started = (entry.rpartition("/")[2] for entry in spec.groups[name].depends_on_started)
        groups[name] = replace(
            containers[name],
            placement=placement,
            depends_on=tuple(f"{copy}/{other}" for other in needed),
            depends_on_started=tuple(f"{copy}/{other}" for other in started if other in needed),
            depends_on_restart=(),
        )
    return JobSpec(copy, spec.type, groups, confidential=spec.confidential)


def _dependencies(spec: JobSpec, name: str) -> Iterator[str]:
    """Yield the groups for which this one waits, directly or through one-shot groups."""
    seen = {name}
    pending = [name]
    while pending:
        for entry in spec.groups[pending.pop()].depends_on:
            other = entry.removeprefix(f"{spec.name}/")
            if other in spec.groups and other not in seen:
                seen.add(other)
                yield other
                pending += [other] if spec.groups[other].one_shot else []


def _isolated_group(spec: JobSpec, name: str, copy: str) -> GroupSpec:
    group = spec.groups[name]
    services = {key: split(text, spec.name) for key, text in group.env_services.items()}
    scoped = (entry.partition(":")[2] for entry in group.network_aliases)
    original = f"{spec.name}-{name}-1", f"{spec.name}_{name}", f"{name}.{spec.name}"
    return replace(
        group,
        count=1,
        everywhere=False,
        autoscale=None,
        internal=True,
        networks=(),
        network_aliases=(),
        aliases=tuple(dict.fromkeys((*group.aliases, *scoped, *original))),
        ports={
            key: PortSpec(target=port.service_number, protocol=port.protocol)
            for key, port in group.ports.items()
        },
        ingress=(),
        own_sites=(),
        middlewares=(),
        ingress_image_port=False,
        env={key: value for key, value in group.env.items() if key != _PROXY_VARIABLE},
        env_services={
            key: f"{other}.{port}"
            for key, (job, other, port) in services.items()
            if job == spec.name
        },
        mounts=tuple(_mounts(spec, group, copy)),
        docker=_without_privileges(group),
        restart=_RESTART,
        update=UpdatePolicy(),
        stop_timeout_ms=STOP_TIMEOUT_MS,
        shutdown_delay_ms=0,
    )


def _mounts(spec: JobSpec, group: GroupSpec, copy: str) -> Iterator[MountSpec]:
    for mount in group.mounts:
        if mount.type is MountType.VOLUME:
            yield replace(mount, source=copied_name(mount.source, spec.name, copy))
        elif mount.is_time_zone or mount.type not in (MountType.BIND, MountType.FILESYSTEM):
            yield mount


def _without_privileges(group: GroupSpec) -> DockerOptions:
    docker = group.docker
    keeps_capabilities = not required_privileges(DockerOptions(cap_add=docker.cap_add), ())
    return replace(
        docker,
        privileged=False,
        network_mode=docker.network_mode if group.partner or docker.network_mode == "none" else "",
        cap_add=docker.cap_add if keeps_capabilities else (),
        cap_drop=docker.cap_drop if keeps_capabilities else (),
        devices=(),
        device_cgroup_rules=(),
        gpus="",
        security_opt=tuple(option for option in docker.security_opt if not adds_rights(option)),
        sysctls={},
        pid="",
        ipc="",
        uts="",
        cgroup="",
        userns_mode="",
        metadata=False,
        labels={},  # other programs, such as a proxy, act on them
        post_start=tuple(replace(hook, privileged=False) for hook in docker.post_start),
        pre_stop=(),
    )
