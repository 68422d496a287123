"""Strategies for what a node reports about its volumes."""

from collections.abc import Callable
from typing import Any

from hypothesis import strategies as st

from cube.data.volumes.sets import sets_on
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.commands.storage import ReportVolumes, SeenVolume, WrittenVolume
from cube.model.storage import operations as v
from cube.model.task import Task

ANONYMOUS = st.sampled_from([digit * 64 for digit in "12345"])
TARGETS = st.sampled_from(["/var/lib", "/var/lib", "/var-lib", "/u", "/u/inner", "no"])


def likely_contents(
    draw: Callable[[st.SearchStrategy[Any]], Any], state: ClusterState, task: Task
) -> c.Body:
    """Draw a report that the task has written to anonymous volumes, or of what its node holds."""
    written = st.builds(WrittenVolume, st.just(task.id), TARGETS, ANONYMOUS)
    databases = (v.DataDirectory("", 13 + task.version),)
    data_of = state.storage.data_of
    seen = tuple(
        SeenVolume(name, data_of(task.node_id, name).engine_name, contents, databases=databases)
        for found in sets_on(state, task.node_id)
        for name in found.names
        if (contents := draw(st.none() | st.sampled_from(v.Contents))) is not None
    )
    return ReportVolumes(task.node_id, tuple(draw(st.lists(written, max_size=3))), seen)
