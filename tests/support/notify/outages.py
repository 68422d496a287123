"""Helpers for unit/notify/test_outages.py, which other tests use too."""

from typing import Any

from msgspec.structs import replace

from cube.model import commands as c
from cube.model.job import (
    CheckSpec,
    CheckType,
)
from cube.model.launch import DriverInfo
from tests.fakes.scheduler_cluster import Cluster

CHECKED: dict[str, Any] = {
    "checks": (CheckSpec(name="up", type=CheckType.EXEC, command=("true",)),)
}


def set_engine(world: Cluster, name: str, *, works: bool) -> None:
    known = world.state.nodes[world.node(name)].facts
    info = DriverInfo("docker", works, "" if works else "no engine")
    world.do(c.RegisterNode(replace(known, drivers={**known.drivers, "docker": info})))
