"""Describe the volumes whose data has vanished from their node, and the ways to get it back."""

from cube.data.protection.failovers import usable_copy
from cube.data.protection.set_plans import is_disposable
from cube.data.recovery.volume_options import is_wal_archived
from cube.data.volumes.claims import WARNINGS_MAX, records_named, volume_reference
from cube.data.volumes.sets import set_of, set_or_alone
from cube.data.volumes.task_volumes import mounted_by, unrecorded_volumes
from cube.model.cluster import ClusterState
from cube.model.cluster_warnings import WarningText
from cube.model.storage.operations import SetAsideCopy, SetAsideReason, VolumeData
from cube.model.storage.volumes import Volume
from cube.model.units import format_time

EMPTIED_SHOWN_MS = 86_400_000


def describe_missing(state: ClusterState, data: VolumeData) -> str:
    return (
        f"the data of volume {data.name} has been missing from {state.name_of_node(data.node_id)} "
        f"since {format_time(data.missing_since_ms)}, so tasks that use it cannot start"
    )


def remedies(state: ClusterState, data: VolumeData) -> list[str]:
    """Return the commands that give a volume data again, with the newest data first."""
    reference = volume_reference(state, data.node_id, data.name)
    if data.name in unrecorded_volumes(state, data.node_id):
        node = state.name_of_node(data.node_id)
        return [f"cube volume recover {data.name}@{node} --empty    starts with an empty volume"]
    sources = []
    copy = usable_copy(state, set_or_alone(state, data.node_id, data.name))
    if copy is not None and data.name in copy.names:
        node = state.name_of_node(copy.node_id)
        until_ms = copy.complete_until_ms(state.now_ms)
        sources.append((until_ms, f"failover {reference}    uses the standby on {node}"))
    if data.backup is not None:
        what = "the archived WAL and the backup" if is_wal_archived(state, data) else "the backup"
        sources.append((data.backup.at_ms, f"restore {reference}    uses {what}"))
    earlier = [one for one in state.storage.set_aside if one.name == data.name and not one.lost]
    for old in earlier[-1:]:
        node = state.name_of_node(old.node_id)
        sources.append((old.at_ms, f"undo {old.reference}@{node}    uses data that was set aside"))
    return [
        *(
            f"cube volume {text}, from {format_time(at_ms)}"
            for at_ms, text in sorted(sources)[::-1]
        ),
        f"cube volume import {reference} PATH    uses your own copy",
        f"cube volume recover {reference} --empty    starts with an empty volume",
        "if this volume holds only a cache, mark its service as disposable",
    ]


def missing_everywhere(state: ClusterState) -> list[Volume]:
    """Return a stand-in record for each missing volume of a group that runs on every node."""
    found = {
        (data.node_id, data.name): Volume(
            name=data.name,
            node_id=data.node_id,
            job_id=task.job_id,
            job=task.job,
            group=task.group,
            slot=task.slot,
            created_at_ms=state.jobs[task.job_id].created_at_ms,
        )
        for data in state.storage.data.values()
        if data.is_missing and data.name in unrecorded_volumes(state, data.node_id)
        for task in state.tasks_of_node(data.node_id)
        if data.name in mounted_by(state, task)
    }
    return [one for key, one in found.items() if set_of(state, *key) is None]


def missing_data_warnings(state: ClusterState) -> list[WarningText]:
    """Return a warning for each job's volume whose data is missing, or was left behind."""
    everywhere = missing_everywhere(state)
    warnings = {
        WarningText(describe_missing(state, data), f"see cube why {record.job}")
        for data in state.storage.data.values()
        if data.is_missing and data.node_id in state.nodes
        if not is_disposable(state, data.name)
        for record in (*records_named(state, data.name), *everywhere)
        if (record.node_id, record.name) == (data.node_id, data.name) and not record.is_retired
    }
    strays = (
        copy
        for copy in state.storage.set_aside
        if (copy.beside or copy.reason is SetAsideReason.STRAY) and copy.node_id in state.nodes
        if not is_disposable(state, copy.name)
    )
    return [*sorted(warnings), *(_describe_stray(state, copy) for copy in strays)][:WARNINGS_MAX]


def emptied_warnings(state: ClusterState, now_ms: int, *, is_suspicious: bool) -> list[WarningText]:
    """Describe the volumes that were recently emptied while in use, and where their old data is."""
    return [
        _describe_emptied(state, data)
        for data in state.storage.data.values()
        if data.emptied_at_ms and now_ms < data.emptied_at_ms + EMPTIED_SHOWN_MS
        if data.is_suspicious == is_suspicious and data.node_id in state.nodes
        if not is_disposable(state, data.name)
        if any(not record.is_retired for record in records_named(state, data.name))
        or data.name in unrecorded_volumes(state, data.node_id)
    ][:WARNINGS_MAX]


def _describe_emptied(state: ClusterState, data: VolumeData) -> WarningText:
    earlier = [copy for copy in state.storage.set_aside if copy.name == data.name and not copy.lost]
    sources = [
        f"cube volume undo {copy.reference}@{state.name_of_node(copy.node_id)} brings back the "
        f"data from {format_time(copy.at_ms)}"
        for copy in earlier[-1:]
    ]
    if state.settings.volumes.repository and set_of(state, data.node_id, data.name):
        reference = volume_reference(state, data.node_id, data.name)
        sources.append(f"cube volume history {reference} lists its backups")
    text = (
        f"volume {data.name} on {state.name_of_node(data.node_id)} was emptied at "
        f"{format_time(data.emptied_at_ms)}, while it was in use"
    )
    advice = f"if that was an accident, {', and '.join(sources)}" if sources else ""
    return WarningText(text, advice)


def _describe_stray(state: ClusterState, copy: SetAsideCopy) -> WarningText:
    node = state.name_of_node(copy.node_id)
    what = f"a task was replaced, and the data it wrote to {copy.name}"
    if copy.beside:
        what = (
            f"the standby of {copy.name} took over without the files beside the data directory, "
            f"such as {copy.beside}; the copy that has them"
        )
    return WarningText(
        f"{what} was set aside on {node} at {format_time(copy.at_ms)}",
        f"read it with cube volume export {copy.reference} "
        f"PATH, or delete it with cube volume rm {copy.reference} --node {node}",
    )
