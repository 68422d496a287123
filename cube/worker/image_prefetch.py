"""Pull the image of a task that does not run here yet, so that it can start without delay."""

from collections.abc import Mapping

import msgspec

from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.job import DockerOptions
from cube.model.task import Task
from cube.ports.driver import Driver
from cube.trust.stored_values import StoredValues
from cube.worker.core.launch import (
    LaunchRefused,
    LocalNode,
    build_launch,
    with_app_limits,
    with_low_disk,
)


async def prefetch_image(
    node_id: NodeId,
    drivers: Mapping[str, Driver],
    values: StoredValues,
    state: ClusterState,
    task: Task,
) -> str:
    """Pull the task's image with its job's credentials, and return its digest, as Driver.prepare does.

    Raise DriverFailed on failure.
    """
    group = state.group_of(task)
    driver = drivers.get(task.driver)
    if group is None or driver is None or not group.image:
        return ""
    node = LocalNode(state.cluster_id, node_id, state.name_of_node(node_id), task.address)
    launch = build_launch(
        task, group, task.attempt, node, uses=state.uses_of(task), digest=state.digest_for(task)
    )
    if isinstance(launch, LaunchRefused):
        return ""
    # Without mounts and a network, prepare() creates nothing but the image.
    docker = DockerOptions(pull=launch.docker.pull, platform=launch.docker.platform)
    launch = msgspec.structs.replace(launch, mounts=(), files=(), network=None, docker=docker)
    launch = with_low_disk(launch, state, task.driver)
    return await driver.prepare(values.with_login(with_app_limits(launch, state.apps)))
