"""Tests of deploys that mount volumes which are on different hosts."""

import asyncio
from pathlib import Path

import pytest
import yaml
from msgspec.structs import replace

from cube.api import forwarding
from cube.model import commands as c
from cube.model.deployment import DeploymentStatus
from cube.model.outcome import Done, JobAccepted
from cube.scheduler.gathering import must_gather, needed_moves
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import served
from tests.support.command_line import cube
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.volume_operations import advance, complete
from tests.support.waiting import until

DB = service("app", "tables:/tables")
WITH_UPLOADS = service("app", "tables:/tables", "uploads:/uploads")
WEB = service("web", "uploads:/uploads")
OWN_OPTIONS = {name: {"x-cube": {"max_loss": "off"}} for name in ("tables", "uploads")}


def apart(*, is_mounted: bool = False, **top: Tree) -> ComposeCluster:
    """Return a project with `tables` on a, and `uploads` on b."""
    cluster = ComposeCluster()
    cluster.deploy({"db": DB, "web": WEB}, **top)
    for group, name, node in ("db", "shop_tables", "a"), ("web", "shop_uploads", "b"):
        if (home := cluster.hosts(group)[0]) != node:
            complete(cluster, "move", home, node, (name,), id_=f"move{group}1")
            cluster.roll()
    if not is_mounted:
        cluster.deploy({"db": DB}, **top)
    return cluster


@pytest.mark.parametrize("top", [{}, LINE | {"volumes": OWN_OPTIONS}], ids=["no line", "exempt"])
@pytest.mark.parametrize("is_mounted", [False, True])
@pytest.mark.parametrize(
    "services",
    [
        {"db": WITH_UPLOADS},
        {"db": DB, "web": WITH_UPLOADS},
        {"renamed": WITH_UPLOADS},
        {"db": DB, "web": WEB | {"network_mode": "service:db"}},
        {
            "db": service("app", "tables:/tables", "new:/new"),
            "web": service("web", "uploads:/uploads", "new:/new"),
        },
    ],
    ids=["second volume", "another's volume", "new service", "shared network", "new volume"],
)
def test_services_run_after_the_needed_moves(services: Tree, is_mounted: bool, top: Tree) -> None:
    cluster = apart(is_mounted=is_mounted, **top)
    top = top | {"volumes": top.get("volumes", {}) | {"new": {"x-cube": {"max_loss": "off"}}}}
    spec = cluster.command(services, **top).spec
    assert must_gather(cluster.state, spec)
    [move] = needed_moves(cluster.state, spec)
    assert is_mounted or (move.reference, move.tasks) == ("shop_uploads", ())
    complete(cluster, "move", move.source, move.target, (move.reference,))
    cluster.deploy(services, **top)
    assert [cluster.hosts(name) for name in services] == [[move.target]] * len(services)


def test_volumes_are_gathered_on_a_host_that_the_new_version_allows() -> None:
    cluster = apart()
    pinned = {"deploy": {"placement": {"constraints": ["node.hostname == b"]}}}
    [move] = needed_moves(cluster.state, cluster.command({"db": WITH_UPLOADS | pinned}).spec)
    assert (move.reference, move.target) == ("shop_tables", "b")


def test_deploy_never_moves_another_projects_volumes() -> None:
    cluster = apart()
    cluster.see("shop_uploads", "b", is_unchanged=False)
    cluster.deploy({"report": service("report", "own:/own")}, name="guest", volumes={"own": {}})
    [task] = cluster.live("guest", "report").values()
    if (home := cluster.state.name_of_node(task.node_id)) != "c":
        complete(cluster, "move", home, "c", ("guest_own",))
        cluster.roll()
    volumes = {"own": {}, "theirs": {"external": True, "name": "shop_uploads"}}
    services = {"report": service("report", "own:/own", "theirs:/theirs:ro")}
    spec = cluster.command(services, name="guest", volumes=volumes).spec
    [move] = needed_moves(cluster.state, spec)
    assert (move.reference, move.target) == ("guest_own", "b")


def test_volumes_of_different_services_or_replicas_stay_apart() -> None:
    cluster = apart(is_mounted=True)
    cluster.may_share = False
    services = {"db": DB, "web": WEB, "peer": service("peer", "own:/own", scale=3)}
    cluster.deploy(services, volumes={"own": {}})
    assert len(set(cluster.hosts("peer"))) > 1
    spec = cluster.command(services, volumes={"own": {}}).spec
    assert not must_gather(cluster.state, spec)
    assert needed_moves(cluster.state, spec) == ()


@pytest.mark.parametrize("is_lost", [False, True])
def test_task_keeps_running_if_a_version_is_submitted_without_the_moves(is_lost: bool) -> None:
    cluster = apart()
    if is_lost:
        remove(cluster, "b")
    [before] = cluster.tasks_of("db")
    version = cluster.deploy({"db": WITH_UPLOADS}).version
    assert [task.id for task in cluster.tasks_of("db")] == [before.id]
    [failed] = [one for one in cluster.shop.deployments if one.version == version]
    assert failed.status is not DeploymentStatus.SUCCESSFUL
    assert "cube volume move shop_uploads a" in failed.message


def remove(cluster: ComposeCluster, node: str) -> None:
    cluster.down(node)
    assert cluster.do(c.RemoveNode(cluster.node(node))) == Done()


def write(directory: Path) -> str:
    volumes = {"tables": None, "uploads": None}
    tree = {"name": "shop", "services": {"db": WITH_UPLOADS}, "volumes": volumes}
    (directory / "compose.yaml").write_text(yaml.safe_dump(tree))
    return str(directory / "compose.yaml")


async def test_run_moves_an_unused_volume_before_it_deploys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "is_here", lambda *_: True)  # b has no agent to measure it
    cluster = apart()
    version = cluster.shop.version
    async with served(cluster, "a") as api:
        api.shared.volumes = FakeLocalVolumes()
        running = asyncio.create_task(cube(api, "run", "--detach", write(tmp_path)))
        await until(lambda: bool(cluster.state.storage.active()) or running.done())
        assert not running.done(), running.result()
        assert cluster.shop.version == version
        [move] = cluster.state.storage.active()
        advance(cluster, "holding", move.id)
        advance(cluster, "done", move.id)
        assert (await running).code == 0
    cluster.roll()
    assert [task.version for task in cluster.tasks_of("db")] == [version + 1]


async def test_run_needs_consent_to_restart_a_service_for_a_move(tmp_path: Path) -> None:
    cluster = apart(is_mounted=True)
    before = cluster.state
    services = {"db": WITH_UPLOADS, "web": WEB}
    tree = {"name": "shop", "services": services, "volumes": {"tables": None, "uploads": None}}
    (tmp_path / "compose.yaml").write_text(yaml.safe_dump(tree))
    async with served(cluster, "a") as api:
        refused = await cube(api, "run", "--detach", str(tmp_path / "compose.yaml"))
    assert (refused.code, "uploads will move from b to a" in refused.err) == (2, True), refused.err
    assert (cluster.state.jobs, cluster.state.storage) == (before.jobs, before.storage)


async def test_plan_shows_the_move_and_a_stale_run_makes_none(tmp_path: Path) -> None:
    cluster = apart()
    before = cluster.state.storage
    async with served(cluster, "a") as api:
        plan = await cube(api, "plan", write(tmp_path))
        stale = await cube(api, f"run --yes --check-version 77 {write(tmp_path)}")
    assert "uploads will move from b to a" in plan.out + plan.err
    assert "would fail" not in plan.out + plan.err
    assert "not 77" in stale.err and "moving" not in stale.err
    assert cluster.state.storage == before


async def test_advice_for_a_lost_volume_without_a_backup_works(tmp_path: Path) -> None:
    cluster = apart()
    remove(cluster, "b")
    async with served(cluster, "a") as api:
        refused = await cube(api, "run", "--detach", write(tmp_path))
        advice = "volume recover shop_uploads --empty"
        assert (refused.code, f"cube {advice}" in refused.err) == (5, True), refused.err
        assert (await cube(api, advice)).code == 2
        assert (await cube(api, f"{advice} --yes")).code == 0
        assert (await cube(api, "run", "--detach", write(tmp_path))).code == 0
    cluster.roll()
    assert [task.version for task in cluster.tasks_of("db")] == [cluster.shop.version]


async def test_undo_of_an_upgrade_first_needs_the_volumes_of_its_version_together() -> None:
    def postgres(major: int, *more: str) -> Tree:
        return {"db": service(f"postgres:{major}", "tables:/var/lib/postgresql/data", *more)}

    cluster = ComposeCluster()
    cluster.deploy(postgres(15, "uploads:/dumps"), **LINE)
    submit = cluster.command(postgres(16, "uploads:/dumps"), **LINE)
    upgrade = cluster.do(replace(submit, new_major=c.NewMajor.UPGRADE))
    assert isinstance(upgrade, JobAccepted)
    for step in "holding", "done":
        advance(cluster, step, upgrade.operation_id)
    cluster.roll()
    cluster.deploy(postgres(16), **LINE)
    [home] = cluster.hosts("db")
    other = min({"a", "b", "c"} - {home})
    complete(cluster, "move", home, other, ("shop_uploads",))
    async with served(cluster, "a") as api:
        refused = await cube(api, "volume undo shop_tables")
        assert (refused.code, f"cube volume move shop_uploads {home}" in refused.err) == (5, True)
        complete(cluster, "move", other, home, ("shop_uploads",), id_="second2")
        assert "will return to v1" in (await cube(api, "volume undo shop_tables")).err
