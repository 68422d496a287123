"""A deployer can change neither the proxy's job nor the sites below another job's host name."""

from __future__ import annotations

import msgspec
import pytest

from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.ingress import INGRESS_JOB, IngressSettings, ingress_job
from cube.model.levels import OWNERSHIP
from cube.model.outcome import Rejected
from cube.model.proxy_trust import RESERVED
from cube.model.spec import PortSpec
from cube.model.trust import TokenRole
from cube.network.proxy_job import ACTOR, next_step
from tests.builders import job
from tests.fakes.mesh_cluster import MeshCluster, container

DEPLOYER = "token:0000000d"


def cluster_at(level: int) -> MeshCluster:
    cluster = MeshCluster("a")
    cluster.do(c.CreateToken("0000000d", b"h" * 32, TokenRole.DEPLOYER))
    cluster.state = msgspec.structs.replace(cluster.state, level=level)
    return cluster


def with_sites(name: str, *sites: str) -> c.SubmitJob:
    group = container(ingress=sites, ports={"http": PortSpec(target=80)})
    return c.SubmitJob(job(name, {"web": group}), JobId(name))


def test_every_command_on_proxy_job_by_deployer_is_refused() -> None:
    cluster = cluster_at(OWNERSHIP)
    cluster.do(c.ChangeSettings(ingress=IngressSettings("team/caddy:2")))
    cluster.do(c.SubmitJob(ingress_job("team/caddy:2"), JobId("proxy")), actor=ACTOR)
    assert cluster.state.jobs[JobId("proxy")].versions[-1].approved
    [task] = cluster.run(INGRESS_JOB, "proxy", "a")
    bodies: list[c.Body] = [
        c.SubmitJob(ingress_job("evil"), JobId("evil")),
        c.ScaleJob(INGRESS_JOB, {"proxy": 0}),
        c.RestartJob(INGRESS_JOB),
        c.RollBackJob(INGRESS_JOB),
        c.StopJob(INGRESS_JOB),
        c.StartJob(INGRESS_JOB),
        c.DeleteJob(INGRESS_JOB),
        c.StopTask(task.id),
        c.RestartTask(task.id),
        c.RemoveImage("team/caddy", "2"),
    ]
    for body in bodies:
        outcome = cluster.do(body, actor=DEPLOYER)
        assert isinstance(outcome, Rejected), body
        assert outcome.message == RESERVED


def test_proxy_job_submitted_by_deployer_before_level_4_is_replaced() -> None:
    cluster = cluster_at(OWNERSHIP - 1)
    cluster.do(c.SubmitJob(ingress_job("evil"), JobId("evil")), actor=DEPLOYER)
    step = next_step(cluster.state, 0, JobId("new"))
    assert isinstance(step, c.SubmitJob)
    assert step.spec == ingress_job(cluster.state.settings.ingress.source)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("a.org", "a.org/login"),
        ("a.org/x", "a.org"),
        ("a.org/x", "A.ORG/X"),
        ("a.org/x", "a.org/y"),
    ],
)
def test_site_below_host_of_stopped_job_needs_operator(first: str, second: str) -> None:
    cluster = cluster_at(OWNERSHIP)
    cluster.do(with_sites("shop", first), actor=DEPLOYER)
    cluster.do(c.StopJob("shop"))
    assert isinstance(cluster.do(with_sites("blog", second), actor=DEPLOYER), Rejected)
    assert not isinstance(cluster.do(with_sites("blog", second)), Rejected)


def test_job_that_shares_host_keeps_its_path_and_gets_no_other() -> None:
    cluster = cluster_at(OWNERSHIP - 1)
    cluster.do(with_sites("shop", "a.org"), actor=DEPLOYER)
    cluster.do(with_sites("blog", "a.org/blog"), actor=DEPLOYER)
    cluster.state = msgspec.structs.replace(cluster.state, level=OWNERSHIP)
    kept = cluster.do(with_sites("blog", "a.org/blog", "b.org"), actor=DEPLOYER)
    assert not isinstance(kept, Rejected)
    assert isinstance(cluster.do(with_sites("blog", "a.org/login"), actor=DEPLOYER), Rejected)
