"""Tests of the line that sums up a project, and of what its versions say about themselves."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from cube.api.project_summaries import summarize
from cube.api.slots import slots_of_job
from cube.model import commands as c
from cube.model.diagnostics.version_changes import describe_change
from cube.model.lifecycle import NodeStatus
from cube.model.views.summary import ProjectSummary
from tests.fakes.served import served
from tests.support.cli.plan import cube
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.volumes.joined_sets import protected

WEB = service("web", "uploads:/uploads")


def summary_of(cluster: ComposeCluster) -> ProjectSummary:
    jobs = [(cluster.shop, slots_of_job(cluster.state, cluster.shop))]
    [found] = summarize(cluster.state, jobs, cluster.forecast().projects, cluster.now_ms)
    return found


@pytest.mark.parametrize(
    ("event", "state", "data"),
    [
        (lambda _: None, "up", "protected"),
        (lambda cluster: cluster.do(c.RestartJob("shop")), "up, deploying", "protected"),
        (lambda cluster: cluster.deploy({"web": WEB}), "up", "not protected"),
        (lambda cluster: cluster.deploy({"web": service("web")}, **LINE), "up", ""),
        (
            lambda cluster: setattr(cluster, "now_ms", cluster.now_ms + 90_000),
            "up",
            "not protected",
        ),
    ],
)
def test_summary_says_whether_the_project_is_up_and_protected(
    event: Callable[[ComposeCluster], object], state: str, data: str
) -> None:
    cluster = protected()
    event(cluster)
    found = summary_of(cluster)
    assert (found.state, found.data, found.backup) == (state, data, data and "none")


def test_project_that_is_down_for_a_deploy_is_not_passed_over() -> None:
    cluster = protected()
    assert not summary_of(cluster).is_short
    cluster.do(c.RestartJob("shop"))
    cluster.plan()
    cluster.advance_tasks()  # the nodes pull the images
    cluster.plan()
    found = summary_of(cluster)
    assert (found.state, found.is_short) == ("down, deploying", True)


def test_project_on_a_silent_host_is_not_called_up() -> None:
    cluster = protected()
    cluster.do(c.SetNodeStatus(cluster.term, cluster.tasks_of()[0].node_id, NodeStatus.SUSPECT, ""))
    assert summary_of(cluster).state == "unreachable"


def test_finished_migration_counts_as_a_service_that_is_up() -> None:
    cluster = ComposeCluster()
    web = service("web", depends_on={"migrate": {"condition": "service_completed_successfully"}})
    cluster.deploy({"web": web, "migrate": service("web")})
    cluster.fill_standbys()
    cluster.roll()
    assert slots_of_job(cluster.state, cluster.shop).groups["migrate"].completed == 1
    found = summary_of(cluster)
    assert (found.state, found.services_up, found.services) == ("up", 2, 2)


def test_each_version_says_what_has_changed() -> None:
    cluster = ComposeCluster()
    cluster.deploy({"web": service("web"), "mail": service("mail")})
    cluster.deploy({"web": service("web:2", environment={"A": "b"}), "chat": service("chat")})
    cluster.do(c.RollBackJob("shop", 1))
    cluster.roll()
    cluster.do(c.RestartJob("shop", group="mail"))
    job = cluster.shop
    assert [describe_change(job, version) for version in job.versions] == [
        "first version",
        "removed mail; added chat; new image for web; changed web",
        "the same as v1; rolled back",
        "restart of mail",
    ]
    old, new = (replace(job.versions[0], version=n, digests={"web": f"sha256:{n}"}) for n in (1, 2))
    assert describe_change(replace(job, versions=(old, new)), new) == "new image for web"


async def test_status_shows_the_deployed_commit_and_no_internals(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.cli.files.tracked_files.commit_of", lambda _: "4f1c2ab-dirty")
    file = tmp_path / "compose.yaml"
    file.write_text("{name: shop, services: {web: {image: web}}}")
    async with served() as api:

        async def output(*words: str) -> str:
            return "\n".join((await cube(api, *words))[1])

        await cube(api, "run", "--detach", str(file))
        status = await output("status")
        assert "v1 (4f1c2ab-dirty)" in status and "raft" not in status
        assert "raft" in await output("status", "-o", "wide")
        assert "4f1c2ab-dirty" in await output("job", "versions", "shop")
        [project] = json.loads(await output("status", "-o", "json"))["projects"]
        assert (project["name"], project["state"]) == ("shop", "starting")


@pytest.mark.parametrize(("top", "data"), [(LINE, "failing over"), ({}, "unavailable")])
def test_project_is_down_without_its_site_although_other_services_run(top: Tree, data: str) -> None:
    cluster = ComposeCluster()
    mail = service("mail", deploy={"mode": "global"})
    cluster.deploy({"web": WEB | {"ports": ["80:80"]}, "mail": mail}, **top)
    cluster.fill_standbys()
    cluster.down(cluster.hosts()[0])
    cluster.plan()
    found = summary_of(cluster)
    assert (found.state, found.data) == ("down", data)
