"""Build the engine request that creates a container from a launch spec.

The functions are pure, except that they read the size of this host's memory.
"""

import math
from typing import Any

from docker.utils import version_lt

from cube.drivers.docker import mesh
from cube.drivers.docker.engine.settings import DockerSettings
from cube.drivers.docker.labels import CONTAINER_NETWORK_PREFIX, NodeLabels, network_names
from cube.drivers.docker.mounts import mount_fields
from cube.model.errors import DriverFailed
from cube.model.images.references import pinned
from cube.model.job import PIDS_MAX, PIDS_UNLIMITED, UNMASKED_PATHS, DockerOptions, MountType
from cube.model.launch import Launch
from cube.model.security import privileges as allowed
from cube.model.storage.copy_names import is_test_copy
from cube.model.storage.volumes import plain_path

CPU_PERIOD_US = 100_000  # the kernel's default CPU period
CPU_QUOTA_US_MIN = 1_000  # the kernel's minimum CPU quota, equal to 10 millicores
CPU_SHARES_PER_CORE = 1024
OOM_SCORE_ADJ_MAX = 1_000
CPU_SHARES_MIN, CPU_SHARES_MAX = 2, 262_144  # the range of CPU shares that the kernel accepts
# the engine's minimum memory limit, which also applies to memory reservations
MEMORY_BYTES_MIN = 6 << 20

_NO_NEW_PRIVILEGES = "no-new-privileges"
# Log drivers that store files locally and accept size limits. Any other driver is the operator's
# choice and is left alone. With other drivers, logs() reads the size-limited local copy that the
# engine keeps.
_BOUNDED_LOGS = frozenset({"json-file", "local"})


def check_allowed(launch: Launch, allow: tuple[str, ...]) -> None:
    """Raise DriverFailed("not_allowed") if the launch spec requests forbidden privileges.

    The error lists all of the requested privileges that this node denies.
    """
    check_paths(launch.working_dir)
    check_paths(*(mount.target for mount in launch.mounts), *(file.target for file in launch.files))
    check_volume_paths(*(mount.target for mount in launch.mounts if mount.is_engine_volume))
    check_volume_paths(*(mount.target for mount in launch.mounts if mount.type is MountType.FILES))
    check_volume_paths(*launch.docker.volumes)
    missing = allowed.missing_privileges(
        allowed.required_privileges(launch.docker, launch.mounts), ",".join(allow)
    )
    if missing:
        message = f"this node {allowed.denial_message(missing)}"
        raise DriverFailed("not_allowed", message, transient=False)


def check_paths(*paths: str) -> None:
    """Raise DriverFailed if any of the paths is in /proc or is a /dev entry that links there.

    Jobs are already checked on submission. This check also covers paths set by images.
    """
    for path in paths:
        if allowed.is_proc_path(path):
            message = f"cannot mount at {path}: the path is reserved for the kernel"
            raise DriverFailed("path_refused", message, transient=False)


def check_volume_paths(*paths: str) -> None:
    """Raise DriverFailed if a volume would replace /dev or be mounted in /proc.

    The runtime masks sensitive kernel files by mounting the container's /dev/null over them. A
    volume at /dev could replace /dev/null with a symlink (CVE-2025-31133).
    """
    check_paths(*paths)
    if any(plain_path(path) == "/dev" for path in paths):
        raise DriverFailed("path_refused", "a volume cannot be mounted at /dev", transient=False)


def container_config(
    launch: Launch,
    node_labels: NodeLabels,
    settings: DockerSettings,
    log_driver: str,
    endpoint: mesh.Endpoint = mesh.Endpoint(),  # noqa: B008 - frozen
) -> dict[str, object]:
    """Return the body of POST /containers/create.

    Fields that are empty in the launch spec default to the image's values. `log_driver` is the
    engine's default log driver.
    """
    options = launch.docker
    fixed: dict[str, object] = {
        "Image": pinned(launch.image, launch.image_digest),
        "Env": [f"{name}={value}" for name, value in launch.env.items()],
        # Cube's labels win, so that user labels cannot make a container look like another node's.
        "Labels": {**options.labels, **node_labels.labels(launch)},
        "HostConfig": _host_config(launch, settings, node_labels, log_driver),
        "AttachStdout": False,
        "AttachStderr": False,
    }
    optional: dict[str, object] = {
        "Cmd": list(launch.command),
        "Entrypoint": list(launch.entrypoint),
        "User": launch.user,
        "WorkingDir": launch.working_dir,
        "StopSignal": launch.stop_signal,
        "StopTimeout": math.ceil(launch.stop_timeout_ms / 1000),  # for when the engine shuts down
        "Volumes": {path: {} for path in options.volumes},
        "Healthcheck": {} if options.healthcheck else {"Test": ["NONE"]},
        "Hostname": options.hostname,
        "NetworkingConfig": _networking(launch, endpoint),
        "Domainname": options.domainname,
        "Tty": options.tty,
        "OpenStdin": options.stdin_open,
        "ExposedPorts": {_engine_port(p.target, p.protocol): {} for p in launch.ports}
        | {port: {} for port in (_bindings(launch) if _publishes(launch) else ())},
    }
    config = fixed | {key: value for key, value in optional.items() if value}
    if launch.entrypoint == ("",) and not launch.command:
        config["Entrypoint"] = []  # unlike [""], this keeps the image's command
    return config


def with_mac_address(config: dict[str, Any], mac_address: str, api_version: str) -> dict[str, Any]:
    """Return the container's config with a MAC address, if given, for its first bridge."""
    if not mac_address:
        return config
    if version_lt(api_version, "1.44"):  # since 1.52, only an endpoint may have the address
        return config | {"MacAddress": mac_address}
    mode = config["HostConfig"].get("NetworkMode", "default")
    mode = "bridge" if mode == "default" else mode
    endpoint = config.get("NetworkingConfig", {}).get("EndpointsConfig", {}).get(mode, {})
    return config | {
        "HostConfig": config["HostConfig"] | {"NetworkMode": mode},
        "NetworkingConfig": {"EndpointsConfig": {mode: endpoint | {"MacAddress": mac_address}}},
    }


def _networking(launch: Launch, endpoint: mesh.Endpoint) -> dict[str, object]:
    """Return the endpoint config for the task's first network.

    Before API 1.44, the engine accepts only one network at creation. networks.join adds the others.
    """
    if launch.network is None:
        return {}
    if launch.network.address:
        return {"EndpointsConfig": endpoint.config(launch.network)}
    aliases = {"Aliases": list(launch.network.names)}
    endpoints = {name: aliases for name in network_names(launch)[:1]}
    return {"EndpointsConfig": endpoints} if endpoints else {}


def _network_mode(launch: Launch) -> str:
    if launch.partner:
        return f"{CONTAINER_NETWORK_PREFIX}{launch.partner}"
    if launch.network is not None and launch.network.address:
        return launch.network.parent
    return launch.docker.network_mode or next(iter(network_names(launch)), "")


def _name_servers(launch: Launch) -> list[str]:
    """Return the servers to which the engine's resolver, 127.0.0.11, forwards queries.

    Many nginx configurations name that address, so it must lead to Cube's resolver even before the
    container is confined.
    """
    if launch.network is not None and launch.network.address:
        return [launch.network.gateway]
    return list(launch.docker.dns)


def _publishes(launch: Launch) -> bool:
    """Return True if the engine forwards the task's host ports.

    In the cluster's own network, the host's firewall rules forward them instead.
    """
    is_in_mesh = launch.network is not None and launch.network.address
    return not is_in_mesh and launch.docker.network_mode != "host"


def _host_config(
    launch: Launch, settings: DockerSettings, node_labels: NodeLabels, log_driver: str
) -> dict[str, object]:
    options = launch.docker
    fixed: dict[str, object] = {
        "RestartPolicy": {"Name": "no"},  # the worker handles restarts
        "Privileged": options.privileged,
        # Without an init, most small programs ignore SIGTERM, because the kernel does not deliver a
        # signal to PID 1 unless it has a handler.
        "Init": options.init,
        "ReadonlyRootfs": options.read_only,
        "SecurityOpt": [one for one in _security(options, settings) if one != UNMASKED_PATHS],
    }
    if UNMASKED_PATHS in options.security_opt:  # the engine leaves this option to its clients
        fixed |= {"MaskedPaths": [], "ReadonlyPaths": []}
    optional: dict[str, object] = {
        "NetworkMode": _network_mode(launch),
        "LogConfig": _log_config(options, settings, log_driver),
        "Dns": _name_servers(launch),
        "DnsOptions": list(options.dns_opt),
        "DnsSearch": list(options.dns_search),
        "ExtraHosts": list(options.extra_hosts),
        "ShmSize": options.shm_size_bytes,
        "Sysctls": options.sysctls,
        "GroupAdd": list(options.group_add),
        "PidMode": options.pid,
        "IpcMode": options.ipc,
        "UTSMode": options.uts,
        "CgroupnsMode": options.cgroup,
        "UsernsMode": options.userns_mode,
        "DeviceCgroupRules": list(options.device_cgroup_rules),
        "Devices": [_device(text) for text in options.devices],
        "DeviceRequests": _gpus(options.gpus),
        "Ulimits": [{"Name": u.name, "Soft": u.soft, "Hard": u.hard} for u in options.ulimits],
        **mount_fields(launch, node_labels),
        "PortBindings": _bindings(launch) if _publishes(launch) else {},
    }
    capabilities = {} if options.privileged else _capabilities(options)
    return (
        fixed
        | capabilities
        | _limits(launch, settings)
        | {key: value for key, value in optional.items() if value}
    )


def _log_config(
    options: DockerOptions, settings: DockerSettings, log_driver: str
) -> dict[str, object]:
    """Return the container's log config, or {} to use the engine's defaults."""
    file_bytes = options.log_file_bytes or settings.log_file_bytes
    files = options.log_files or settings.log_files
    bounds = {"max-size": str(file_bytes), "max-file": str(files)}
    if log_driver not in _BOUNDED_LOGS:
        if log_driver == "none" or not (options.log_file_bytes or options.log_files):
            return {}
        bounds = {f"cache-{key}": value for key, value in bounds.items()}
    if files == 1:  # the engine refuses to compress a single file, which `local` does by default
        bounds["compress" if log_driver in _BOUNDED_LOGS else "cache-compress"] = "false"
    return {"Type": log_driver, "Config": bounds}


def _capabilities(options: DockerOptions) -> dict[str, object]:
    """Drop all capabilities and add back those the task needs, overriding the engine's defaults."""
    added = {allowed.capability(name) for name in options.cap_add}
    dropped = {allowed.capability(name) for name in options.cap_drop}
    if allowed.ALL in added:
        return {"CapAdd": [allowed.ALL], "CapDrop": sorted(dropped - {allowed.ALL})}
    defaults = allowed.default_capabilities(options.network_mode)
    kept = set() if allowed.ALL in dropped else set(defaults)
    return {"CapAdd": sorted((kept | added) - dropped), "CapDrop": [allowed.ALL]}


def _limits(launch: Launch, settings: DockerSettings) -> dict[str, object]:
    limits: dict[str, object] = {}
    if is_test_copy(launch.job):
        limits["OomScoreAdj"] = OOM_SCORE_ADJ_MAX  # the kernel kills it before any other task
    if launch.cpu_milli:
        shares = launch.cpu_milli * CPU_SHARES_PER_CORE // 1000
        limits["CpuShares"] = min(max(CPU_SHARES_MIN, shares), CPU_SHARES_MAX)
    if launch.cpu_max_milli:
        # Avoid NanoCpus, because the engine rejects values above the host's core count. An equally
        # large quota simply has no effect.
        limits["CpuPeriod"] = CPU_PERIOD_US
        limits["CpuQuota"] = max(CPU_QUOTA_US_MIN, launch.cpu_max_milli * CPU_PERIOD_US // 1000)
    if launch.memory_bytes >= MEMORY_BYTES_MIN:
        limits["MemoryReservation"] = launch.memory_bytes
    if launch.memory_limit_bytes:
        limits["Memory"] = launch.memory_limit_bytes
        # This is memory plus swap, so without memory_swap the task gets no swap.
        limits["MemorySwap"] = launch.memory_limit_bytes + launch.docker.memory_swap_bytes
    pids = launch.pids_limit or PIDS_MAX
    if settings.pids_max:
        pids = min(pids, settings.pids_max)
    elif launch.pids_limit == PIDS_MAX:
        pids = settings.pids_default
    if pids < PIDS_UNLIMITED:
        limits["PidsLimit"] = pids
    return limits


def _security(options: DockerOptions, settings: DockerSettings) -> list[str]:
    if options.privileged or (options.new_privileges and not settings.no_new_privileges):
        return list(options.security_opt)
    asked = [option for option in options.security_opt if allowed.adds_rights(option)]
    if any(w.startswith(_NO_NEW_PRIVILEGES) for w in asked):
        return asked
    return [*asked, _NO_NEW_PRIVILEGES]


def _bindings(launch: Launch) -> dict[str, list[dict[str, str]]]:
    bindings: dict[str, list[dict[str, str]]] = {}
    for port in launch.ports:
        for offset in range(port.count):
            bound = bindings.setdefault(_engine_port(port.target + offset, port.protocol), [])
            bound.append({"HostIp": port.address, "HostPort": str(port.host + offset)})
    return bindings


def _engine_port(target: int, protocol: str) -> str:
    return f"{target}/{protocol}"


def _device(text: str) -> dict[str, str]:
    """Parse a device mapping: `/dev/x`, `/dev/x:/dev/y` or `/dev/x:/dev/y:rw`."""
    on_host, _, rest = text.partition(":")
    inside, _, rights = rest.partition(":")
    return {
        "PathOnHost": on_host,
        "PathInContainer": inside or on_host,
        "CgroupPermissions": rights or "rwm",
    }


def _gpus(text: str) -> list[dict[str, object]]:
    """Return the GPU device requests for `all`, a count, or comma-separated ids."""
    if text in ("", "0"):
        return []
    request: dict[str, object] = {"Driver": "", "Capabilities": [["gpu"]]}
    if text == "all":
        request["Count"] = -1
    elif text.isdecimal():
        request["Count"] = int(text)
    else:
        request["DeviceIDs"] = text.split(",")
    return [request]
