"""Keep `docker volume prune` from deleting the volumes that no task mounts.

Docker spares only the volumes of containers, and `docker system prune` removes stopped containers
first. Each node therefore runs one *keeper*, which mounts its copies and sleeps. It outlives the agent.
"""

import contextlib
import threading
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import docker.errors

from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.labels import LABEL_CLUSTER
from cube.host import entropy

LABEL_KEEPER = "cube.keeper"  # the value is the id of its node
PREFIX = "cube-keeper-"
SLEEP_S = 2**31 - 1

Raw = dict[str, Any]

_lock = threading.Lock()
# Docker creates a missing volume for a new container, so no new keeper may mount one of these.
_deleting: list[str] = []


def is_keeper(listed: Raw) -> bool:
    """Return True for a keeper in Docker's list. The label alone could come from a task's image."""
    is_named = any(name.startswith(f"/{PREFIX}") for name in listed.get("Names") or ())
    return is_named and LABEL_KEEPER in (listed.get("Labels") or {})


def keep(client: Client, cluster_id: str, node_id: str, image: str, names: Collection[str]) -> None:
    """Make the node's keeper mount those of the volumes that exist. It ends if there are none."""
    labels = {LABEL_CLUSTER: cluster_id, LABEL_KEEPER: node_id}
    filters = {"label": [f"{key}={value}" for key, value in labels.items()]}
    with _lock:
        keepers = list(filter(is_keeper, client.containers(all=True, filters=filters)))
        listed = (client.volumes().get("Volumes") or ()) if names else ()
        wanted = {volume["Name"] for volume in listed}.intersection(names).difference(_deleting)
        if [(one["State"], _mounted(one)) for one in keepers] != [("running", wanted)]:
            _replace(client, keepers, labels, image, wanted)


@contextlib.contextmanager
def releasing(client: Client, name: str) -> Iterator[None]:
    """Take a volume from its keeper for as long as it takes to delete it."""
    with _lock:
        _deleting.append(name)
    try:
        _release(client, name)
        yield
    finally:
        with _lock:
            _deleting.remove(name)


def _release(client: Client, name: str) -> None:
    with _lock:
        for keeper in filter(is_keeper, client.containers(all=True, filters={"volume": name})):
            labels = {key: keeper["Labels"][key] for key in (LABEL_CLUSTER, LABEL_KEEPER)}
            _replace(client, [keeper], labels, keeper["ImageID"], _mounted(keeper) - {name})


def _mounted(keeper: Raw) -> set[str]:
    return {mount["Name"] for mount in keeper["Mounts"]}


def _replace(
    client: Client, old: Iterable[Raw], labels: dict[str, str], image: str, names: set[str]
) -> None:
    """Start the new keeper before the old ones end, so that no volume is ever without one."""
    if names:
        name = f"{PREFIX}{entropy.short_id()}"
        client.create_container_from_config(_config(labels, image, names), name)  # type: ignore[no-untyped-call]
        client.start(name)
    for keeper in old:
        with contextlib.suppress(docker.errors.NotFound):
            client.remove_container(keeper["Id"], force=True)


def _config(labels: dict[str, str], image: str, names: set[str]) -> Raw:
    mounts = [
        {
            "Type": "volume",
            "Source": name,
            "Target": f"/volumes/{number}",
            "ReadOnly": True,
            "VolumeOptions": {"NoCopy": True},
        }
        for number, name in enumerate(sorted(names))
    ]
    return {
        "Image": image,
        "Entrypoint": ["/bin/sleep", str(SLEEP_S)],
        "Env": ["LD_LIBRARY_PATH=/lib"],
        "Labels": labels,
        "StopSignal": "SIGKILL",
        "HostConfig": {
            "Mounts": mounts,
            "RestartPolicy": {"Name": "always"},
            "ReadonlyRootfs": True,
            "NetworkMode": "none",
            "CapDrop": ["ALL"],
            "SecurityOpt": ["no-new-privileges"],
            "LogConfig": {"Type": "none"},
        },
    }
