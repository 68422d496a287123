"""Tests for `cube rm --purge`, from the command line down to the state machine."""

import json
from collections.abc import AsyncIterator

import msgspec
import pytest

from cube.api.security.auth import Access
from cube.cli.commands.jobs import purge
from cube.compose.project import Composed, parse_compose
from cube.data.deploys.belongings import Kept, belongings
from cube.data.volumes.claims import records_named
from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.ids import JobId
from cube.model.job import JobSpec, JobType
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole, secret_hash
from cube.model.storage.stored_values import FINGERPRINT_BYTES, StoredKind
from cube.volumes.core.leftovers import Leftover, leftovers
from tests.fakes.served import Served, served
from tests.support.api.auth import SECRET, bearer
from tests.support.builders import TERM, Machine, World, job_spec
from tests.support.cli.images import ONE, TWO, push
from tests.support.command_line import cube
from tests.support.volume_operations import complete, start

SHOP = b"""
name: shop
services:
  db:
    image: shop/web:1
    volumes: ["data:/data", "shop_old:/old", {type: bind, source: /srv/uploads, target: /up}]
    configs: [shop_settings, shop_motd]
volumes: {data: {}, shop_old: {external: true}}
configs: {shop_settings: {external: true}, shop_motd: {external: true}}
"""


def composed_spec(text: bytes) -> JobSpec:
    composed = parse_compose(text)
    assert isinstance(composed, Composed)
    return composed.spec


def shop_spec() -> JobSpec:
    """Return the job as if its configs had come with its files, which the parser cannot read here."""
    return msgspec.structs.replace(composed_spec(SHOP), external=())


def with_shop(world: Machine) -> None:
    """Add the job, with volumes on n1 and no running task."""
    push(world, ONE, "1")
    push(world, TWO, "2")
    world.do(c.StoreVersion(StoredKind.CONFIG, "shop_settings", b"a", 1, except_job="shop"))
    world.do(c.StoreVersion(StoredKind.CONFIG, "shop_motd", b"a", 1))
    world.do(c.SubmitJob(shop_spec(), JobId("shop-id"), format="compose"))
    (task,) = world.assign("shop", "db", [0], "n1")
    world.do(c.StopJob("shop"))
    world.report(task, "completed", released=True)


def blog(image: str = "nginx", **mounts: str) -> JobSpec:
    listed = [{"type": kind, "source": name, "target": f"/{kind}"} for kind, name in mounts.items()]
    group: dict[str, object] = {"driver": "docker", "image": image, "ports": {}, "mounts": listed}
    return job_spec("blog", web=group)


def left(api: Served) -> set[str]:
    state = api.world.state
    tags = (f"{one.name}:{tag}" for one in state.repositories.values() for tag in one.tags)
    return {*state.job_names, *state.stored, *tags, *api.local_tasks.volumes}


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served() as found:
        with_shop(found.world)
        found.local_tasks.volumes |= {"shop_data": True, "shop_old": True}
        yield found


async def test_purge_asks_and_then_removes_all_but_external_volumes_and_paths(api: Served) -> None:
    before = left(api)
    code, _, err = await cube(api, "rm shop --purge")
    assert (code, left(api)) == (2, before)
    for name in (
        "volume shop_data on n1",
        "config shop_motd",
        "image shop/web:1",
        "image shop/web:2",
    ):
        assert err.index("permanently deleted") < err.index(name) < err.index("will be kept")
    assert (await cube(api, "rm shop --purge --yes --detach"))[0] == 2

    code, out, err = await cube(api, "rm shop --purge --yes -o json")
    assert (code, left(api)) == (0, {"shop_old"})
    assert [item["name"] for item in json.loads(out)["kept"]] == ["shop_old", "/srv/uploads"]
    assert "volume shop_old on n1: it is external" in err
    assert (await cube(api, "rm shop --purge --yes"))[0] == 0
    assert left(api) == {"shop_old"}
    assert (await cube(api, "rm nope --purge --yes"))[0] == 4


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.usefixtures("unowned_volumes")
async def test_purge_keeps_what_an_old_version_of_a_stopped_job_uses(
    api: Served, monkeypatch: pytest.MonkeyPatch, is_late: bool
) -> None:
    def use(*_: object, **__: object) -> None:
        api.world.submit(blog("shop/web:1", volume="shop_data", config="shop_motd"))
        api.world.submit(blog())
        api.world.submit(blog("httpd"))
        api.world.do(c.StopJob("blog"))

    if is_late:  # while the question is on the screen
        monkeypatch.setattr(purge, "confirm", use)
    else:
        use()
    code, _, err = await cube(api, "rm shop --purge --yes")
    assert code == 0
    assert left(api) - {"shop/web:2"} == {
        "blog",
        "config/shop_motd",
        "shop/web:1",
        "shop_data",
        "shop_old",
    }
    assert "volume shop_data on n1: also used by blog" in err
    assert "deleted config shop_motd" not in err


async def test_purge_changes_nothing_if_the_job_was_deployed_during_the_question(
    api: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = left(api)
    api.world.do(c.DeleteJob("shop"))
    monkeypatch.setattr(purge, "confirm", lambda *_, **__: api.world.submit(shop_spec()))
    assert (await cube(api, "rm shop --purge --yes"))[0] == 5
    assert left(api) == before


async def test_plain_removal_names_what_stays_and_a_purge_can_follow(api: Served) -> None:
    _, _, err = await cube(api, "rm shop --yes")
    for name in (
        "volume shop_data on n1",
        "config shop_motd",
        "image shop/web:1",
        "path /srv/uploads",
    ):
        assert name in err
    _, _, err = await cube(api, "rm shop --purge --yes")
    assert left(api) == {"config/shop_motd", "shop/web:1", "shop/web:2", "shop_old"}
    assert "image shop/web:1: it is linked to the job only by name" in err


async def test_purge_that_cannot_delete_a_volume_fails_and_can_be_repeated(api: Served) -> None:
    api.local_tasks.failure = DriverFailed("engine_down", "no answer", transient=True)
    assert (await cube(api, "rm shop --purge --yes"))[0] == 1
    api.local_tasks.failure = None
    assert (await cube(api, "rm shop --purge --yes"))[0] == 0
    assert left(api) == {"shop_old"}


@pytest.mark.parametrize("moment", ["before", "confirm", "_new_obstacle"])
async def test_purge_leaves_a_volume_to_its_node_if_that_goes_down(
    monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    world = World()
    with_shop(world)
    n1 = world.state.node_names["n1"]

    def lose_node(*_: object, **__: object) -> str:
        world.do(c.SetNodeStatus(TERM, n1, NodeStatus.DOWN))
        return ""

    if moment == "before":
        lose_node()
    else:
        monkeypatch.setattr(purge, moment, lose_node)
    async with served(world, "n2") as api:
        for _ in range(2):
            code, _out, err = await cube(api, "rm shop --purge --yes")
            assert code == 0, err
            assert "on n1 will be deleted when n1 is back" in err
    assert leftovers(world.state, n1, world.now_ms) == [Leftover("shop_data")]


@pytest.mark.parametrize("is_removed_first", [False, True])
async def test_purge_cancels_a_running_backup(api: Served, is_removed_first: bool) -> None:
    if is_removed_first:
        api.world.do(c.DeleteJob("shop"))
    names = ("shop_data", "shop_old")
    assert start(api.world, "backup", "n1", "n1", names) == Done()
    code, _, err = await cube(api, "rm shop --purge --yes")
    assert code == 0, err
    assert "shop_data" not in left(api) and not api.world.state.storage.active()


def test_set_aside_copies_are_purged_even_if_a_node_is_down() -> None:
    world = World()
    with_shop(world)
    complete(world, "move", "n1", "n2", ("shop_data", "shop_old"))
    world.do(c.SetNodeStatus(TERM, world.state.node_names["n2"], NodeStatus.DOWN))
    world.do(c.DeleteJob("shop"))
    found = [
        (item.name.partition(".")[0], world.state.name_of_node(item.node_id), item.kept)
        for item in belongings(world.state, "shop")
        if item.kind == "volume"
    ]
    assert found == [
        ("shop_data", "n1", None),
        ("shop_data", "n2", None),
        ("shop_old", "n1", Kept.EXTERNAL),
        ("shop_old", "n2", Kept.EXTERNAL),
    ]


@pytest.mark.usefixtures("unowned_volumes")
async def test_app_token_purges_only_names_that_its_application_owns_alone() -> None:
    async with served(access=Access(tokens=True)) as api:
        world, headers = api.world, bearer("0000000a")
        with_shop(world)
        world.submit(blog(volume="shop_old"))
        world.do(c.CreateToken("0000000a", secret_hash(SECRET), TokenRole.DEPLOYER, app="shop"))
        grants = ("config=shop_motd", "allow=bind", "volume=shop_old")
        world.do(ChangeApp("shop", AppAction.GRANT, grants))
        owned = ("job=shop", "config=shop_settings", "image=shop/web", "volume=shop_data")
        assert not isinstance(world.do(ChangeApp("shop", AppAction.ASSIGN, owned)), Rejected)
        world.do(ChangeApp("bank", AppAction.GRANT, ("image=shop/web",)))

        text = json.dumps(await api.get("/v1/jobs/shop/belongings", 200, **headers))
        assert "only an operator" in text and "blog" not in text and "bank" not in text
        await api.get("/v1/jobs/blog/belongings", 404, **headers)
        await api.problem("POST", "/v1/jobs/blog/purge", 403, json={"version": 1}, headers=headers)
        keys = ["config=shop_motd", "config=shop_settings", f"image=shop/web@{ONE}"]
        body = {"version": 1, "keys": keys}
        async with api.client.post("/v1/jobs/shop/purge", json=body, headers=headers) as response:
            assert (await response.json())["kept"] == [keys[0], keys[2]]
        assert left(api) == {"blog", "config/shop_motd", "shop/web:1", "shop/web:2"}


@pytest.mark.parametrize(("format_", "kept"), [("compose", Kept.EXTERNAL), ("", None)])
def test_volume_without_the_projects_prefix_is_external_only_in_a_compose_file(
    format_: str, kept: Kept | None
) -> None:
    world = World()
    world.do(c.SubmitJob(blog(volume="posts"), JobId("blog-id"), format=format_))
    world.assign("blog", "web", [0], "n1")
    assert [item.kept for item in belongings(world.state, "blog")] == [kept]
    world.do(c.DeleteJob("blog"))
    assert [item.kept for item in belongings(world.state, "blog")] == [kept]


def test_volumes_of_a_system_job_are_found_on_the_nodes_where_it_ran() -> None:
    world = World()
    world.submit(msgspec.structs.replace(blog(volume="posts"), type=JobType.SYSTEM))
    assert [item.kept for item in belongings(world.state, "blog")] == [Kept.NODE_UNKNOWN]
    world.assign("blog", "web", [0], "n2")
    found = [(item.node_id, item.kept) for item in belongings(world.state, "blog")]
    assert found == [(world.state.node_names["n2"], None)]


@pytest.mark.parametrize("kind", StoredKind)
@pytest.mark.parametrize("origin", ["", "blog"], ids=["set manually", "once in the project"])
@pytest.mark.parametrize(
    ("key", "definition", "name"),
    [
        ("key", "{external: true}", "key"),
        ("blog_key", "{external: true}", "blog_key"),
        ("key", "{external: true, name: blog_key}", "blog_key"),
        ("key", "{external: {name: blog_key}}", "blog_key"),
    ],
)
@pytest.mark.parametrize("is_removed_first", [False, True])
def test_purge_keeps_an_external_secret_or_config(
    kind: StoredKind, origin: str, key: str, definition: str, name: str, is_removed_first: bool
) -> None:
    world = World()
    is_secret = kind is StoredKind.SECRET
    data, fingerprint = (b"sealed:a", bytes(FINGERPRINT_BYTES)) if is_secret else (b"a", b"")
    world.do(c.StoreVersion(kind, name, data, 1, fingerprint, except_job=origin))
    text = f"""
        name: blog
        services: {{web: {{image: nginx, {kind}s: [{key}]}}}}
        {kind}s: {{{key}: {definition}}}
    """
    world.do(c.SubmitJob(composed_spec(text.encode()), JobId("blog-id"), format="compose"))
    assert [item.kept for item in belongings(world.state, "blog")] == [Kept.EXTERNAL]
    if is_removed_first:
        world.do(c.DeleteJob("blog"))
    world.do(c.PurgeJob("blog", 0 if is_removed_first else 1, (f"{kind}={name}",)))
    assert (list(world.state.job_names), list(world.state.stored)) == ([], [f"{kind}/{name}"])


@pytest.mark.parametrize(("format_", "kept"), [("compose", Kept.EXTERNAL), ("", None)])
def test_config_without_the_projects_prefix_is_external_only_in_a_compose_file(
    format_: str, kept: Kept | None
) -> None:
    world = World()
    world.do(c.StoreVersion(StoredKind.CONFIG, "motd", b"a", 1))
    world.do(c.SubmitJob(blog(config="motd"), JobId("blog-id"), format=format_))
    assert [item.kept for item in belongings(world.state, "blog")] == [kept]


@pytest.mark.parametrize("command", ["stop blog", "rm blog --yes", "rm blog --purge --yes"])
async def test_task_on_a_dead_node_is_not_reported_as_stopped(command: str) -> None:
    world = World()
    world.submit(blog())
    (task,) = world.assign("blog", "web", [0], "n2")
    world.report(task, "running")
    world.do(c.SetNodeStatus(TERM, world.state.node_names["n2"], NodeStatus.DOWN))
    async with served(world) as api:
        code, _, err = await cube(api, command)
    assert code == 0
    assert "all tasks of blog have stopped" not in err
    assert "blog.web.0 on n2" in err


async def test_purge_does_not_wait_for_a_task_on_a_silent_node() -> None:
    world = World()
    world.running(blog(volume="posts"), "n2")
    world.do(c.SetNodeStatus(TERM, world.state.node_names["n2"], NodeStatus.SUSPECT))
    async with served(world) as api:
        code, _, err = await cube(api, "rm blog --purge --yes --timeout 1s")
    assert code == 0, err
    assert "blog.web.0 on n2 may still be running" in err


async def test_volume_that_the_node_does_not_own_is_not_reported_as_deleted(api: Served) -> None:
    del api.local_tasks.volumes["shop_data"]
    code, out, err = await cube(api, "rm shop --purge --yes -o json")
    assert code == 0
    assert "shop_data" not in [item["name"] for item in json.loads(out)["removed"]]
    assert "volume shop_data on n1: it does not exist, or this cluster did not create it" in err
    assert not records_named(api.world.state, "shop_data")


@pytest.mark.parametrize("line", ["rm blog --purge --yes", "volume rm posts --node n1 --yes"])
@pytest.mark.parametrize("is_renewed", [False, True])
async def test_record_of_a_volume_that_was_never_created_is_dropped(
    line: str, is_renewed: bool
) -> None:
    world = World()
    # A volume that is created again after its removal has a placeholder in the state.
    for is_last in (False, True) if is_renewed else (True,):
        world.submit(blog(volume="posts"))
        (task,) = world.assign("blog", "web", [0], "n1")
        world.report(task, "rejected", released=True)
        if not is_last:
            world.do(c.SetNodeStatus(TERM, task.node_id, NodeStatus.SUSPECT))
            world.do(c.PurgeJob("blog", 1, ("volume=posts",)))
            world.do(c.SetNodeStatus(TERM, task.node_id, NodeStatus.READY))
    world.do(c.DeleteJob("blog"))
    assert records_named(world.state, "posts")
    async with served(world) as api:
        await cube(api, line)
    assert not records_named(world.state, "posts")
