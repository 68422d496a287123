"""API views of volumes. See cube.model.views for the conventions."""

from __future__ import annotations

import msgspec


class VolumeView(msgspec.Struct, frozen=True, kw_only=True):
    """A slot's volume and the node that holds it.

    `tasks` lists the slot's tasks that have not ended. `lost` is true if the node was removed, in
    which case the slot waits until the volume is recovered.
    """

    name: str
    node_id: str
    node_name: str
    node_status: str
    job: str
    group: str
    slot: int
    tasks: tuple[str, ...]
    created_at: str | None
    lost: bool = False


class NodeVolumeView(msgspec.Struct, frozen=True, kw_only=True):
    """A volume that the cluster created on a node's disk.

    `claims` lists the slots and groups whose data the volume holds. A volume without claims may be
    removed on request.
    """

    name: str
    claims: tuple[str, ...]


class NodeVolumes(msgspec.Struct, frozen=True, kw_only=True):
    node: str
    items: tuple[NodeVolumeView, ...]


class VolumeRemoved(msgspec.Struct, frozen=True, kw_only=True):
    node: str
    name: str


class VolumeRecovered(msgspec.Struct, frozen=True, kw_only=True):
    """The result of recovering a lost volume.

    `node` is the node that now holds the data, or null if the volume starts empty. `jobs` lists the
    jobs that were waiting for the volume.
    """

    name: str
    node: str | None
    jobs: tuple[str, ...]
    index: int
