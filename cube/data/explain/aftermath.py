"""Describe what a finished failover lost, and what has become of those writes since."""

import math
from collections.abc import Iterator

from cube.data.explain.standbys import describe_data, failovers_of, present_primary, remaining_names
from cube.data.recovery.abandoned_copies import copies_left_by
from cube.data.recovery.project_backups import is_project, project_records, retired_records
from cube.data.specs.memory_stores import save_periods_ms
from cube.data.specs.project_files import FILE_VOLUME_SUFFIX, main_volume
from cube.data.volumes.claims import records_named, volume_reference
from cube.data.volumes.data_names import protected_owner
from cube.model.cluster import ClusterState
from cube.model.storage.standbys import Failover
from cube.model.units import format_duration, format_time


def project_of(state: ClusterState, volumes: tuple[str, ...]) -> str:
    """Return the name by which commands accept the volumes' protected project, or ""."""
    job = protected_owner(state, volumes)
    return job.name if job and is_project(state, job.name) else ""


def failovers_of_project(state: ClusterState, project: str) -> list[Failover]:
    """Return the failovers of a project's present and former volumes, oldest first."""
    records = *project_records(state, project), *retired_records(state, project)
    places = {(record.node_id, record.name) for record in records}
    ids = {failover.id for place in places for failover in failovers_of(state, *place)}
    return [failover for failover in state.storage.failovers if failover.id in ids]


def main_reference(state: ClusterState, failover: Failover) -> str:
    """Return the argument that names the failover's main volume in a command."""
    name = main_volume(remaining_names(failover) or failover.names)
    return volume_reference(state, present_primary(state, failover, name), name)


def describe_failover(state: ClusterState, failover: Failover) -> str:
    """Describe a finished failover and its loss in one line."""
    how = " automatically" if failover.is_automatic else ""
    loss = describe_loss(state, failover, describe_remains(state, failover))
    return (
        f"{describe_data(state, failover.names)} failed over{how} from {failover.source_name} to "
        f"{failover.target_name} at {format_time(failover.at_ms)}: {loss}"
    )


def describe_loss(state: ClusterState, failover: Failover, remains: str = "") -> str:
    """Describe the writes that a failover gave up, apart from the outage that followed them.

    `remains` says where they are now. Leave it out of a text that is kept, such as an event.
    """
    since = format_time(failover.good_until_ms)
    if failover.is_lossless:
        return "no acknowledged commit was lost, because the standby was in sync"
    if failover.had_last_copy:
        source = failover.source_name
        return f"nothing was lost, because {source} sent a last copy when it shut down at {since}"
    loss = f"writes after {since} were abandoned"
    if failover.in_sync:
        loss = f"no commit in {', '.join(failover.in_sync)} was lost; other {loss}"
    if failover.stopped_by_ms:
        loss += f" (up to about {_span(failover.good_until_ms, failover.last_seen_ms)} of them)"
    parts = loss, remains, *describe_unsaved_loss(state, failover.names), _describe_outage(failover)
    return "; ".join(filter(None, parts))


def describe_unsaved_loss(state: ClusterState, names: tuple[str, ...]) -> Iterator[str]:
    """Name the servers whose copies also lack the writes that were only in their memory."""
    if (job := protected_owner(state, names)) is None:
        return
    groups = {record.group for name in names for record in records_named(state, name)}
    for name, period_ms in save_periods_ms(state, job.spec).items():
        if name in groups:
            yield f"{name} also lost up to {format_duration(period_ms)} that it had not saved yet"


def _describe_outage(failover: Failover) -> str:
    """Say what the time between the last contact and the failover may have lost."""
    if not failover.stopped_by_ms:
        seen = format_time(failover.last_seen_ms)
        return f"contact was lost by {seen}, and the old tasks may have kept writing after that"
    outage = f"no more was lost in the {_span(failover.last_seen_ms, failover.at_ms)} outage"
    if failover.was_source_up:
        return outage
    stopped = format_time(failover.stopped_by_ms)
    return f"{outage}, unless the host was only cut off and took writes until {stopped}"


def _span(from_ms: int, to_ms: int) -> str:
    """Format the time between two moments, rounded up to at least a second."""
    return format_duration(max(1, math.ceil((to_ms - from_ms) / 1000)) * 1000)


def describe_remains(state: ClusterState, failover: Failover) -> str:
    """Say where the writes that a failover abandoned are now, or return ""."""
    source = failover.source_name
    node = state.nodes.get(failover.source)
    if node is None or node.is_left_behind:
        return f"{source} is no longer in the cluster, so nothing more can be salvaged"
    copies = copies_left_by(state, failover)
    if not copies:  # they are gone or current again, or an application's token may not see them
        return ""
    if any(copy.status.files != 0 for copy in copies):
        return f"{source} may still have them"
    directories = (copy for copy in copies if not copy.old.name.endswith(FILE_VOLUME_SUFFIX))
    is_salvaged = any(copy.status.is_closed for copy in directories)
    files = "the new files have been salvaged" if is_salvaged else "no file can be salvaged"
    return f"{files}, and any other changes are only in the old copy on {source}"
