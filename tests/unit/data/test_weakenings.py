"""Tests that Cube asks before a change takes protection away, and only then."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cube.api.handlers.jobs.plans import _of_borrowed_volumes
from cube.model import commands as c
from cube.model.network.addressing import NetworkSettings
from cube.model.outcome import Done
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.storage.operations import VolumeSettings
from cube.scheduler import weakenings
from tests.fakes.served import served
from tests.support.api.forecast import three
from tests.support.command_line import cube
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.scheduler.project_verdicts import MARIADB, POSTGRES, write
from tests.support.volumes.joined_sets import WEB, guest, protected

PINNED: Tree = {"deploy": {"placement": {"constraints": ["node.hostname == a"]}}}
NO_BACKUPS: Tree = {"volumes": {"uploads": {"x-cube": {"backup": "off"}}}}


def question(
    cluster: ComposeCluster, services: Tree, top: Tree, *, is_rollback: bool = False
) -> str:
    spec = cluster.command(services, **top).spec
    volumes = VolumeSettings(repository="/backups")
    state = replace(cluster.state, settings=replace(cluster.state.settings, volumes=volumes))
    spelling = spec.spelling("compose")
    return "\n".join(weakenings.of_deploy(state, spec, spelling, is_rollback=is_rollback))


@pytest.mark.parametrize(
    ("edits", "top", "words"),
    [
        ({}, {}, ["tables, uploads would no longer fail over", 'keep x-cube.max_loss: "1m"']),
        ({}, {"x-cube": {"max_loss": "1h"}}, ["uploads could lose 1h of writes, instead of 1m"]),
        (
            {},
            LINE | {"volumes": {"uploads": {"x-cube": {"max_loss": "off"}}}},
            ["uploads.x-cube.max_loss"],
        ),
        ({"web": WEB | {"x-cube": {"disposable": True}}}, LINE, ["remove services.web.x-cube"]),
        ({"web": WEB | PINNED}, LINE, ["fewer than two hosts"]),
        ({"db": POSTGRES | {"command": "-c fsync=off"}}, LINE, ["instead of none", "fsync=off"]),
        ({"db": POSTGRES | {"volumes": [*POSTGRES["volumes"], "./app.conf:/c"]}}, LINE, [":ro"]),
        ({}, {"x-cube": {"max_loss": "1m", "failover": "manual"}}, ["remove x-cube.failover"]),
        ({}, LINE | {"volumes": {"uploads": {"x-cube": {"before": ["sync"]}}}}, ["hourly"]),
        ({"queue": service("redis", command="--dir /tmp")}, LINE, ["only in memory"]),
        ({"proxy": service("nginx") | PINNED}, LINE, ["proxy", "fewer than two hosts"]),
    ],
)
def test_edit_that_weakens_protection_is_asked_about_once(
    edits: Tree, top: Tree, words: list[str]
) -> None:
    cluster = protected()
    services = {"web": WEB, "db": POSTGRES} | edits
    text = question(cluster, services, top)
    assert all(word in text for word in words), text
    cluster.deploy(services, **top)
    assert not question(cluster, services | {"mail": service("mail")}, top)


@pytest.mark.parametrize(
    ("services", "top"),
    [
        ({"web": WEB | {"image": "web:2", "scale": 2}, "db": POSTGRES}, LINE),
        ({"web": WEB, "db": POSTGRES, "dump": service("dump", "tables:/in")}, LINE),
        ({"site": WEB, "sql": POSTGRES}, LINE),
        ({"web": service("web", "uploads:/uploads", "./photos:/p"), "db": POSTGRES}, LINE),
        ({"web": WEB, "db": POSTGRES}, {"x-cube": {"max_loss": "30s"}}),
        ({"web": WEB, "db": POSTGRES}, LINE | NO_BACKUPS),
    ],
)
def test_ordinary_edit_raises_no_question(services: Tree, top: Tree) -> None:
    assert not question(protected(), services, top)


def test_rollback_to_a_version_without_backups_is_asked_about() -> None:
    text = question(protected(), {"web": WEB, "db": POSTGRES}, LINE | NO_BACKUPS, is_rollback=True)
    assert text.startswith("uploads would no longer be backed up")


@pytest.mark.parametrize(
    ("reader", "volume", "cause"),
    [
        (WEB, "shop_uploads", ""),
        (WEB | PINNED, "shop_uploads", "fewer than two hosts"),
        (WEB | {"deploy": {"mode": "global"}}, "shop_uploads", "every node"),
        (service("tar", "uploads:/in", "/srv/out:/out"), "shop_uploads", "/srv/out"),
        (service("tar", "uploads:/in", "tables:/out"), "shop_tables", "any second"),
    ],
)
def test_guest_is_asked_about_only_if_it_cannot_follow_a_failover(
    reader: Tree, volume: str, cause: str
) -> None:
    text = question(protected(), {"reader": reader}, guest(volume))
    assert cause in text if cause else not text


def test_project_is_reported_while_a_guest_ties_it_to_its_host() -> None:
    cluster = protected()
    assert not weakenings.lasting_gap(cluster.state, cluster.shop)
    cluster.deploy({"reader": service("tar", "uploads:/in", "/srv/out:/out")}, **guest())
    assert "uploads would not fail over" in weakenings.lasting_gap(cluster.state, cluster.shop)


def test_project_is_reported_once_too_few_nodes_remain() -> None:
    cluster = protected()
    cluster.down("c")
    assert cluster.do(c.RemoveNode(cluster.node("c"))) == Done()
    assert "needs 3 nodes" in weakenings.lasting_gap(cluster.state, cluster.shop)


@pytest.mark.parametrize(
    ("database", "cordons", "code"), [(MARIADB, False, 0), (MARIADB, True, 2), (POSTGRES, False, 2)]
)
async def test_drain_asks_unless_another_host_gets_the_standby_at_once(
    database: Tree, cordons: bool, code: int
) -> None:
    cluster = ComposeCluster()
    cluster.deploy({"db": database}, **LINE)
    cluster.fill_standbys()
    [standby] = cluster.state.storage.standbys
    [third] = set(cluster.state.nodes) - {standby.source, standby.target}
    cluster.do(c.SetEligibility(third, not cordons))
    async with served(cluster, "a") as api:
        name = cluster.state.name_of_node(standby.target)
        result = await cube(api, f"node drain --detach {name}")
    assert (result.code, "could not fail over" in result.err) == (code, bool(code))


async def test_run_and_rollback_refuse_to_drop_the_line_without_a_terminal(tmp_path: Path) -> None:
    async with served(three()) as api:
        await cube(api, "run", "--detach", write(tmp_path, WEB, {}))
        api.world.assign("shop", "web", [0], "n1")
        await cube(api, "run", "--detach", write(tmp_path, WEB, LINE))
        for command in f"run {write(tmp_path, WEB, {})}", "rollback shop 1":
            refused = await cube(api, f"{command} --detach")
            assert refused.code == 2 and "uploads would no longer fail over" in refused.err
        assert (await cube(api, "rollback shop 1 --detach --yes")).code == 0


@pytest.mark.parametrize(
    ("first", "command", "loss"),
    [
        ("", "node cordon b", ""),
        ("node cordon c", "node cordon b", "could not fail over"),
        ("", "node label b rack=1", ""),
        ("node label c disk=slow", "node label b disk=slow", "could not fail over"),
        ("", "cluster settings preemption=off", ""),
        ("", "cluster settings network=off", "no longer be streamed"),
        ("", "cluster settings volume_backups=off", "no longer be backed up"),
        ("", "cluster settings volume_repository=off", "no longer be backed up"),
        ("", "update --detach shop/db --env A=b", ""),
        ("", "update --detach shop/db -- -c fsync=off", "instead of none"),
        ("scale --detach shop/web=2", "scale --detach shop/web=3", ""),
        ("", "scale --detach shop/db=2", "would no longer fail over"),
    ],
)
async def test_command_changes_nothing_without_consent_if_it_weakens_protection(
    first: str, command: str, loss: str
) -> None:
    cluster = ComposeCluster()
    network = NetworkSettings(enabled=True, range="10.212.0.0/14")
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups"), network=network))
    fast = {"deploy": {"placement": {"constraints": ["node.labels.disk != slow"]}}}
    cluster.deploy({"web": WEB | fast, "db": POSTGRES}, **LINE)
    cluster.fill_standbys()
    async with served(cluster, "a") as api:
        assert not first or (await cube(api, first)).code == 0
        index = cluster.state.index
        result = await cube(api, command)
        assert (result.code, loss in result.err) == (2 if loss else 0, True), result.err
        if loss:
            assert cluster.state.index == index
            words = command.split()
            assert (await cube(api, *words[:2], "--yes", *words[2:])).code == 0


@pytest.mark.parametrize(("nodes", "code"), [("abc", 2), ("abcd", 0)])
async def test_removal_of_a_node_asks_if_too_few_would_remain(nodes: str, code: int) -> None:
    cluster = protected(nodes)
    cluster.down("c")
    async with served(cluster, "a") as api:
        result = await cube(api, "node rm c")
    assert (result.code, "without a command" in result.err) == (code, bool(code))


def beside_media(line: Tree) -> ComposeCluster:
    """Return a protected shop, with the project `media` on the same host."""
    cluster = protected()
    here = {"placement": {"constraints": [f"node.hostname == {cluster.hosts()[0]}"]}}
    cluster.deploy({"web": WEB | {"deploy": here}}, name="media")
    cluster.deploy({"web": WEB}, name="media", **line)
    return cluster


def external(**names: str) -> Tree:
    return {"volumes": {key: {"external": True, "name": name} for key, name in names.items()}}


MANUAL: Tree = {"x-cube": {"max_loss": "1m", "failover": "manual"}}
BRIDGE: Tree = {"tar": service("tar", "a:/a:ro", "b:/b:ro")}
BRIDGED: Tree = {"name": "dumps"} | external(a="shop_uploads", b="media_uploads")


@pytest.mark.parametrize(
    ("line", "loss"),
    [
        ({}, "without a command"),
        (MANUAL, "without a command"),
        ({"x-cube": {"max_loss": "1h"}}, "1h of writes"),
        (LINE, ""),
    ],
)
def test_new_service_that_mounts_less_protected_data_is_asked_about(line: Tree, loss: str) -> None:
    cluster = beside_media(line)
    services = {"web": WEB, "db": POSTGRES, "thumbs": service("thumbs", "m:/m:ro")}
    top = LINE | external(m="media_uploads")
    text = question(cluster, services, top)
    assert (loss in text and "do not mount media_uploads" in text) if loss else not text
    cluster.deploy(services, **top)
    assert bool(weakenings.lasting_gap(cluster.state, cluster.shop)) == bool(loss)


def test_job_that_joins_two_projects_is_asked_about_if_one_is_less_protected() -> None:
    assert not question(beside_media(LINE), BRIDGE, BRIDGED)
    assert "shop_uploads would no longer" in question(beside_media(MANUAL), BRIDGE, BRIDGED)


def test_project_that_drops_its_line_is_told_which_other_data_that_affects() -> None:
    cluster = beside_media(LINE)
    cluster.deploy(BRIDGE, **BRIDGED)
    assert "shop_uploads would no longer" in question(cluster, {"web": WEB}, {"name": "media"})


@pytest.mark.promise("P3")
@pytest.mark.parametrize("is_granted", [False, True])
def test_application_is_asked_only_about_a_volume_that_it_was_granted(is_granted: bool) -> None:
    cluster = protected()
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop", "volume=shop_uploads")))
    cluster.do(ChangeApp("report", AppAction.ASSIGN, ("job=report",)))
    if is_granted:
        cluster.do(ChangeApp("report", AppAction.GRANT, ("volume=shop_uploads",)))
    spec = cluster.command({"reader": WEB | PINNED}, **guest()).spec
    call = Mock(whole_state=cluster.state, identity=Mock(app="report"))
    assert bool(_of_borrowed_volumes(call, spec)) == is_granted
