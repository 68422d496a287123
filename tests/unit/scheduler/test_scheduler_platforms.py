"""Tests for placing images only on nodes whose processors can run them."""

from typing import Any

import pytest

from cube.data.volumes.sets import set_or_alone
from cube.manager.suggestions import why
from cube.model import commands as c
from cube.model.cluster import NodeFacts
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.explain import Obstacle
from cube.model.ids import JobId, NodeId
from cube.model.images.repository import Blob, PushedImage, digest_of
from cube.model.job import CronSpec, DockerOptions, DriverName, JobSpec, JobType, PortSpec
from cube.model.launch import DriverInfo
from cube.model.lifecycle import TaskState
from cube.model.next_images import wanted_pull
from cube.model.task import Task
from cube.scheduler.move_targets import best_target, move_obstacles
from cube.scheduler.one_offs import node_for
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import facts, group, job
from tests.support.volume_operations import volumes

AMD, ARM = "linux/amd64", "linux/arm64"


def node(name: str, **engine: str) -> NodeFacts:
    """Return the facts of a node whose name starts with its architecture."""
    architecture, machine = ("arm64", "aarch64") if name.startswith("arm") else ("amd64", "x86_64")
    docker = DriverInfo("docker", True, attributes={"arch": machine, **engine})
    return facts(name, attributes={"node.arch": architecture}, drivers={"docker": docker})


def web(type_: JobType = JobType.SERVICE, **changes: Any) -> JobSpec:
    cron = CronSpec("* * * * *") if type_ is JobType.CRON else None
    spec = group(driver=DriverName.DOCKER, image="web:1", **changes)
    return job("web", {"g": spec}, type=type_, cron=cron)


class Mixed(Cluster):
    """A cluster whose nodes refuse an image that has no variant for them, as the driver does."""

    def __init__(self, *names: str) -> None:
        super().__init__(*map(node, names))
        self.offered: tuple[str, ...] = (AMD, ARM)

    def push(self, *platforms: str) -> None:
        self.offered, digest = platforms, digest_of(repr(platforms).encode())
        image = PushedImage(
            digest=digest, media_type="m", platforms=platforms, blobs=(Blob(digest, 1),)
        )
        self.do(c.PushImage("web", "1", image, 10))

    def advance_task(self, task: Task) -> None:
        def refuses(node_id: NodeId) -> bool:
            return (
                f"linux/{self.state.nodes[node_id].facts.attributes['node.arch']}"
                not in self.offered
            )

        pull = wanted_pull(self.state, task)
        if pull is not None and refuses(pull.node_id):
            self.do(c.ReportImage(*pull, "", "image_platform", "another architecture"))
        elif task.state is TaskState.SCHEDULED and task.live and refuses(task.node_id):
            self.report(task.id, "rejected", reason="image_platform", released=True)
        else:
            super().advance_task(task)

    def deploy(self, spec: JobSpec, until_ms: int = 3_600_000) -> None:
        self.submit(spec)
        self.roll(until_ms)

    def tried(self) -> set[str]:
        return {self.state.name_of_node(task.node_id) for task in self.state.tasks.values()}


@pytest.mark.parametrize("type_", JobType)
def test_every_type_of_job_runs_only_where_its_image_can(type_: JobType) -> None:
    cluster = Mixed("amd1", "amd2", "arm1")
    cluster.push(ARM)
    cluster.deploy(web(type_, count=3), 90_000)
    assert cluster.tried() == {"arm1"}


def test_multi_platform_image_runs_on_both_architectures() -> None:
    cluster = Mixed("amd1", "arm1")
    cluster.push(AMD, ARM)
    cluster.deploy(web(count=2))
    assert cluster.tried() == {"amd1", "arm1"}


@pytest.mark.parametrize("type_", [JobType.SERVICE, JobType.SYSTEM])
def test_why_names_both_architectures_and_a_remedy(type_: JobType) -> None:
    cluster = Mixed("amd1")
    cluster.push("linux/arm64/v8")
    cluster.deploy(web(type_), 1_000)
    [found] = why(cluster.state, cluster.now_ms, "web")
    assert "wrong architecture on 1 of 1 nodes" in found.summary
    [reason] = found.nodes[0].reasons
    assert reason.message == "the image is for linux/arm64, but the node is linux/amd64"
    assert "--platform linux/amd64" in found.suggestions[0]
    assert not [hint for hint in found.suggestions if "add a" in hint]


def test_waiting_task_starts_when_a_node_of_its_architecture_joins() -> None:
    cluster = Mixed("amd1")
    cluster.push(ARM)
    cluster.deploy(web(), 1_000)
    cluster.do(c.RegisterNode(node("arm1")))
    cluster.settle()
    assert cluster.where("web") == {0: "arm1"}


@pytest.mark.parametrize(
    "spec",
    [
        web(),
        web(ports={"p": PortSpec(80, host=80)}),
        web(mounts=volumes("data")),
        web(JobType.SYSTEM),
    ],
    ids=["plain", "host port", "volume", "system"],
)
def test_update_to_a_foreign_image_fails_without_stopping_a_task(spec: JobSpec) -> None:
    cluster = Mixed("amd1", "amd2")
    cluster.push(AMD)
    cluster.deploy(spec)
    before = {task.id for task in cluster.live("web").values()}
    cluster.push(ARM)
    cluster.deploy(spec)
    assert {task.id for task in cluster.live("web").values()} == before
    owner = cluster.state.job_named("web")
    assert owner is not None
    assert owner.deployments[1].status is DeploymentStatus.ROLLED_BACK


def test_update_to_an_image_of_the_other_architecture_moves_the_tasks() -> None:
    cluster = Mixed("amd1", "arm1")
    for platform, name in ((AMD, "amd1"), (ARM, "arm1")):
        cluster.push(platform)
        cluster.deploy(web(count=2))
        assert cluster.where("web") == {0: name, 1: name}
        assert cluster.deployment().status is DeploymentStatus.SUCCESSFUL


@pytest.mark.parametrize("type_", [JobType.SERVICE, JobType.SYSTEM])
def test_task_that_already_runs_under_an_emulator_keeps_running(
    type_: JobType,
) -> None:
    cluster = Mixed("amd1", "arm1")
    cluster.push(ARM)
    [task] = cluster.running(web(type_), "amd1")
    cluster.roll()
    assert cluster.state.tasks[task.id].live


@pytest.mark.parametrize(
    ("platform", "names"), [(ARM, {"arm1"}), ("linux/s390x", {"amd1", "arm1"})]
)
def test_platform_narrows_a_system_job_unless_no_node_has_it(
    platform: str, names: set[str]
) -> None:
    cluster = Mixed("amd1", "arm1")
    cluster.deploy(web(JobType.SYSTEM))
    cluster.pulls = platform == ARM
    cluster.deploy(web(JobType.SYSTEM, docker=DockerOptions(platform=platform)), 60_000)
    assert set(cluster.where("web").values()) == names
    assert (cluster.deployment().status is DeploymentStatus.SUCCESSFUL) is cluster.pulls


def test_emulator_is_used_only_on_request_and_a_native_node_comes_first() -> None:
    cluster = Cluster(node("amd1", emulates=ARM), node("amd2"))
    spec = web(docker=DockerOptions(platform=ARM))
    cluster.submit(spec)
    cluster.roll()
    assert cluster.where("web") == {0: "amd1"}
    cluster.do(c.RegisterNode(node("arm1")))
    for number in range(3):
        cluster.submit(job(f"more{number}", spec.groups))
        cluster.roll()
        assert cluster.where(f"more{number}") == {0: "arm1"}


def test_drain_leaves_out_nodes_of_the_other_architecture() -> None:
    cluster = Mixed("amd1", "arm1")
    cluster.push(AMD)
    cluster.deploy(web(count=4))
    cluster.do(c.SetDrain(cluster.node("amd1"), cluster.now_ms + 60_000))
    cluster.roll()
    assert cluster.tried() == {"amd1"}


def test_volume_moves_and_one_offs_leave_out_nodes_of_the_other_architecture() -> None:
    cluster = Mixed("amd1", "arm1", "arm2")
    cluster.push(AMD)
    cluster.deploy(web(count=0))
    owner = cluster.state.job_named("web")
    assert owner is not None
    assert node_for(cluster.state, owner, "g", 0) == cluster.state.nodes[cluster.node("amd1")]
    cluster.do(c.SetEligibility(cluster.node("amd1"), False))
    assert "the node is linux/arm64" in str(node_for(cluster.state, owner, "g", 0))
    cluster.do(c.SetEligibility(cluster.node("amd1"), True))
    cluster.deploy(web(mounts=volumes("data")))
    state, data = cluster.state, set_or_alone(cluster.state, cluster.node("amd1"), "data")
    found = move_obstacles(state, data, state.nodes[cluster.node("arm1")], cluster.now_ms)
    assert [reason.code for reason in found] == [Obstacle.PLATFORM]
    assert best_target(state, data, cluster.now_ms) is None


def test_one_refusal_of_an_unknown_image_rules_out_the_whole_architecture() -> None:
    cluster = Mixed(*(f"amd{number}" for number in range(12)))
    cluster.offered = (ARM,)
    cluster.do(c.RegisterNode(node("arm1")))
    cluster.do(c.SetEligibility(cluster.node("arm1"), False))
    cluster.submit(web())
    cluster.plan()
    cluster.do(c.SetEligibility(cluster.node("arm1"), True))
    cluster.roll()
    assert cluster.where("web") == {0: "arm1"}
    assert len(cluster.tried()) == 2


def test_platforms_from_a_registry_steer_placement_and_outlast_later_versions() -> None:
    cluster = Mixed("amd1", "amd2", "arm1")
    cluster.offered = (ARM,)
    cluster.do(c.SubmitJob(web(), JobId("id"), platforms={"web:1": (ARM,)}))
    cluster.roll()
    for change in (
        c.ScaleJob("web", {"g": 3}),
        c.RestartJob("web"),
        c.SubmitJob(web(), JobId("x")),
    ):
        cluster.do(change)
        cluster.roll()
    assert cluster.tried() == {"arm1"}


def test_unchanged_job_starts_once_its_registry_has_a_variant_for_the_nodes() -> None:
    cluster = Mixed("amd1", "arm1")
    for platform in ("linux/riscv64", ARM):
        cluster.do(c.SubmitJob(web(), JobId("id"), platforms={"web:1": (platform,)}))
        cluster.settle()
    assert cluster.where("web") == {0: "arm1"}
    assert cluster.live("web")[0].version == 1
