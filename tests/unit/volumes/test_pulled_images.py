"""Tests for the images that a node gets before it takes a volume over."""

import pytest

from cube.data.volumes.sets import set_or_alone
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.ids import JobId
from cube.model.job import DriverName
from cube.model.lifecycle import NodeStatus
from cube.model.task import Task
from cube.volumes.moves import pull_images
from tests.support.builders import TERM, Machine, group, job
from tests.support.volume_operations import node_id, volumes

GONE, NEWER = (f"sha256:{digit * 64}" for digit in "12")


async def test_image_that_died_with_its_node_blocks_a_failover_only_until_a_deploy_pulls() -> None:
    machine = Machine("a", "b")
    spec = job(
        "shop", {"db": group(driver=DriverName.DOCKER, image="db:1", mounts=volumes("data"))}
    )
    machine.submit(spec)
    machine.place("shop", "db", (0, "a", ()))
    [task_id] = machine.state.tasks
    machine.report(task_id, "running", image_digest=GONE)
    home = node_id(machine, "a")
    machine.do(c.SetNodeStatus(TERM, home, NodeStatus.DOWN, "silent"))
    pulled = []

    async def pull(state: ClusterState, task: Task) -> None:
        if state.digest_for(task) == GONE:
            raise DriverFailed("image_missing", "no node has it", transient=False)
        pulled.append(state.digest_for(task))

    with pytest.raises(VolumeFailed):
        await pull_images(pull, machine.state, set_or_alone(machine.state, home, "data"))
    machine.do(c.SubmitJob(spec, JobId("unused"), tags={"db:1": NEWER}))
    await pull_images(pull, machine.state, set_or_alone(machine.state, home, "data"))
    assert pulled == [NEWER]
