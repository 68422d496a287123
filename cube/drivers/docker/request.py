"""From a launch to the engine's create request. Pure, but for the size of this host's memory."""

from __future__ import annotations

from cube.drivers.docker import mesh
from cube.drivers.docker.engine.settings import DockerSettings
from cube.drivers.docker.labels import OTHERS_NETWORK, Marks, network_names
from cube.host import oom_score
from cube.model.errors import DriverFailed
from cube.model.images.references import pinned
from cube.model.job import DockerOptions, MountSpec, MountType
from cube.model.launch import Launch
from cube.model.security import privileges as allowed

CPU_PERIOD_US = 100_000  # the kernel's own default
CPU_QUOTA_US_MIN = 1_000  # the kernel refuses less: 10 millicores
CPU_SHARES_PER_CORE = 1024
CPU_SHARES_MIN, CPU_SHARES_MAX = 2, 262_144  # the kernel refuses others
MEMORY_BYTES_MIN = 6 << 20  # the engine refuses less, also where it is only reserved

_NO_NEW_PRIVILEGES = "no-new-privileges"
# Log drivers that keep files here and take these bounds. Others are the operator's own choice of where
# output goes: the engine keeps a bounded copy beside them, which logs() reads.
_BOUNDED_LOGS = frozenset({"json-file", "local"})


def check_allowed(launch: Launch, allow: tuple[str, ...]) -> None:
    """Raises DriverFailed: "not_allowed" names everything this node does not allow."""
    check_paths(launch.working_dir)
    check_paths(*(mount.target for mount in launch.mounts), *(file.target for file in launch.files))
    missing = allowed.lacking(allowed.asks(launch.docker, launch.mounts), ",".join(allow))
    if missing:
        message = f"this node {allowed.refusal(missing)}"
        raise DriverFailed("not_allowed", message, transient=False)


def check_paths(*paths: str) -> None:
    """Of jobs of older releases too, and of images: new ones are refused when they are submitted."""
    for path in paths:
        if allowed.is_kernels(path):
            message = f"{path} belongs to the kernel; nothing can be mounted there"
            raise DriverFailed("path_refused", message, transient=False)


def container_config(
    launch: Launch, marks: Marks, settings: DockerSettings, log_driver: str, mac_address: str = ""
) -> dict[str, object]:
    """The body of POST /containers/create. What the launch leaves empty is the image's. `log_driver`:
    the engine's default one."""
    options = launch.docker
    fixed: dict[str, object] = {
        "Image": pinned(launch.image, launch.image_digest),
        "Env": [f"{name}={value}" for name, value in launch.env.items()],
        # Ours win: the user's labels cannot make a container look like another node's.
        "Labels": {**options.labels, **marks.labels(launch)},
        "HostConfig": _host_config(launch, settings, marks, log_driver),
        "AttachStdout": False,
        "AttachStderr": False,
    }
    asked: dict[str, object] = {
        "Cmd": list(launch.command),
        "Entrypoint": list(launch.entrypoint),
        "User": launch.user,
        "WorkingDir": launch.working_dir,
        "StopSignal": launch.stop_signal,
        "Healthcheck": {} if options.healthcheck else {"Test": ["NONE"]},
        "Hostname": options.hostname,
        "NetworkingConfig": _networking(launch, mac_address),
        "MacAddress": mac_address,
        "Domainname": options.domainname,
        "Tty": options.tty,
        "OpenStdin": options.stdin_open,
        "ExposedPorts": {_engine_port(p.target, p.protocol): {} for p in launch.ports},
    }
    return fixed | {key: value for key, value in asked.items() if value}


def _networking(launch: Launch, mac_address: str) -> dict[str, object]:
    """The first of its networks: before API 1.44 the engine takes one (networks.join adds the others)."""
    if launch.network is None:
        return {}
    if launch.network.address:
        return {"EndpointsConfig": mesh.endpoint(launch.network, mac_address)}
    aliases = {"Aliases": list(launch.network.names)}
    endpoints = {name: aliases for name in network_names(launch)[:1]}
    return {"EndpointsConfig": endpoints} if endpoints else {}


def _network_mode(launch: Launch) -> str:
    if launch.partner:
        return f"{OTHERS_NETWORK}{launch.partner}"
    if launch.network is not None and launch.network.address:
        return launch.network.parent
    return launch.docker.network_mode or next(iter(network_names(launch)), "")


def _publishes(launch: Launch) -> bool:
    """The engine leads its host ports to the task; in the cluster's own network the host's rules do."""
    is_in_mesh = launch.network is not None and launch.network.address
    return not is_in_mesh and launch.docker.network_mode != "host"


def _host_config(
    launch: Launch, settings: DockerSettings, marks: Marks, log_driver: str
) -> dict[str, object]:
    options = launch.docker
    fixed: dict[str, object] = {
        "RestartPolicy": {"Name": "no"},  # that is the worker's business
        "Privileged": options.privileged,
        # Without an init most small programs ignore SIGTERM: the kernel withholds signals from a process 1
        # that has no handler for them.
        "Init": options.init,
        "ReadonlyRootfs": options.read_only,
        "SecurityOpt": _security(launch),
    }
    asked: dict[str, object] = {
        "NetworkMode": _network_mode(launch),
        "LogConfig": _log_config(settings, log_driver),
        "Dns": list(options.dns),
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
        "Mounts": [
            _mount(mount, marks)
            for mount in (*launch.mounts, *launch.own_mounts)
            if not (mount.exec or mount.create)
        ],
        # What Mounts has no word for before engine 27.
        "Tmpfs": {mount.target: _tmpfs(mount) for mount in launch.mounts if mount.exec},
        # In this form engines of all releases make a directory that is missing.
        "Binds": [_bind(mount) for mount in launch.mounts if mount.create],
        "PortBindings": _bindings(launch) if _publishes(launch) else {},
    }
    rights = {} if options.privileged else _capabilities(options)
    return fixed | rights | _limits(launch) | {key: value for key, value in asked.items() if value}


def _log_config(settings: DockerSettings, log_driver: str) -> dict[str, object]:
    """Empty: all of it is the engine's own."""
    if log_driver not in _BOUNDED_LOGS:
        return {}
    bounds = {"max-size": str(settings.log_file_bytes), "max-file": str(settings.log_files)}
    return {"Type": log_driver, "Config": bounds}


def _capabilities(options: DockerOptions) -> dict[str, object]:
    """Everything is dropped, and what the task has is named, so that nothing depends on the engine."""
    added = {allowed.capability(name) for name in options.cap_add}
    dropped = {allowed.capability(name) for name in options.cap_drop}
    if allowed.ALL in added:
        return {"CapAdd": [allowed.ALL], "CapDrop": sorted(dropped - {allowed.ALL})}
    kept = set() if allowed.ALL in dropped else set(allowed.CAPABILITIES)
    return {"CapAdd": sorted((kept | added) - dropped), "CapDrop": [allowed.ALL]}


def _limits(launch: Launch) -> dict[str, object]:
    limits: dict[str, object] = {}
    if launch.cpu_milli:
        shares = launch.cpu_milli * CPU_SHARES_PER_CORE // 1000
        limits["CpuShares"] = min(max(CPU_SHARES_MIN, shares), CPU_SHARES_MAX)
    if launch.cpu_max_milli:
        # Not NanoCpus: the engine refuses those above the host's cores, where a quota just is no limit.
        limits["CpuPeriod"] = CPU_PERIOD_US
        limits["CpuQuota"] = max(CPU_QUOTA_US_MIN, launch.cpu_max_milli * CPU_PERIOD_US // 1000)
    if launch.memory_bytes >= MEMORY_BYTES_MIN:
        limits["MemoryReservation"] = launch.memory_bytes
    limits["OomScoreAdj"] = oom_score.of_task(launch.memory_bytes)
    if launch.memory_limit_bytes:
        limits["Memory"] = launch.memory_limit_bytes
        # Memory and swap together: without memory_swap there is none.
        limits["MemorySwap"] = launch.memory_limit_bytes + launch.docker.memory_swap_bytes
    if launch.pids_limit:
        limits["PidsLimit"] = launch.pids_limit
    return limits


def _security(launch: Launch) -> list[str]:
    if launch.docker.privileged:
        return list(launch.docker.security_opt)
    asked = [word for word in launch.docker.security_opt if allowed.adds_rights(word)]
    if any(w.startswith(_NO_NEW_PRIVILEGES) for w in asked):
        return asked
    return [*asked, _NO_NEW_PRIVILEGES]


def _bind(mount: MountSpec) -> str:
    return f"{mount.source}:{mount.target}{':ro' if mount.read_only else ''}"


def _mount(mount: MountSpec, marks: Marks) -> dict[str, object]:
    body: dict[str, object] = {
        "Type": mount.type.value,
        "Target": mount.target,
        "ReadOnly": mount.read_only,
    }
    match mount.type:
        case MountType.VOLUME:
            body["Source"] = mount.source
            body["VolumeOptions"] = {"Labels": marks.volume_labels()}
        case MountType.BIND:
            body["Source"] = mount.source
        case MountType.TMPFS if mount.size_bytes:
            body["TmpfsOptions"] = {"SizeBytes": mount.size_bytes}
        case MountType.TMPFS:
            pass
        case MountType.SECRET | MountType.CONFIG:
            raise AssertionError("a launch has these as files, not as mounts")
    return body


def _tmpfs(mount: MountSpec) -> str:
    size = [f"size={mount.size_bytes}"] if mount.size_bytes else []
    return ",".join(["ro" if mount.read_only else "rw", "exec", *size])


def _bindings(launch: Launch) -> dict[str, list[dict[str, str]]]:
    bindings: dict[str, list[dict[str, str]]] = {}
    for port in launch.ports:
        bound = bindings.setdefault(_engine_port(port.target, port.protocol), [])
        bound.append({"HostIp": port.address, "HostPort": str(port.host)})
    return bindings


def _engine_port(target: int, protocol: str) -> str:
    return f"{target}/{protocol}"


def _device(text: str) -> dict[str, str]:
    """`/dev/x`, `/dev/x:/dev/y` or `/dev/x:/dev/y:rw`."""
    on_host, _, rest = text.partition(":")
    inside, _, rights = rest.partition(":")
    return {
        "PathOnHost": on_host,
        "PathInContainer": inside or on_host,
        "CgroupPermissions": rights or "rwm",
    }


def _gpus(text: str) -> list[dict[str, object]]:
    """`all`, a count, or ids with commas between them."""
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
