"""Tests for the warning about containers that an older release started."""

from __future__ import annotations

import msgspec

from cube.model import commands as c
from cube.model.diagnostics.unbound_tasks import unbound_warnings
from cube.model.ids import TaskId
from cube.model.job import JobType
from cube.model.task import Task
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import job


def start(cluster: MeshCluster, name: str, job_type: JobType = JobType.SERVICE) -> Task:
    cluster.submit(job(name, {"web": container()}, type=job_type))
    return cluster.run(name, "web", "n1")[0]


def report_unbound(cluster: MeshCluster, *task_ids: TaskId) -> None:
    mesh = msgspec.structs.replace(mesh_facts("n1").mesh, unbound=task_ids)
    cluster.do(c.RegisterNode(mesh_facts("n1", mesh=mesh)))


def test_warning_names_jobs_whose_containers_can_be_impersonated_until_those_containers_stop() -> (
    None
):
    cluster = MeshCluster("n1")
    shop, bank, _ = (start(cluster, name) for name in ("shop", "bank", "new"))
    report_unbound(cluster, shop.id, bank.id, TaskId("collected"))
    [warning] = unbound_warnings(cluster.state)
    assert warning.endswith(": cube restart bank; cube restart shop")
    cluster.report(shop, "failed")
    cluster.report(bank, "failed")
    assert unbound_warnings(cluster.state) == []


def test_warning_about_container_impersonation_does_not_suggest_restarting_a_batch_job() -> None:
    cluster = MeshCluster("n1")
    report_unbound(cluster, start(cluster, "export", JobType.BATCH).id)
    [warning] = unbound_warnings(cluster.state)
    assert "export" in warning and "cube restart" not in warning
