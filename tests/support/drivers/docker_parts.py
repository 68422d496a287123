"""Helpers for unit/drivers/docker/test_docker_parts.py, which other tests use too."""

from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Launch

TASK = TaskId("00ff")
LAUNCH = Launch(
    cluster_id=ClusterId("c"),
    node_id=NodeId("n"),
    task_id=TASK,
    task_name="job.group.0",
    job="job",
    group="group",
    attempt=2,
    image="image",
)
