"""Find the volumes that Docker Compose has left on this host. The functions block."""

from __future__ import annotations

import os
from collections.abc import Collection

from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import LABEL_CLUSTER, LABEL_TASK, Raw
from cube.model.storage.anonymous import ANONYMOUS_NAME, clean_path, is_same_name
from cube.model.units import whole_number
from cube.model.views.volumes import ComposeVolume

LABEL_PROJECT = "com.docker.compose.project"
LABEL_SERVICE = "com.docker.compose.service"
LABEL_NUMBER = "com.docker.compose.container-number"
LABEL_ONE_OFF = "com.docker.compose.oneoff"


def compose_volumes(client: Client, project: str, names: Collection[str]) -> list[ComposeVolume]:
    """Return the unlabelled volumes among `names`, and the project's anonymous ones with data."""
    found = []
    for volume in client.volumes().get("Volumes") or ():
        name, labels = volume["Name"], volume.get("Labels") or {}
        is_plain = volume["Driver"] == "local" and not volume.get("Options")
        if name in names and LABEL_CLUSTER not in labels:
            found.append(
                ComposeVolume(name=name, is_local=is_plain, used_by=compose_users(client, name))
            )
    for listed in client.containers(all=True, filters={"label": LABEL_NUMBER}):
        labels = listed["Labels"]
        is_service = labels.get(LABEL_ONE_OFF) != "True" and LABEL_TASK not in labels
        if is_service and is_same_name(labels.get(LABEL_PROJECT, ""), project):
            found += _anonymous(client, listed)
    return found


def _anonymous(client: Client, listed: Raw) -> list[ComposeVolume]:
    labels = listed["Labels"]
    return [
        ComposeVolume(
            name=name,
            service=labels.get(LABEL_SERVICE, ""),
            slot=(whole_number(labels[LABEL_NUMBER]) or 1) - 1,
            target=clean_path(mount["Destination"]),
            used_by=compose_users(client, name),
        )
        for mount in listed["Mounts"]
        if ANONYMOUS_NAME.fullmatch(name := mount.get("Name", ""))
        # A running program may write its data only when it stops, as Redis does.
        and (listed["State"] == "running" or _may_hold_data(client, name))
    ]


def _may_hold_data(client: Client, name: str) -> bool:
    volume = client.inspect_volume(name)
    try:
        with os.scandir(volume["Mountpoint"]) as entries:
            return any(True for _ in entries)
    except OSError:
        return True


def compose_users(client: Client, name: str) -> tuple[str, ...]:
    """Return the names of Docker Compose's running containers that mount the volume."""
    users = client.containers(filters={"volume": name, "label": LABEL_NUMBER})
    return tuple(
        sorted(one["Names"][0].lstrip("/") for one in users if LABEL_TASK not in one["Labels"])
    )
