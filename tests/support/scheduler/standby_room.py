"""Helpers for unit/scheduler/test_scheduler_standby_room.py, which other tests use too."""

from cube.model import commands as c
from cube.model.job import Affinity, FailoverMode, JobSpec, Placement
from cube.model.resources import Resources
from tests.support.builders import group, job
from tests.support.failovers import AUTOMATIC, StandbyCluster, database

LARGE = Resources(2500, 0, 0)  # a node has room for one such task
LIKES_B = Placement(affinities=(Affinity("node.name", value="b", weight=100),))


def rival(count: int = 1, priority: int = 50, resources: Resources = LARGE) -> JobSpec:
    spec = group(count=count, resources=resources, placement=LIKES_B)
    return job("rival", {"g": spec}, priority=priority)


def with_standby(failover: FailoverMode = AUTOMATIC, closed: str = "") -> StandbyCluster:
    cluster = StandbyCluster(database(failover=failover, resources=LARGE))
    for name in closed:
        cluster.do(c.SetEligibility(cluster.node(name), eligible=False))
    return cluster
