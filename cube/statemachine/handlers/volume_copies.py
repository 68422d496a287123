"""Keep Storage.data, which maps volumes to Docker volumes, consistent with volumes and nodes.

A volume without an entry in Storage.data is mounted under its plain name, and its backups are filed
under the node's id. That default could expose outdated data or mix up two volumes' backups. In such
cases, a *placeholder* entry points to a Docker volume that does not exist yet, so Docker creates an
empty one.
"""

from collections import Counter
from collections.abc import Collection

import msgspec

from cube.data.volumes.claims import everywhere_claims
from cube.model.ids import NodeId
from cube.model.storage.operations import SET_ASIDE_MAX, SetAsideCopy, VolumeData, data_key
from cube.model.storage.requests import OperationKind
from cube.statemachine.draft import Draft


def put_data(draft: Draft, data: VolumeData) -> None:
    records = {**draft.storage.data, data_key(data.node_id, data.name): data}
    draft.storage = msgspec.structs.replace(draft.storage, data=dict(sorted(records.items())))


def drop_backups(draft: Draft, name: str = "") -> None:
    """Forget the last backup of each volume called `name`, so that a new backup is due.

    If `name` is empty, do this for all volumes.
    """
    records = {
        key: msgspec.structs.replace(data, backup=None) if name in ("", data.name) else data
        for key, data in draft.storage.data.items()
    }
    draft.storage = msgspec.structs.replace(draft.storage, data=records)


def put_placeholder(draft: Draft, node_id: NodeId, name: str, unique: str) -> None:
    """Ensure that the next task to mount the volume on this node gets a new, empty volume."""
    series = f"{node_id}.{unique}"
    copy_id = f"{unique}-new"
    put_data(draft, VolumeData(node_id=node_id, name=name, series=series, copy_id=copy_id))


def set_aside(draft: Draft, copy: SetAsideCopy) -> None:
    copies = [*draft.storage.set_aside, copy]
    if len(copies) > SET_ASIDE_MAX:
        # The writes that a failover gave up exist nowhere else, so their record is dropped last.
        others = (one for one in copies if one.replaced_by is not OperationKind.FAILOVER)
        if oldest := next(others, None):
            copies.remove(oldest)
        else:
            # The record of an original keeps tasks from mounting it under its plain name.
            counts = Counter(one.name for one in copies)
            copies.remove(max(copies, key=lambda one: (bool(one.copy_id), counts[one.name])))
    draft.storage = msgspec.structs.replace(draft.storage, set_aside=tuple(copies))


def hand_over(draft: Draft, name: str, source: NodeId, target: NodeId) -> None:
    """Reassign a Docker volume from `source` to `target`, for example after a host rejoins."""
    data = msgspec.structs.replace(draft.storage.data_of(source, name), node_id=target)
    put_data(draft, data)
    current = (target, data.engine_name)
    kept = tuple(
        one for one in draft.storage.set_aside if (one.node_id, one.engine_name) != current
    )
    draft.storage = msgspec.structs.replace(draft.storage, set_aside=kept)


def keep_moved_copies(draft: Draft, name: str) -> None:
    """Stop the copies left by this volume's moves from expiring; they may be the newest data."""
    end_reuse(draft, name)
    copies = tuple(
        msgspec.structs.replace(copy, is_kept=True) if copy.name == name and copy.expires else copy
        for copy in draft.storage.set_aside
    )
    if copies != draft.storage.set_aside:
        draft.storage = msgspec.structs.replace(draft.storage, set_aside=copies)


def end_reuse(draft: Draft, name: str) -> None:
    """Forbid standbys to overwrite or delete the volume's set-aside copies.

    Call this when the current copy is replaced by one that may lack some of their data.
    """
    copies = tuple(
        msgspec.structs.replace(copy, is_reusable=False, stands_in_for="")
        if copy.name == name
        else copy
        for copy in draft.storage.set_aside
    )
    if copies != draft.storage.set_aside:
        draft.storage = msgspec.structs.replace(draft.storage, set_aside=copies)


def prune(draft: Draft, recorded: Collection[tuple[NodeId, str]]) -> None:
    """Drop the unneeded records of Docker volumes.

    `recorded` holds the node and name of every Volume record. A record is kept if a Volume refers
    to it, if it describes data on a node's disk, or if it is a placeholder that is still needed.
    """
    storage = draft.storage
    if not storage.data and not storage.set_aside:
        return
    aside = tuple(copy for copy in storage.set_aside if draft.node(copy.node_id) is not None)
    in_use = {
        key: data
        for key, data in storage.data.items()
        if (data.node_id, data.name) in recorded
        or (data.must_exist and draft.node(data.node_id) is not None)
    }
    hidden = {(copy.node_id, copy.name) for copy in aside if copy.engine_name == copy.name}
    hidden |= {
        (node_id, name)
        for standby in storage.standbys
        for node_id, name, copy_id in standby.docker_volumes()
        if not copy_id
    }
    series = {(data.series, data.name) for data in in_use.values()}
    mounted = everywhere_claims(draft.base)

    def is_needed_placeholder(data: VolumeData) -> bool:
        place = data.node_id, data.name
        is_needed = place in hidden or place in series or data.name in mounted
        is_watched = data.name in mounted and bool(data.contents)
        is_needed = is_watched or (is_needed and bool(data.copy_id))
        return is_needed and draft.node(data.node_id) is not None

    kept = {
        key: one for key, one in storage.data.items() if key in in_use or is_needed_placeholder(one)
    }
    if (len(kept), len(aside)) != (len(storage.data), len(storage.set_aside)):
        draft.storage = msgspec.structs.replace(storage, data=kept, set_aside=aside)
