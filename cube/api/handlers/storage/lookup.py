"""Resolve references to volumes and their backups."""

from collections.abc import Mapping, Sequence

from cube.api.errors import Problem, did_you_mean
from cube.api.lookup import CANDIDATES_MAX, shown
from cube.api.render import rfc3339
from cube.api.render_volumes import set_aside_view
from cube.data.explain.failures import describe_set_aside
from cube.data.volumes.claims import all_volumes, node_name, records_named, unassigned_copies
from cube.data.volumes.sets import VolumeSet, set_of, set_or_alone
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.storage.operations import SetAsideCopy, VolumeData, engine_name
from cube.model.storage.repository import ADDRESS_EXAMPLE
from cube.model.storage.volumes import is_host_directory
from cube.model.units import format_time
from cube.ports.volumes import VolumeSnapshot

NEW_VOLUME_MS = 7 * 24 * 3_600_000  # a volume is new until its backups span this long


def find_volume(state: ClusterState, reference: str) -> tuple[VolumeData, VolumeSet]:
    """Find a volume and its volume set by `NAME` or `NAME@NODE`, even on a removed node.

    Raise Problem if the volume is unknown, ambiguous, set aside or a host directory.
    """
    name, _, node = reference.partition("@")
    if is_host_directory(name):
        raise Problem(
            "refused",
            f"{shown(name)} is a host directory, which Cube cannot move or back up",
            hint="keep the data in a named volume",
        )
    records = records_named(state, name)
    if not records:
        for copy in state.storage.set_aside:
            if name == copy.reference and node in ("", state.name_of_node(copy.node_id)):
                what, hint = describe_set_aside(set_aside_view(state, copy))
                raise Problem("refused", what, hint=hint)
        _refuse_standby_copy(state, name)
        known = {volume.name for volume in all_volumes(state)}
        # A compose project prefixes the names of its volumes with its own.
        prefixed = sorted(one for one in known if one.endswith(f"_{name}"))[:CANDIDATES_MAX]
        hint = f"did you mean {' or '.join(prefixed)}?" if prefixed else did_you_mean(name, known)
        hint = hint or "cube volume ls"
        raise Problem("not_found", f"no task has used a volume named {shown(name)}", hint=hint)
    if not node:  # a volume that no job mounts any more does not make the name ambiguous
        records = [record for record in records if not record.is_retired] or records
    places = {record.node_id: node_name(state, record.node_id, name) for record in records}
    node_id = choose_node(name, node, places)
    volume_set = set_of(state, node_id, name)
    assert volume_set is not None, "every record belongs to a set"
    return state.storage.data_of(node_id, name), volume_set


def find_any_volume(state: ClusterState, reference: str) -> tuple[VolumeData, VolumeSet]:
    """Like find_volume, but also find a volume that no job has mounted yet."""
    name, _, node = reference.partition("@")
    nodes = [data.node_id for data in unassigned_copies(state) if data.name == name]
    places = {one: state.name_of_node(one) for one in nodes}
    is_meant = node in (*places, *places.values()) or not records_named(state, name)
    if not places or not is_meant:
        return find_volume(state, reference)
    node_id = choose_node(name, node, places)
    return state.storage.data_of(node_id, name), set_or_alone(state, node_id, name)


def _refuse_standby_copy(state: ClusterState, name: str) -> None:
    """Raise Problem if `name` is one of a standby's Docker volumes."""
    for standby in state.storage.standbys:
        for node_id, volume, copy_id in standby.docker_volumes():
            if name == engine_name(volume, copy_id):
                raise Problem(
                    "refused",
                    f"{name} belongs to the standby of volume {volume}, and Cube cannot open it",
                    hint=f"docker volume inspect {name}    on {state.name_of_node(node_id)}, to find "
                    "its files, which may be inconsistent",
                )


def choose_node(name: str, node: str, places: Mapping[NodeId, str]) -> NodeId:
    """Return the id of `node`, or of the only node with the volume if `node` is empty.

    `places` has the names of the nodes with the volume. Raise Problem unless exactly one matches.
    """
    matches = [node_id for node_id, place in places.items() if node in ("", place, node_id)]
    if len(matches) != 1:
        # A new node may have the name of a removed one.
        is_distinct = len(set(places.values())) == len(places)
        choices = sorted(
            f"{name}@{place}" for place in (places.values() if is_distinct else places)
        )
        hint = f"use {' or '.join(choices[:CANDIDATES_MAX])}"
        if matches:
            raise Problem("ambiguous", f"{len(matches)} nodes have a volume {name}", hint=hint)
        raise Problem("not_found", f"there is no volume {name} on {shown(node)}", hint=hint)
    return matches[0]


def find_set_aside(state: ClusterState, reference: str, node: str) -> SetAsideCopy | None:
    """Find set-aside data by `NAME` or `NAME@NODE`. Return None if no such data has this name.

    Raise Problem if it is not on `node`, or if several nodes have it and none is named.
    """
    name, _, at = reference.partition("@")
    copies = [
        one
        for one in state.storage.set_aside
        if one.reference == name and one.node_id in state.nodes
    ]
    matches = [
        one for one in copies if {at, node} <= {"", one.node_id, state.name_of_node(one.node_id)}
    ]
    if copies and len(matches) != 1:
        places = sorted(state.name_of_node(one.node_id) for one in copies)[:CANDIDATES_MAX]
        hint = " or ".join(f"{name}@{place}" for place in places)
        if matches:
            raise Problem("ambiguous", f"{len(matches)} nodes have {name}", hint=hint)
        raise Problem("refused", f"{name} can be opened only on its own node", hint=hint)
    return matches[0] if matches else None


def require_repository(state: ClusterState) -> None:
    if not state.settings.volumes.repository:
        raise Problem(
            "refused",
            "the cluster has no backup repository",
            hint=f"cube cluster settings volume_repository={ADDRESS_EXAMPLE}",
        )


def require_plain_default(
    state: ClusterState, snapshots: Sequence[VolumeSnapshot], data: VolumeData, reference: str
) -> None:
    """Raise Problem if the volume has lately started afresh, and its earlier data has a backup.

    Its own backups may then hold nothing but a newly initialised database.
    """
    name = data.name
    nodes = {record.node_id for record in records_named(state, name)}
    in_use = {data.series, *(state.storage.data_of(node_id, name).series for node_id in nodes)}
    ordered = sorted(snapshots, key=lambda snapshot: snapshot.at_ms)
    own = [one for one in ordered if one.series.get(name) == data.series]
    earlier = [
        one
        for one in ordered
        if one.series.get(name) not in in_use and not (own and one.at_ms > own[0].at_ms)
    ]
    if not own or not earlier or own[-1].at_ms - own[0].at_ms > NEW_VOLUME_MS:
        return
    newest = max(own, key=lambda one: one.reach_ms)
    choices = (
        (earlier[-1].id[:8], "its earlier data", earlier[-1].at_ms),
        (rfc3339(newest.wal.last_ms) or newest.id[:8], "its newest backup", newest.reach_ms),
    )
    hints = (
        f"cube volume restore {reference} --at {at}    ({what}, {format_time(at_ms)})"
        for at, what, at_ms in choices
    )
    detail = f"volume {name} was recently recreated, so its newest backup may not contain the data you want"
    raise Problem("ambiguous", detail, hint="\n".join(hints))


def choose_snapshot(
    snapshots: Sequence[VolumeSnapshot], data: VolumeData, prefix: str, at_ms: int | None
) -> VolumeSnapshot:
    """Return the backup whose id starts with `prefix`, or the newest one at or before `at_ms`.

    A backup of a different volume with the same name can be selected only by id. Raise Problem if
    no backup matches or the prefix is ambiguous.
    """
    hint = f"cube volume history {data.name}"
    if prefix:
        matches = [snapshot for snapshot in snapshots if snapshot.id.startswith(prefix)]
        if len(matches) > 1:
            detail = f"{shown(prefix)} matches {len(matches)} backups"
            raise Problem("ambiguous", detail, hint="use more characters of the id")
        if not matches:
            detail = f"volume {data.name} has no backup {shown(prefix)}"
            raise Problem("not_found", detail, hint=hint)
        return matches[0]
    own = [snapshot for snapshot in snapshots if snapshot.series.get(data.name) == data.series]
    if not own:
        others = ", but another volume with that name does" if snapshots else ""
        raise Problem("not_found", f"volume {data.name} has no backup{others}", hint=hint)
    early = [snapshot for snapshot in own if at_ms is None or snapshot.at_ms <= at_ms]
    if not early:
        oldest = rfc3339(min(snapshot.at_ms for snapshot in own))
        detail = f"volume {data.name} has no backup that old; the oldest is from {oldest}"
        raise Problem("not_found", detail, hint=hint)
    return max(early, key=lambda snapshot: snapshot.at_ms)
