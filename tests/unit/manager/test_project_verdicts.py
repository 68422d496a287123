"""Tests for the verdict on each project, and that its advice works when it is followed."""

from pathlib import Path

import pytest

from cube.data.recovery.project_backups import is_project
from cube.data.volumes.claims import volume_reference
from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.storage.operations import Contents, VolumeSettings
from cube.scheduler import project_plans
from cube.scheduler.why.shared_hosts import shared_hosts
from cube.scheduler.why.standbys import standby_warnings
from tests.fakes.served import served
from tests.support.api.forecast import three
from tests.support.command_line import cube
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.scheduler.project_verdicts import MARIADB, MIGRATED, POSTGRES, write

ADVICE = "add x-cube: {max_loss: 1m} at the top of the compose file"
WEB = service("web:1", "uploads:/uploads", "./var/my_data:/data", "./app.conf:/app.conf")


@pytest.mark.parametrize(
    "services",
    [
        {"web": WEB},
        {"web": WEB | {"deploy": {"replicas": 2}}},
        {"web": WEB | MIGRATED, "migrate": service("web:1", depends_on=["db"])},
        {"web": WEB | {"pre_start": [{"command": "migrate"}]}},
    ],
    ids=["plain", "replicas", "migration", "hook"],
)
def test_new_project_is_advised_the_line_which_then_protects_it(services: Tree) -> None:
    services = services | {"db": MARIADB}
    [before] = ComposeCluster().preview(services).projects
    assert (before.is_protected, before.fix) == (False, ADVICE)
    [after] = ComposeCluster().preview(services, **LINE).projects
    assert after.verdict == (
        "shop will be protected once its standbys are ready: "
        "a dead host loses at most 1m of tables, uploads, ./var/my_data; it has no backups"
    )


def test_project_is_protected_only_while_its_standbys_could_take_over() -> None:
    cluster = ComposeCluster()
    cluster.deploy({"web": WEB, "db": POSTGRES}, **LINE)
    assert "is not protected now" in cluster.forecast().projects[0].verdict
    cluster.fill_standbys()
    [project] = cluster.forecast().projects
    assert project.is_protected
    assert project.verdict.startswith("shop is protected: a dead host loses no commit in tables,")
    assert "rows may outlive their files" in project.verdict
    cluster.now_ms += 61_000
    assert "more than max_loss behind" in cluster.forecast().projects[0].verdict
    cluster.down(cluster.hosts()[0])
    assert "it is waiting for" in cluster.forecast().projects[0].verdict
    notices = " ".join(standby_warnings(cluster.state, cluster.now_ms))
    assert "shop (uploads, ./app.conf, ./var/my_data)" in notices
    assert "cube-file" not in notices


def test_verdict_names_the_moves_for_data_on_several_hosts() -> None:
    cluster = ComposeCluster()
    cluster.deploy({"web": WEB, "db": MARIADB})
    [project] = cluster.preview({"web": WEB, "db": MARIADB}, **LINE).projects
    assert "is on several hosts, so rows may outlive their files" in project.verdict
    assert project.fix.endswith(f"cube volume move shop_tables {cluster.hosts()[0]}")


@pytest.mark.parametrize(
    ("nodes", "more", "words"),
    [
        ("abc", {"deploy": {"placement": {"constraints": ["node.hostname == a"]}}}, "two hosts"),
        ("abc", {"deploy": {"replicas": 0}, "volumes": ["/srv/a:/a"]}, "cube volume import"),
        ("abc", {"deploy": {"replicas": 0}, "volumes": ["/run/docker.sock:/s"]}, "socket"),
    ],
)
def test_line_that_would_be_refused_is_not_advised(nodes: str, more: Tree, words: str) -> None:
    [project] = ComposeCluster(nodes).preview({"web": WEB, "db": MARIADB | more}).projects
    assert words in project.fix
    assert ADVICE not in project.fix


def test_advice_for_two_nodes_includes_a_third() -> None:
    [project] = ComposeCluster("ab").preview({"web": WEB}).projects
    assert project.fix.startswith(f"{ADVICE}, and add a third host")


@pytest.mark.parametrize("options", [{"max_loss": "5m"}])
def test_advice_removes_the_options_that_would_override_the_line(options: Tree) -> None:
    volumes = {"tables": {"x-cube": options}}
    [project] = ComposeCluster().preview({"web": WEB, "db": MARIADB}, volumes=volumes).projects
    assert project.fix.startswith(f"{ADVICE}, and remove max_loss")
    assert project.fix.endswith("from tables")


def test_verdict_names_the_data_that_has_opted_out() -> None:
    volumes = {"tables": {"x-cube": {"max_loss": "off"}}}
    found = ComposeCluster().preview({"web": WEB, "db": MARIADB}, volumes=volumes, **LINE)
    assert ", except for tables: " in found.projects[0].verdict


def test_cache_without_data_gets_no_verdict_and_no_second_replica() -> None:
    found = ComposeCluster().preview({"cache": service("redis:7", ports=["6379:6379"])})
    [group] = found.hosts[0].jobs[0].groups
    assert (found.projects, group.outcome, group.fix) == ((), "comes_back", "")


async def test_each_command_gives_the_advice_once(tmp_path: Path) -> None:
    file = write(tmp_path, WEB | {"deploy": {"replicas": 2}}, {})
    async with served(three()) as api:
        results = [await cube(api, "plan", file), await cube(api, "run", "--detach", file)]
        api.world.assign("shop", "web", [0, 1], "n1")
        commands = ("plan lose", "plan lose n1", "status", "status shop", "volume ls")
        results += [await cube(api, words) for words in commands]
    for result in results:
        assert (result.out + result.err).count(ADVICE) == 1, result
        assert "./var/my_data)" in result.out + result.err
    assert results[-1].out.count("shop_uploads") == 1


async def test_leases_are_explained_only_in_the_wide_plan(tmp_path: Path) -> None:
    file = write(tmp_path, WEB, LINE)
    async with served(three()) as api:
        for words in "plan", "plan -o wide", "run --detach":
            result = await cube(api, *words.split(), file)
            assert ("cut off" in result.out + result.err) == ("wide" in words), result


@pytest.mark.parametrize(("is_unchanged", "code"), [(True, 0), (False, 2)])
async def test_adding_ro_asks_only_if_the_file_was_changed(
    is_unchanged: bool, code: int, tmp_path: Path
) -> None:
    name = "shop.app.conf.cube-file"
    async with served(three()) as api:
        await cube(api, "run", "--detach", write(tmp_path, service("a", "./app.conf:/a"), {}))
        api.world.assign("shop", "web", [0], "n1")
        seen = SeenVolume(name, name, Contents.FILLED, is_unchanged=is_unchanged)
        api.world.do(ReportVolumes(api.world.state.node_names["n1"], seen=(seen,)))
        file = write(tmp_path, service("a", "./app.conf:/a:ro"), {})
        assert (await cube(api, "run", "--detach", file)).code == code


async def test_directory_that_becomes_a_named_volume_can_keep_its_data(tmp_path: Path) -> None:
    async with served(three()) as api:
        await cube(api, "run", "--detach", write(tmp_path, service("a", "./data:/a"), {}))
        named = service("a", "uploads:/a")
        refused = await cube(api, "run", "--detach", write(tmp_path, named, {}))
        assert (refused.code, "`name: shop.data`" in refused.err) == (2, True)
        file = write(tmp_path, named, {"volumes": {"uploads": {"name": "shop.data"}}})
        assert (await cube(api, "run", "--detach", file)).code == 0


def test_protected_services_with_one_image_are_not_advised_to_separate() -> None:
    cluster = ComposeCluster()
    pair = {
        "cache": service("redis:7", "uploads:/data"),
        "queue": service("redis:7", "tables:/data"),
    }
    cluster.deploy(pair, **LINE)
    assert cluster.hosts("cache") == cluster.hosts("queue")
    assert not list(shared_hosts(cluster.state, cluster.shop, cluster.now_ms))
    cluster.deploy(pair)
    assert list(shared_hosts(cluster.state, cluster.shop, cluster.now_ms))


@pytest.mark.parametrize("command", ["plan", "run"])
async def test_refusal_names_the_keys_of_the_compose_file(command: str, tmp_path: Path) -> None:
    pinned = {"placement": {"constraints": ["node.hostname == n1"]}}
    file = write(tmp_path, service("a", "uploads:/uploads", deploy=pinned), LINE)
    async with served(three()) as api:
        assert "volumes.uploads.x-cube.max_loss" in (await cube(api, command, file)).err


def test_services_that_only_look_like_a_quorum_can_be_protected() -> None:
    sites = {f"site{number}": service("etcd", f"v{number}:/data") for number in (1, 2, 3)}
    volumes: Tree = {"v1": {}, "v2": {}, "v3": {}}
    cluster = ComposeCluster()
    cluster.deploy(sites, volumes=volumes, **LINE)
    lines = project_plans.warnings(cluster.state, cluster.shop.spec, cluster.shop.spelling)
    assert "if it is not, set volumes.v1.x-cube.max_loss" in lines[0]
    [project] = cluster.preview(sites, volumes=dict.fromkeys(volumes, LINE), **LINE).projects
    assert project.verdict.endswith("a dead host loses at most 1m of v1, v2, v3; it has no backups")


def test_volume_with_the_name_of_its_project_does_not_hide_the_project() -> None:
    cluster = ComposeCluster()
    services = {"web": service("web:1", "uploads:/uploads"), "db": POSTGRES}
    cluster.deploy(services, volumes={"uploads": {"name": "shop"}}, **LINE)
    cluster.fill_standbys()
    assert "at most 1m of shop;" in cluster.forecast().projects[0].verdict
    assert is_project(cluster.state, "shop")
    [home] = cluster.hosts()
    assert volume_reference(cluster.state, cluster.node(home), "shop") == f"shop@{home}"


@pytest.mark.parametrize(
    ("services", "backup", "ending"),
    [
        ({"web": WEB, "db": POSTGRES}, {}, "losing all hosts would cost about 1h"),
        ({"db": POSTGRES}, {}, "losing all hosts would cost about 1m"),
        ({"web": WEB}, {"backup": "6h"}, "losing all hosts would cost about 6h"),
        (
            {"web": service("web", "uploads:/u")},
            {"backup": "off"},
            "there are no backups of uploads",
        ),
    ],
)
def test_verdict_names_the_cost_of_losing_all_hosts(
    services: Tree, backup: Tree, ending: str
) -> None:
    cluster = ComposeCluster()
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    cluster.deploy(services, volumes={"uploads": {"x-cube": backup}}, **LINE)
    cluster.fill_standbys()
    cost, _, waiting = cluster.forecast().projects[0].verdict.partition("; there is no backup of ")
    assert cost.endswith(ending)
    assert waiting.endswith(" yet") == (backup != {"backup": "off"})
