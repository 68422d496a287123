"""Helpers for unit/cli/test_cli_failover.py, which other tests use too."""

import datetime

import msgspec

from cube.api.attention import findings
from cube.api.slots import SlotsOfJobs
from cube.model import commands as c
from cube.model.finding_records import FindingCode
from cube.model.findings import Finding
from cube.model.job import FailoverMode, VolumeOptions
from cube.model.lifecycle import NodeStatus
from cube.scheduler.why.standbys import standby_warnings
from tests.support.api.forecast import three
from tests.support.builders import TERM, Machine, World, job_spec
from tests.support.volume_operations import (
    assign_standby,
    finish_failover,
    node_id,
    record_round,
    start,
)


def shop(*, is_protected: bool = True, max_loss_ms: int = 0) -> World:
    """Return a cluster whose volume `data` is on n2, and has no standby yet.

    Without `max_loss_ms`, it fails over only on request.
    """
    world = three() if max_loss_ms else World()
    mounts = [{"type": "volume", "source": "data", "target": "/data"}]
    db: dict[str, object] = {"driver": "docker", "image": "db", "ports": {}, "mounts": mounts}
    spec = job_spec("shop", db=db | ({"on_partition": "stop"} if max_loss_ms else {}))
    options = VolumeOptions(max_loss_ms=(max_loss_ms or 180_000) if is_protected else 0)
    if is_protected and not max_loss_ms:
        spec = msgspec.structs.replace(spec, failover=FailoverMode.MANUAL)
    world.running(msgspec.structs.replace(spec, volumes={"data": options}), "n2")
    return world


def copy_to_n1(world: Machine) -> str:
    """Make a copy just before the end of a second, and return that second as users see it."""
    id_ = assign_standby(world, "n2", "n1").id
    world.now_ms += 999 - world.now_ms % 1000
    moment = datetime.datetime.fromtimestamp(world.now_ms / 1000, datetime.UTC)
    record_round(world, id_)
    return moment.strftime("%Y-%m-%d %H:%M:%S UTC")


def mark(world: Machine, node: str, status: NodeStatus = NodeStatus.DOWN) -> None:
    world.do(c.SetNodeStatus(TERM, node_id(world, node), status))


def finding(world: Machine, code: FindingCode) -> Finding | None:
    found = findings(world.state, world.now_ms, {}, SlotsOfJobs(), lambda *_: [])
    return next((one for one in found if one.code is code), None)


def warning(world: Machine, later_ms: int = 0) -> str:
    return "\n".join(standby_warnings(world.state, world.now_ms + later_ms))


def fail_over(world: Machine) -> None:
    mark(world, "n2")
    start(world, "failover", "n2", "n1")
    finish_failover(world)
