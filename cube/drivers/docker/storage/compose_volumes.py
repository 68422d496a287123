"""Find the volumes that Docker Compose has left on this host. The functions block."""

import contextlib
import itertools
import os
from collections.abc import Collection

import msgspec

from cube.data.specs.anonymous_volumes import clean_path
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import LABEL_CLUSTER, Raw
from cube.host.trees import scan
from cube.model.storage.operations import ANONYMOUS_NAME
from cube.model.units import whole_number
from cube.model.views.volumes import ComposeVolume

LABEL_PROJECT = "com.docker.compose.project"
LABEL_SERVICE = "com.docker.compose.service"
# Images that Compose has built have the two labels above, but only its containers have this one.
LABEL_NUMBER = "com.docker.compose.container-number"
LABEL_ONE_OFF = "com.docker.compose.oneoff"
HOST_NAME_CHARS = 12  # a container's default host name is the beginning of its id
ENTRIES_MAX = 1_000  # the most names in a volume that are searched for a host name


def compose_volumes(client: Client, project: str, names: Collection[str]) -> list[ComposeVolume]:
    """Return those of the named volumes that exist, and the project's anonymous ones with data."""
    volumes = {one["Name"]: one for one in client.volumes().get("Volumes") or ()}
    found = [_describe(client, volumes[name]) for name in sorted(names) if name in volumes]
    filters = {"label": [LABEL_NUMBER, f"{LABEL_PROJECT}={project}"]}
    for listed in client.containers(all=True, filters=filters):
        labels = listed["Labels"]
        if labels.get(LABEL_ONE_OFF) == "True" or LABEL_CLUSTER in labels:
            continue
        for mount in listed["Mounts"]:
            name = mount.get("Name", "")
            if name in volumes and name not in names and ANONYMOUS_NAME.fullmatch(name):
                volume = _describe(client, volumes[name])
                # A running program may write its data only when it stops, as Redis does.
                if volume.used_by or _may_hold_data(volumes[name]["Mountpoint"]):
                    found.append(_in_container(volume, listed, mount))
    return found


def _describe(client: Client, volume: Raw) -> ComposeVolume:
    name = volume["Name"]
    is_plain = volume["Driver"] == "local" and not volume.get("Options")
    if not is_plain or LABEL_CLUSTER in (volume.get("Labels") or {}):
        return ComposeVolume(name=name, can_be_adopted=False)
    listed = client.containers(all=True, filters={"volume": name})
    users = [one for one in listed if LABEL_CLUSTER not in (one["Labels"] or {})]
    active = (one for one in users if one["State"] in ("running", "paused", "restarting"))
    composed = [one for one in users if LABEL_NUMBER in (one["Labels"] or {})]
    entries = _first_entries(volume["Mountpoint"])
    namesake = next((one for one in composed if one["Id"][:HOST_NAME_CHARS] in entries), None)
    return ComposeVolume(
        name=name,
        used_by=tuple(sorted(map(_name_of, active))),
        has_containers=bool(composed),
        service="" if namesake is None else namesake["Labels"].get(LABEL_SERVICE, ""),
        host_name="" if namesake is None else namesake["Id"][:HOST_NAME_CHARS],
    )


def _in_container(volume: ComposeVolume, listed: Raw, mount: Raw) -> ComposeVolume:
    labels = listed["Labels"]
    return msgspec.structs.replace(
        volume,
        service=labels.get(LABEL_SERVICE, ""),
        slot=(whole_number(labels[LABEL_NUMBER]) or 1) - 1,
        target=clean_path(mount["Destination"]),
    )


def _first_entries(directory: str) -> str:
    """Return the names in the top two levels, where RabbitMQ has `mnesia/rabbit@HOST`."""
    names = _names_in(directory, "")
    inner = (name for parent in names for name in _names_in(directory, parent))
    return " ".join(itertools.islice(itertools.chain(names, inner), ENTRIES_MAX))


def _names_in(top: str, path: str) -> list[str]:
    with contextlib.suppress(OSError), scan(top, path) as entries:
        return [entry.name for entry in itertools.islice(entries, ENTRIES_MAX)]
    return []


def _may_hold_data(directory: str) -> bool:
    try:
        with os.scandir(directory) as entries:
            return any(True for _ in entries)
    except OSError:
        return True


def compose_users(client: Client, name: str) -> tuple[str, ...]:
    """Return the names of Docker Compose's running containers that mount the volume."""
    users = client.containers(filters={"volume": name, "label": LABEL_NUMBER})
    return tuple(sorted(_name_of(one) for one in users if LABEL_CLUSTER not in one["Labels"]))


def _name_of(listed: Raw) -> str:
    # A linked container also has names such as /web/db.
    return str(min(listed["Names"] or [listed["Id"]], key=len)).lstrip("/")
