"""Tests of the rules that decide what needs attention."""

import immutables
from msgspec.structs import replace

from cube.api.attention import findings
from cube.api.slots import SlotsOfJobs
from cube.data.explain.backups import backup_warnings
from cube.data.explain.missing_data import missing_data_warnings
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.cluster_warnings import Topic, WarningText
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.findings import describe
from cube.model.job import DriverName
from cube.model.launch import DriverInfo
from cube.model.network.certificates import CertificateStage, SiteCertificate
from cube.model.resources import Resources
from cube.model.storage.operations import Contents, VolumeSettings
from cube.model.storage.volumes import Volume
from cube.scheduler.why.explain import explain
from tests.fakes.cron_cluster import HOUR_MS
from tests.fakes.scheduler_cluster import Cluster, web
from tests.support.api.runs import two_runs
from tests.support.builders import job_spec
from tests.support.volume_operations import volumes


def said(state: ClusterState, later_ms: int = 0) -> list[tuple[str, str]]:
    now_ms = state.now_ms + later_ms
    warnings = {Topic.VOLUME_BACKUPS: ()}
    found = findings(state, now_ms, warnings, SlotsOfJobs(), lambda s, j: explain(s, now_ms, j))
    visible = (finding for finding in found if not finding.is_hidden)
    return [(words.summary, words.command) for words in map(describe, visible)]


def running() -> Cluster:
    cluster = Cluster("n1", "n2")
    cluster.submit(web(1))
    cluster.roll()
    assert said(cluster.state) == []
    return cluster


def test_crash_loop_is_one_problem_until_the_task_has_run_for_a_minute() -> None:
    cluster = running()
    task = cluster.live("web")[0]
    for attempt in (2, 3, 4):
        cluster.report(task, "pending", attempt, reason="exited", message="exited with code 3")
        assert said(cluster.state) == [("web.g.0 keeps failing", "cube why web")]
        cluster.report(task, "running", attempt)
        assert bool(said(cluster.state)) == (attempt == 4)
    assert said(cluster.state, 61_000) == []


def test_tasks_that_do_not_fit_are_one_problem() -> None:
    cluster = Cluster("n1")
    cluster.submit(job_spec(web={"count": 3, "resources": {"memory": "900GiB"}}))
    cluster.settle()
    assert said(cluster.state) == [("3 tasks of shop cannot be placed", "cube why shop")]


def test_failed_rollout_is_reported_after_its_rollback_until_the_next_deploy() -> None:
    cluster = running()
    cluster.submit(web(1, command=("broken",)))
    cluster.roll()
    assert said(cluster.state) == [("web v2 failed", "cube logs web --version 2")]
    cluster.submit(web(1, command=("fixed",)))
    cluster.roll()
    assert said(cluster.state) == []


def test_logs_are_not_suggested_for_a_version_without_tasks() -> None:
    cluster = running()
    cluster.submit(web(1, resources=Resources(999_000, 1, 0)))
    cluster.roll()
    assert said(cluster.state) == [("web v2 failed", "cube why web")]
    [explanation] = explain(cluster.state, cluster.now_ms, "web")
    assert explanation.kind == "rolled_back" and not explanation.suggestions


def test_failed_cron_run_is_reported_until_a_run_completes() -> None:
    cluster = two_runs()
    assert said(cluster.state) == [("run 1 of nightly failed", "cube logs nightly")]
    cluster.finish(2)
    cluster.settle()
    assert said(cluster.state) == []


def test_full_disk_is_reported() -> None:
    cluster = running()
    facts = cluster.state.nodes[cluster.node("n2")].facts
    short = DriverInfo(name="docker", healthy=False, reason="full", attributes={"disk": "short"})
    cluster.do(c.RegisterNode(replace(facts, drivers={**facts.drivers, "docker": short})))
    assert said(cluster.state) == [("the disk on n2 is nearly full", "cube node gc n2")]


def test_missing_data_is_reported_as_in_cube_status_and_no_backup_is_suggested() -> None:
    cluster = Cluster("n1")
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    cluster.submit(web(1, driver=DriverName.DOCKER, image="db", mounts=volumes("db")))
    cluster.roll()
    for contents in (Contents.FILLED, Contents.ABSENT):
        cluster.do(ReportVolumes(cluster.node("n1"), seen=(SeenVolume("db", "db", contents),)))
    cluster.report(cluster.live("web")[0], "failed", reason="volume_missing", released=True)
    state, now_ms = cluster.state, cluster.now_ms + 2 * HOUR_MS
    (warning,) = missing_data_warnings(state)
    warnings = {Topic.LOST_VOLUMES: [warning], Topic.VOLUME_BACKUPS: backup_warnings(state, now_ms)}
    found = findings(state, now_ms, warnings, SlotsOfJobs(), lambda s, j: explain(s, now_ms, j))
    assert warning in [WarningText(finding.summary(), finding.detail) for finding in found]
    assert {describe(one).command for one in found} == {"cube why web", "cube status"}
    assert not any("no backup" in str(text) for text in warnings[Topic.VOLUME_BACKUPS])


def test_volume_without_a_backup_is_reported_after_an_hour() -> None:
    cluster = running()
    state, task = cluster.state, cluster.live("web")[0]
    volume = Volume(
        job_id=task.job_id,
        job="web",
        group="g",
        slot=0,
        name="posts",
        node_id=task.node_id,
        created_at_ms=state.now_ms,
    )
    state = replace(
        state,
        settings=replace(state.settings, volumes=VolumeSettings(repository="/backups")),
        volumes=immutables.Map({task.job_id: immutables.Map({volume.key: volume})}),
    )
    assert said(state) == []
    late = ("the backup of volume posts is late", "cube volume backup posts")
    assert said(state, 2 * HOUR_MS) == [late]


def test_certificate_is_reported_while_its_renewal_fails_and_is_retried() -> None:
    cluster = Cluster("n1")
    cluster.submit(web(0, ingress=("a.org",)))
    for stage, message in ((CertificateStage.FAILED, "no"), (CertificateStage.ORDERING, "")):
        failed = SiteCertificate(name="a.org", stage=stage, message=message, failures=1)
        state = replace(cluster.state, certificates=immutables.Map({"a.org": failed}))
        assert said(state) == [("cannot get a new certificate for a.org", "cube why web")]
