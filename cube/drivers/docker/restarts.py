"""Start a task's next attempt in the container of its last one, as Docker's restart policy does.

The container is renamed for each attempt. It is replaced only if it no longer fits the task, as
when the container whose network it shared is gone. The new one then gets its anonymous volumes.
A task's first container likewise gets the scratch volumes of the task that it follows.
"""

import contextlib
from collections.abc import Callable

import docker.errors
import msgspec

from cube.data.specs.anonymous_volumes import clean_path
from cube.drivers.docker import containers, networks
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.engine.failures import refusal
from cube.drivers.docker.labels import (
    NodeLabels,
    Raw,
    awaits_restart,
    container_name,
    restarting_name,
)
from cube.drivers.docker.mounts import anonymous_mounts
from cube.drivers.docker.storage.contents import is_written, scratch_volumes
from cube.drivers.docker.storage.image_checks import blocks_engine, check_container
from cube.drivers.docker.storage.volumes import declared_paths
from cube.model.errors import DriverFailed
from cube.model.launch import Launch, Observation

# The parts of HostConfig that can change within a task.
_CHANGING = ("NetworkMode", "PortBindings", "Dns")


def start(
    client: Client,
    node_labels: NodeLabels,
    launch: Launch,
    config: Raw,
    *,
    is_first: bool,
    session: containers.Attachable | None,
    before_start: Callable[[Launch, str], None],
) -> Observation:
    """Start the attempt unless it has already started, and return its state.

    `is_first` means that the task has no containers yet. See also containers.start().
    """
    found = [] if is_first else containers.attempts_so_far(client, node_labels, launch)
    older = [one for one in found if one.attempt < launch.attempt]
    last = next((one for one in reversed(found) if not one.is_unstarted), None)
    if session is None and last and (inspected := containers.inspect(client, last.id)):
        if last.attempt == launch.attempt and not awaits_restart(inspected):
            return containers.observe(client, node_labels, launch.task_id, launch.attempt)
        if not last.is_kept and fits(inspected, config) and _is_safe(client, inspected, launch):
            _restart(client, inspected, launch, config, before_start)
            return containers.observe(client, node_labels, launch.task_id, launch.attempt)
        if last not in older:
            older.append(msgspec.structs.replace(last, attempt=launch.attempt - 1))
        config = _with_volumes(config, _written_volumes(client, inspected))
    elif launch.follows and (scratch := scratch_volumes(client, node_labels, launch.follows)):
        declared = declared_paths(client, launch, config["Image"]) or set()
        config = _with_volumes(config, {path: scratch[path] for path in scratch.keys() & declared})
    return containers.start(
        client, node_labels, launch, config, older=older, session=session, before_start=before_start
    )


def fits(inspected: Raw, config: Raw) -> bool:
    """Return True if an exited container can stand in for the one that `config` would create."""
    has, wants = inspected["HostConfig"], config["HostConfig"]
    # An update in place changes the version, and nothing else about the container.
    variables = {one for one in config["Env"] if not one.startswith("CUBE_JOB_VERSION=")}
    sources = {one.get("Source") for one in has.get("Mounts") or ()}
    sources.update(anonymous_mounts(inspected).values())
    return (
        inspected["State"]["Status"] == "exited"
        and all((has.get(key) or None) == wants[key] for key in _CHANGING if key in wants)
        and set(wants["SecurityOpt"]) <= set(has.get("SecurityOpt") or ())
        and variables <= set(inspected["Config"]["Env"] or ())
        and all(one.get("Source") in sources for one in wants.get("Mounts", ()))
    )


def _is_safe(client: Client, inspected: Raw, launch: Launch) -> bool:
    """Check the files that the task may have changed, an application's as strictly as its image."""
    if not launch.app:
        return not blocks_engine(client, inspected["Id"])
    try:
        volumes = [one for one in launch.mounts if one.is_engine_volume]
        check_container(client, inspected["Id"], inspected["Config"].get("Volumes") or (), volumes)
    except DriverFailed, docker.errors.APIError:
        return False
    return True


def _restart(
    client: Client,
    inspected: Raw,
    launch: Launch,
    config: Raw,
    before_start: Callable[[Launch, str], None],
) -> None:
    id_ = inspected["Id"]
    name = restarting_name(launch, inspected)
    if inspected["Name"] != f"/{name}":
        client.rename(id_, name)
    if endpoints := config.get("NetworkingConfig", {}).get("EndpointsConfig"):
        _reconnect(client, inspected, endpoints)
        networks.join(client, id_, launch)
    before_start(launch, id_)
    client.start(id_)
    with contextlib.suppress(docker.errors.APIError):  # the longer name works too
        client.rename(id_, container_name(launch.task_name, launch.task_id, launch.attempt))


def _reconnect(client: Client, inspected: Raw, endpoints: Raw) -> None:
    """Replace the container's endpoints, because their networks may have been created anew."""
    for network in inspected["NetworkSettings"]["Networks"] or ():
        with contextlib.suppress(docker.errors.APIError):
            client.disconnect_container_from_network(inspected["Id"], network, force=True)
    for network, endpoint in endpoints.items():
        # The SDK's method cannot take an endpoint as it is given at creation.
        response = client.post(
            f"{client.base_url}/v{client.api_version}/networks/{network}/connect",
            json={"Container": inspected["Id"], "EndpointConfig": endpoint},
            timeout=client.timeout,
        )
        if not response.ok:
            raise refusal(response.status_code, response.text)


def _written_volumes(client: Client, inspected: Raw) -> dict[str, str]:
    """Return the container's written volumes by path. Its slot may not have adopted them yet."""
    mounts = anonymous_mounts(inspected).items()
    return {target: name for target, name in mounts if is_written(client, inspected, name)}


def _with_volumes(config: Raw, volumes: dict[str, str]) -> Raw:
    """Add Docker volumes, given by path, except where the config mounts something else."""
    host_config = config["HostConfig"]
    mounted = [
        *(mount["Target"] for mount in host_config.get("Mounts", ())),
        *(bind.split(":")[1] for bind in host_config.get("Binds", ())),
        *host_config.get("Tmpfs", ()),
    ]
    binds = [
        f"{name}:{target}"
        for target, name in sorted(volumes.items())
        if target not in map(clean_path, mounted) and ":" not in target
    ]
    return {
        **config,
        "HostConfig": host_config | {"Binds": [*host_config.get("Binds", ()), *binds]},
    }
