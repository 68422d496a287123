"""Tests for choosing the nodes that are asked for an image."""

from cube.images.core.holders import ASKED_MAX, likely_holders
from cube.model import commands as c
from cube.model.job import DriverName
from cube.model.lifecycle import NodeStatus
from tests.support.builders import TERM, Machine, group, job
from tests.support.volume_operations import node_id

DIGEST = f"sha256:{64 * '1'}"


def test_node_that_ran_the_image_is_asked_first_and_a_dead_one_never() -> None:
    machine = Machine(*"abcdefghijklm")
    machine.submit(job("web", {"g": group(driver=DriverName.DOCKER, image="app:1", count=3)}))
    machine.place("web", "g", (0, "a", ()), (1, "b", ()), (2, "m", ()))
    for task in machine.state.tasks.values():
        machine.report(task.id, "running", image_digest=DIGEST)
    machine.do(c.SetNodeStatus(TERM, node_id(machine, "b"), NodeStatus.DOWN, "silent"))
    names = [node.name for node in likely_holders(machine.state, node_id(machine, "a"), DIGEST)]
    assert names == [*"mcdefghijkl"][:ASKED_MAX]
