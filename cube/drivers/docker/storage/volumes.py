"""List, claim and remove the named volumes that this cluster created."""

import contextlib
from collections.abc import Mapping

import docker.errors
import msgspec

from cube.data.specs.anonymous_volumes import clean_path, is_within
from cube.drivers.docker import containers, image_store
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import (
    KEPT_PREFIX,
    LABEL_APP,
    LABEL_CLUSTER,
    LABEL_TASK,
    IsAdopted,
    NodeLabels,
    Raw,
)
from cube.drivers.docker.storage import keeper
from cube.drivers.docker.storage.compose_volumes import compose_users
from cube.drivers.docker.storage.contents import contents_of
from cube.model.diagnostics.refusals import VOLUME_MISSING
from cube.model.errors import DriverFailed
from cube.model.job import MountType
from cube.model.launch import Launch
from cube.model.security import privileges as allowed
from cube.model.storage.memory_stores import SERVER_DIRECTORIES, data_directory
from cube.model.storage.operations import ANONYMOUS_NAME, Contents

VOLUMES_MAX = 10_000  # maximum number of volumes reported per engine


def volume_names(client: Client, node_labels: NodeLabels) -> list[str]:
    found = client.volumes().get("Volumes") or []
    own = (one for one in found if node_labels.owns_volume(one["Name"], one.get("Labels") or {}))
    return sorted(str(volume["Name"]) for volume in own)[:VOLUMES_MAX]


def created_by(client: Client, cluster_id: str) -> set[str]:
    """Return the volumes that a cluster created, but none that it took over.

    Anonymous volumes have no label, and are found only while their first container exists.
    """
    filters = {"label": f"{LABEL_CLUSTER}={cluster_id}"}
    names = {volume["Name"] for volume in client.volumes(filters).get("Volumes") or ()}
    for listed in client.containers(all=True, filters=filters):
        requested = client.inspect_container(listed["Id"])["HostConfig"].get("Mounts") or ()
        mounted = {mount.get("Name", "") for mount in listed["Mounts"]}
        mounted -= {mount.get("Source") for mount in requested}
        names.update(filter(ANONYMOUS_NAME.fullmatch, mounted))
    return names


def remove_all(client: Client, node_labels: NodeLabels) -> list[str]:
    """Remove the cluster's unused volumes, and return the names of all volumes that remain."""
    for name in volume_names(client, node_labels):
        with contextlib.suppress(docker.errors.APIError):  # a container uses it
            client.remove_volume(name)
    return sorted(volume["Name"] for volume in client.volumes().get("Volumes") or ())


def engine_names(launch: Launch) -> list[str]:
    """Return the names that the task's volumes have in the engine."""
    mounts = (mount for mount in launch.mounts if mount.type is MountType.VOLUME)
    return sorted({launch.copy_of(mount.source).engine_name for mount in mounts})


def declared_paths(client: Client, launch: Launch, image: str) -> set[str] | None:
    """Return the paths of the task's anonymous volumes, or None if the image is not on the engine."""
    if (inspected := image_store.inspect(client, image)) is None:
        return None
    config = inspected.get("Config") or {}
    declared = {
        clean_path(path) for path in (*(config.get("Volumes") or ()), *launch.docker.volumes)
    }
    commands = [*launch.entrypoint, *launch.command]
    commands += [*(config.get("Entrypoint") or ()), *(config.get("Cmd") or ())]
    directory = data_directory(commands, launch.working_dir or config.get("WorkingDir") or "")
    if directory and not any(is_within(directory, [path]) for path in declared):
        declared.add(directory)
    return declared


def only_declared(client: Client, launch: Launch, image: str) -> Launch:
    """Leave out the slot's anonymous volumes that are not declared, and ask for the missing ones."""
    if (declared := declared_paths(client, launch, image)) is None:
        return launch
    copies = launch.volume_copies
    dropped = {name for name, copy in copies.items() if copy.target and copy.target not in declared}
    mounted = [mount.target for mount in launch.mounts]
    needed = {
        path for path in declared.intersection(SERVER_DIRECTORIES) if not is_within(path, mounted)
    }
    volumes = tuple(dict.fromkeys((*launch.docker.volumes, *sorted(needed))))
    return msgspec.structs.replace(
        launch,
        docker=msgspec.structs.replace(launch.docker, volumes=volumes),
        mounts=tuple(
            mount
            for mount in launch.mounts
            if mount.type is not MountType.VOLUME or mount.source not in dropped
        ),
        volume_copies={name: copy for name, copy in copies.items() if name not in dropped},
    )


def check_copies(client: Client, launch: Launch) -> None:
    """Raise DriverFailed if a volume lacks the data that it should hold, or Compose is using it.

    The engine would silently create a missing volume, and a database would initialise an empty one.
    """
    for name, copy in launch.volume_copies.items():
        expected = max(copy.expected, Contents.EMPTY if copy.must_exist else Contents.ABSENT)
        found = contents_of(client, copy.engine_name) if expected else None
        if found is not None and found < expected:
            raise DriverFailed(
                VOLUME_MISSING,
                f"the data of volume {name} should be in the Docker volume {copy.engine_name}, "
                f"which {'is empty' if found else 'does not exist on this node'}; "
                f"`cube why {launch.job}` shows how to get it back",
                transient=False,
            )
        if copy.must_exist and (users := compose_users(client, copy.engine_name)):
            raise DriverFailed(
                "not_allowed",
                f"Docker Compose's container {users[0]} is using volume {name}; "
                "run `docker compose down` on this node, without --volumes",
                transient=False,
            )


def check_owned_by_cluster(client: Client, node_labels: NodeLabels, launch: Launch) -> None:
    """Raise DriverFailed if one of the task's volumes exists but was not created by this cluster.

    Such a volume may hold another program's data, or map a host directory.
    """
    for name in engine_names(launch):
        try:
            labels = client.inspect_volume(name).get("Labels") or {}
        except docker.errors.NotFound:
            continue
        if not node_labels.owns_volume(name, labels):
            raise DriverFailed(
                "not_allowed",
                f"volume {name} was not created by this cluster, and this node "
                f"{allowed.denial_message(['volumes'])}",
                transient=False,
            )


def claim(client: Client, node_labels: NodeLabels, launch: Launch) -> None:
    """Create the volumes that the launch spec claims, and label each with its application.

    Raise DriverFailed if a claimed volume exists but was not created for that application.
    """
    check_copies(client, launch)
    for name, app in launch.volume_claims.items():
        engine_name = launch.copy_of(name).engine_name
        wanted = {**node_labels.volume_labels(), LABEL_APP: app}
        try:
            volume = client.inspect_volume(engine_name)
        except docker.errors.NotFound:
            volume = client.create_volume(engine_name, labels=wanted)
        labels = volume.get("Labels") or {}
        if app == launch.app and not wanted.items() <= labels.items():
            raise DriverFailed(
                "not_allowed",
                f"volume {name} was not created for application {app}; use another name, "
                f"or ask an operator to run `cube app assign {app} volume={name}`",
                transient=False,
            )


def delete_volume(client: Client, name: str, is_adopted: IsAdopted) -> None:
    """Delete an engine volume, first deleting the containers that are kept only for their logs.

    A slot's last finished task is kept indefinitely, so its container would block the deletion
    forever. Only containers that mount the volume are deleted, and none are deleted if any other
    kind of container mounts it too.
    """
    listed = client.containers(all=True, filters={"volume": name})
    users = [user for user in listed if not keeper.is_keeper(user)]
    if not all(map(_is_kept, users)):
        client.remove_volume(name)  # raises the engine's own error
        return
    with keeper.releasing(client, name):
        for user in users:
            containers.delete(client, user["Id"], lambda one: one == name or is_adopted(one))
        client.remove_volume(name)


def _is_kept(listed: Raw) -> bool:
    is_named = any(name.startswith(f"/{KEPT_PREFIX}") for name in listed.get("Names") or ())
    return is_named and LABEL_TASK in (listed.get("Labels") or {}) and listed["State"] != "running"


def is_created_for(app: str, name: str, labels: Mapping[str, str]) -> bool:
    """Return True if `app` is empty or has created the volume. An anonymous volume has no label."""
    return app in ("", labels.get(LABEL_APP)) or ANONYMOUS_NAME.fullmatch(name) is not None


def remove_volume(client: Client, node_labels: NodeLabels, name: str, app: str) -> bool:
    """Remove one of this cluster's volumes. See cube.ports.volumes.VolumeStore.

    The engine itself rejects the removal if a container uses the volume.
    """
    try:
        labels = client.inspect_volume(name).get("Labels") or {}
        if not (node_labels.owns_volume(name, labels) and is_created_for(app, name, labels)):
            return False
        delete_volume(client, name, node_labels.is_adopted)
    except docker.errors.NotFound:
        return False
    except docker.errors.APIError as error:
        if error.status_code != 409:
            raise
        raise DriverFailed(
            "volume_in_use", f"volume {name} is still used by a container", transient=True
        ) from None
    return True
