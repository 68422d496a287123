"""Volumes that hold nothing but unchanged copies of a project's files (see storage/copies.py).

Such a volume has a record like any other, so it is shared, moved and purged as usual. Its node
reports whether the files still have the contents that were copied; owners, modes and times do not
count. While that node is gone or closed, the record is *loose*: an empty slot may be placed
elsewhere, with a new copy.

The last report may have missed a write, so the old copy is set aside until its node has examined it
again. It then expires, or is kept and pointed out to the user.

A disposable service's volumes are loose too, but only once their node or its engine is gone. The
slot then starts empty, and the old copy expires.
"""

from itertools import takewhile

from cube.data.protection.failovers import is_gone, is_stranded
from cube.data.volumes.ownership import is_external
from cube.data.volumes.sets import VolumeSet, copies_in, set_or_alone, standbys_of
from cube.model.cluster import ClusterState, Job
from cube.model.levels import LEVEL_0_7
from cube.model.storage.volumes import Volume, volumes_of


def is_loose(state: ClusterState, record: Volume) -> bool:
    """Return True if the volume's node takes no tasks, and nothing in its set has been changed."""
    node_id = record.node_id
    storage = state.storage
    if not is_gone(state, node_id):
        node = state.nodes[node_id]
        if node.eligible and node.drain_deadline_ms is None and not node.engine_down_at_ms:
            return False
    volume_set = set_or_alone(state, node_id, record.name)
    if any(one.uses(node_id, name) for one in storage.active() for name in volume_set.names):
        return False
    if is_stranded_cache(state, volume_set):
        return True
    copied = copies_in(state, volume_set)  # a new version may no longer have the files
    for job_id, _, _ in volume_set.slots:
        if (job := state.jobs.get(job_id)) is not None:
            copied -= _with_kept_files(job)
    return all(
        name in copied and storage.data_of(node_id, name).is_unchanged for name in volume_set.names
    )


def is_stranded_cache(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if only disposable services have used the set, and cannot reach it any more."""
    if state.level < LEVEL_0_7 or not is_stranded(state, volume_set):
        return False
    if volume_set.names != volume_set.named_volumes or standbys_of(state, volume_set).leader:
        return False
    of_slots = [record for record in volume_set.records if not record.is_for_all]
    return bool(of_slots) and all(_is_cache(state, record) for record in of_slots)


def _is_cache(state: ClusterState, record: Volume) -> bool:
    job = state.jobs.get(record.job_id)
    if job is None or record.is_anonymous or is_external(job.spec, record.name):
        return False
    group = job.spec.groups.get(record.group)
    return group is not None and group.disposable and record.name in volumes_of(group)


def _with_kept_files(job: Job) -> set[str]:
    """Return the volumes with files that a recent deploy lacked and kept.

    A node counts such files as changes only once a task of that version has started.
    """
    recent = takewhile(lambda version: not version.stable, reversed(job.versions))
    return {name for version in recent if version.checkout for name in version.checkout.kept}
