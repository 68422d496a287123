"""Tests for taking over the volumes that Docker Compose has left, through the API and `cube run`."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cube.model import commands as c
from cube.model.launch import DriverInfo
from cube.model.lifecycle import NodeStatus
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole
from cube.model.views.volumes import ComposeVolume
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, read, served
from tests.support.api.auth import IDS, bearer
from tests.support.builders import TERM, World, node_facts
from tests.support.command_line import cube
from tests.unit.api.passing import create_token, forwarding_access

SHOP = """
name: shop
services:
  db: {image: postgres, volumes: [db:/db, wal:/wal]}
  web: {image: web, volumes: [media:/media], deploy: {replicas: 2}}
  cache: {image: redis}
volumes: {db: {}, wal: {}, media: {}}
"""
DB, WAL, MEDIA = (ComposeVolume(name=f"shop_{key}") for key in ("db", "wal", "media"))
CACHE = ComposeVolume(name=64 * "a", service="cache", target="/data")
BUSY = msgspec.structs.replace(DB, used_by=("shop-db-1",))
DOCKER = {"docker": DriverInfo("docker", True, attributes={"version": "28"})}

Volumes = Sequence[ComposeVolume]


@contextlib.asynccontextmanager
async def cluster(
    on_n1: Volumes = (), on_n2: Volumes = (), *, tokens: bool = False, n2_at: str = "10.0.0.2"
) -> AsyncIterator[tuple[Served, Served]]:
    world = World(
        node_facts("n1", 1, drivers=DOCKER), node_facts("n2", 2, drivers=DOCKER, advertise=n2_at)
    )
    access = forwarding_access() if tokens else None
    async with served(world, "n1", access=access) as n1, served(world, "n2", access=access) as n2:
        n1.shared.volumes = FakeLocalVolumes(left_by_compose=list(on_n1))
        n2.shared.volumes = FakeLocalVolumes(left_by_compose=list(on_n2))
        yield n1, n2


async def post(api: Served, path: str, status: int, text: str = SHOP, **headers: str) -> Any:
    headers["Content-Type"] = "application/yaml"
    async with api.client.post(path, data=text.encode(), headers=headers) as response:
        return await read(response, status)


def adopted(api: Served) -> set[tuple[str, str]]:
    state = api.world.state
    return {(state.name_of_node(one.node_id), one.engine_name) for one in state.storage.copies()}


@pytest.mark.parametrize(
    ("on_n1", "on_n2", "query", "detail"),
    [
        ([], [DB], "", "would start empty, but n2 has volume shop_db from Docker Compose"),
        ([CACHE], [], "", "n1 has /data of cache.0 from Docker Compose"),
        ([], [DB, WAL], "?adopt=shop_db", "would start empty"),
        ([], [DB], "?adopt=shop_db,shop_wal", "nodes has the Docker volume shop_wal"),
        ([], [BUSY], "?adopt=shop_db", "on n2 are still using volume shop_db: shop-db-1"),
        ([DB], [DB], "?adopt=shop_db", "exists on several nodes: n1, n2"),
        ([DB], [WAL], "?adopt=shop_db,shop_wal", "volume shop_db on n1, volume shop_wal on n2"),
    ],
)
async def test_submission_beside_compose_data_is_refused_and_changes_nothing(
    on_n1: Volumes, on_n2: Volumes, query: str, detail: str
) -> None:
    async with cluster(on_n1, on_n2) as (api, _):
        before = api.world.state
        assert detail in (await post(api, f"/v1/jobs{query}", 409))["detail"]
        assert api.world.state is before


async def test_volumes_of_different_services_are_adopted_on_their_own_nodes() -> None:
    async with cluster([MEDIA], [DB, CACHE]) as (api, _):
        offer = (await post(api, "/v1/jobs/prepare", 200))["takeover"]
        for status in (201, 200):  # a client may send a request twice
            await post(api, f"/v1/jobs?adopt={','.join(offer['volumes'])}", status)
        assert adopted(api) == {("n1", "shop_media"), ("n2", "shop_db"), ("n2", CACHE.name)}


async def test_plan_puts_every_replica_with_its_data_and_changes_nothing() -> None:
    async with cluster([], [BUSY, MEDIA, CACHE]) as (api, _):
        before = api.world.state
        plan = await post(api, "/v1/jobs/plan", 200)
        assert [one["node"] for one in plan["placements"]] == ["n2"] * 4
        assert plan["adopts"] == [CACHE.name, "shop_db", "shop_media"]
        assert any("cannot start yet" in line and "shop-db-1" in line for line in plan["warnings"])
        assert api.world.state is before


@pytest.mark.parametrize("data", [MEDIA, CACHE])
@pytest.mark.parametrize("node", ["n1", "n2"])
async def test_new_shared_volume_is_created_beside_the_data_that_is_mounted_with_it(
    data: ComposeVolume, node: str
) -> None:
    text = """
    name: shop
    services:
      build: {image: web, volumes: [static:/static]}
      cache: {image: web, volumes: [static:/static, media:/media], depends_on: [build]}
    volumes: {static: {}, media: {}}
    """
    async with cluster([data] * (node == "n1"), [data] * (node == "n2")) as (api, _):
        plan = await post(api, "/v1/jobs/plan", 200, text)
        assert [one["node"] for one in plan["placements"]] == [node, node]


async def test_nothing_is_adopted_for_a_job_that_is_rejected() -> None:
    async with cluster([], [DB]) as (api, _):
        await post(api, "/v1/jobs?adopt=shop_db", 412, **{"If-Match": '"7"'})
        assert not adopted(api)


async def test_volume_on_a_cordoned_node_is_passed_over_if_another_node_has_it() -> None:
    async with cluster([BUSY], [DB]) as (api, _):
        api.world.do(c.SetEligibility(api.world.state.node_names["n1"], False))
        await post(api, "/v1/jobs?adopt=shop_db", 201)
        assert adopted(api) == {("n2", "shop_db")}


async def test_volume_of_an_engine_that_two_nodes_share_counts_once() -> None:
    async with cluster([DB], [DB], n2_at="10.0.0.1") as (api, _):
        await post(api, "/v1/jobs?adopt=shop_db", 201)
        await api.client.delete("/v1/jobs/shop")
        await post(api, "/v1/jobs", 201)
        assert adopted(api) == {("n1", "shop_db")}


async def test_node_that_is_down_is_named_in_a_warning_and_not_asked_again_for_a_redeploy() -> None:
    async with cluster([], [DB]) as (api, _):
        api.world.do(c.SetNodeStatus(TERM, api.world.state.node_names["n2"], NodeStatus.DOWN))
        assert "Docker on n2 did not respond" in str((await post(api, "/v1/jobs", 201))["warnings"])
        again = await post(api, "/v1/jobs", 200, SHOP.replace("image: web", "image: web:2"))
        assert "did not respond" not in str(again["warnings"])


async def test_service_that_is_added_later_is_offered_its_data() -> None:
    async with cluster([], [CACHE]) as (api, _):
        await post(api, "/v1/jobs", 201, SHOP.replace("  cache: {image: redis}\n", ""))
        assert "/data of cache.0" in (await post(api, "/v1/jobs", 409))["detail"]


async def test_disposable_service_is_not_offered_its_anonymous_volume() -> None:
    async with cluster([], [CACHE]) as (api, _):
        await post(api, "/v1/jobs", 201, SHOP.replace("redis", "redis, x-cube: {disposable: true}"))
        assert not adopted(api)


async def test_external_volume_that_no_node_has_is_refused() -> None:
    async with cluster() as (api, _):
        problem = await post(api, "/v1/jobs", 409, SHOP.replace("wal: {}", "wal: {external: true}"))
        assert problem["detail"] == "no node has the external volume wal"


@pytest.mark.parametrize("app", ["", "shop"])
@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/jobs?adopt=shop_db", "/v1/jobs/prepare"])
async def test_deployer_can_neither_take_data_over_nor_start_beside_it(app: str, path: str) -> None:
    async with cluster([], [DB], tokens=True) as (api, _):
        api.world.do(msgspec.structs.replace(create_token(TokenRole.DEPLOYER), app=app))
        before = api.world.state
        problem = await post(api, path, 403, **bearer(IDS["deployer"]))
        assert "only an operator" in problem["detail"]
        assert api.world.state is before


async def test_application_learns_nothing_about_the_volumes_of_other_projects() -> None:
    async with cluster([], [DB, CACHE], tokens=True) as (api, _):
        api.world.do(msgspec.structs.replace(create_token(TokenRole.DEPLOYER), app="blog"))
        offer = await post(api, "/v1/jobs/prepare", 200, **bearer(IDS["deployer"]))
        assert offer["takeover"] == {
            "volumes": [],
            "sentences": [],
            "warnings": [],
            "unchecked": [],
            "unused_data": {},
        }


async def test_run_without_a_terminal_stores_nothing_until_it_is_given_yes(tmp_path: Path) -> None:
    secret = SHOP.replace("redis", "redis, secrets: [key]") + "secrets: {key: {environment: KEY}}"
    (tmp_path / "compose.yaml").write_text(secret)
    named = msgspec.structs.replace(DB, service="db", host_name="0123456789ab")
    async with cluster([], [named]) as (api, _):
        before = api.world.state
        done = await cube(api, "run", "--detach", "compose.yaml", cwd=tmp_path, KEY="k")
        assert (done.code, api.world.state is before) == (2, True)
        assert "n2 has volume shop_db from Docker Compose" in done.err
        assert 'set hostname: "0123456789ab"' in done.err
        done = await cube(api, "run", "--detach", "--yes", "compose.yaml", cwd=tmp_path, KEY="k")
        assert (done.code, adopted(api)) == (0, {("n2", "shop_db")})


async def test_run_asks_before_it_creates_a_volume_that_a_dead_node_may_have(
    tmp_path: Path,
) -> None:
    (tmp_path / "compose.yaml").write_text(SHOP)
    async with cluster([], [DB]) as (api, _):
        api.world.do(c.SetNodeStatus(TERM, api.world.state.node_names["n2"], NodeStatus.DOWN))
        done = await cube(api, "run", "--detach", "compose.yaml", cwd=tmp_path)
        assert (done.code, api.world.state.job_named("shop")) == (2, None)
        assert "start with empty volumes: shop_db" in done.err and "Docker on n2" in done.err
        assert (await cube(api, "run", "--detach", "--yes", "compose.yaml", cwd=tmp_path)).code == 0


@pytest.mark.parametrize(
    ("volumes", "code"), [("[]", 0), ("[./html:/html]", 0), ("[./html:/html, data:/data]", 2)]
)
async def test_run_does_not_ask_about_a_dead_node_unless_compose_would_have_a_volume(
    volumes: str, code: int, tmp_path: Path
) -> None:
    (tmp_path / "html").mkdir()
    (tmp_path / "html" / "index.html").write_text("hello")
    (tmp_path / "compose.yaml").write_text(
        f"name: shop\nservices: {{web: {{image: web, volumes: {volumes}}}}}\n"
        "volumes: {data: {name: shop.data}}"
    )
    async with cluster() as (api, _):
        api.world.do(c.SetNodeStatus(TERM, api.world.state.node_names["n2"], NodeStatus.DOWN))
        done = await cube(api, "run", "--detach", "compose.yaml", cwd=tmp_path)
        assert done.code == code, done.err
        assert ("start with empty volumes: shop.data" in done.err) == bool(code)


@pytest.mark.parametrize("status", [NodeStatus.READY, NodeStatus.SUSPECT, NodeStatus.DOWN])
async def test_preview_is_deployed_without_asking_any_node_about_compose_data(
    status: NodeStatus,
) -> None:
    text = SHOP.replace("name: shop", "name: shop-pr-1")
    token = bearer(IDS["deployer"])
    async with cluster([CACHE], [ComposeVolume(name="shop-pr-1_db")], tokens=True) as (api, _):
        api.world.do(ChangeApp("shop-pr", AppAction.GRANT, ("previews=shop-pr-*.example.com",)))
        api.world.do(msgspec.structs.replace(create_token(TokenRole.DEPLOYER), app="shop-pr"))
        api.world.do(c.SetNodeStatus(TERM, api.world.state.node_names["n2"], status))
        offer = (await post(api, "/v1/jobs/prepare", 200, text, **token))["takeover"]
        assert not any(offer.values())
        assert "Compose" not in str((await post(api, "/v1/jobs", 201, text, **token))["warnings"])
        # An operator adds a service to the same preview.
        api.world.do(create_token(TokenRole.OPERATOR))
        added = text.replace("  cache:", "  log: {image: web, volumes: [log:/log]}\n  cache:")
        added = added.replace("{db: {},", "{log: {}, db: {},")
        offer = await post(api, "/v1/jobs/prepare", 200, added, **bearer(IDS["operator"]))
        assert not any(offer["takeover"].values())
        assert not adopted(api)
