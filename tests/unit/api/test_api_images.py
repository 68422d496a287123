"""Tests for the API routes for images stored in the cluster's own registry."""

from typing import Any

import pytest

from cube.api.security.auth import Access
from cube.jobfile.render import render
from cube.model import commands as c
from cube.model.images.repository import Blob, PushedImage
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.outcome import Done, StoredAccepted
from cube.model.security.apps import NODE_IMAGES, AppAction, ChangeApp
from cube.model.security.trust import TokenRole, secret_hash
from cube.model.storage.stored_values import StoredKind
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, read, served
from tests.support.api.auth import SECRET, bearer
from tests.support.builders import TERM, Machine, World, job_spec

Json = Any
ONE, TWO, THREE = (f"sha256:{digit * 64}" for digit in "123")
WEB: dict[str, object] = {"driver": "docker", "image": "shop/web:1", "ports": {}, "count": 2}


def push(world: Machine, digest: str, tag: str = "1", name: str = "shop/web", *parts: str) -> None:
    image = PushedImage(
        digest=digest,
        media_type="m",
        platforms=("linux/amd64",),
        blobs=tuple(Blob(one, 1 << 20) for one in (digest, *parts)),
    )
    assert world.do(c.PushImage(name, tag, image, 10), actor="node:3fa9") == Done()


def with_shop(*, running: bool = True) -> World:
    """Return a cluster with two images pushed as shop/web:1 and a job that runs the first image."""
    world = World()
    push(world, ONE)
    spec = job_spec("shop", web=WEB)
    if running:
        world.running(spec)
    push(world, TWO)
    return world


async def remove(api: Served, name: str, status: int) -> Json:
    async with api.client.delete(f"/v1/images/{name}") as response:
        return await read(response, status)


async def test_images_are_listed_by_repository_newest_first_with_the_jobs_using_them() -> None:
    world = with_shop()
    push(world, THREE, "a", "api")
    async with served(world) as api:
        page: Json = await api.get("/v1/images")
        assert [(item["repository"], item["tags"], item["digest"]) for item in page["items"]] == [
            ("api", ["a"], THREE), ("shop/web", ["1"], TWO), ("shop/web", [], ONE),
        ]  # fmt: skip
        last = dict(page["items"][-1])
        assert last.pop("pushed_at").endswith("Z")
        assert last == {
            "repository": "shop/web", "tags": [], "digest": ONE, "size_bytes": 1 << 20,
            "platforms": ["linux/amd64"], "actor": "node:3fa9", "tasks": 2, "nodes": None,
            "used_by": [{"job": "shop", "versions": [1], "tasks": 2}],
        }  # fmt: skip
        first: Json = await api.get("/v1/images?limit=2")
        rest: Json = await api.get(f"/v1/images?limit=2&cursor={first['next']}")
        assert first["items"] + rest["items"] == page["items"]


async def test_parts_of_a_multi_platform_image_are_not_listed_separately() -> None:
    world = World()
    push(world, ONE, "")
    push(world, TWO, "1", "shop/web", ONE)
    async with served(world) as api:
        page: Json = await api.get("/v1/images")
        assert [item["digest"] for item in page["items"]] == [TWO]
        whole: Json = await api.get("/v1/images/shop/web")
        assert [item["digest"] for item in whole["images"]] == [TWO]
        part: Json = await api.get(f"/v1/images/shop/web@{ONE}")
        assert [item["digest"] for item in part["images"]] == [ONE]


async def test_image_signature_is_not_listed_as_an_image() -> None:
    world = World()
    push(world, ONE)
    signature = PushedImage(digest=TWO, media_type="m", blobs=(Blob(TWO, 1),), subject=ONE)
    world.do(c.PushImage("shop/web", "", signature, 10))
    async with served(world) as api:
        page: Json = await api.get("/v1/images")
        assert [item["digest"] for item in page["items"]] == [ONE]


@pytest.mark.parametrize(
    ("name", "digests"),
    [
        ("shop/web", [TWO, ONE]),
        ("shop%2Fweb", [TWO, ONE]),
        ("shop/web:1", [TWO]),
        (f"shop/web@{ONE}", [ONE]),
        ("shop/web@111111111111", [ONE]),
        ("shop/wob", "did you mean shop/web?"),
        ("shop/web:2", "tags of shop/web: 1"),
        ("docker.io/api", "cube image ls"),
    ],
)
async def test_an_image_is_found_by_name_tag_or_digest(name: str, digests: object) -> None:
    async with served(with_shop(running=False)) as api:
        exists = isinstance(digests, list)
        if isinstance(digests, list) and ONE in digests:
            push(api.world, ONE, "old")
            push(api.world, TWO)
        found: Json = await api.get(f"/v1/images/{name}", 200 if exists else 404)
        if exists:
            assert [item["digest"] for item in found["images"]] == digests
            assert found["size_bytes"] == len(digests) << 20
        else:
            assert found["hint"] == digests


async def test_image_can_be_removed_unless_a_job_needs_it() -> None:
    async with served(with_shop()) as api:
        assert (await remove(api, "shop/web", 422))["hint"] == "DELETE /v1/images/shop/web:TAG"
        await remove(api, "shop/web:2", 404)
        # a hexadecimal tag must not be mistaken for a digest prefix
        await remove(api, "shop/web:2222", 404)
        used = await remove(api, f"shop/web@{ONE}", 409)
        assert used["detail"].startswith("shop/web@111111111111 is used by shop (v1)")
        gone = await remove(api, "shop/web:1", 200)
        assert (gone["name"], gone["changed"]) == ("shop/web:1", True)
        page: Json = await api.get("/v1/images")
        assert [item["digest"] for item in page["items"]] == [ONE]


async def test_job_plan_replaces_only_the_task_group_whose_image_tag_was_pushed_again() -> None:
    spec = render(job_spec("shop", web=WEB, db={}))
    world = World()
    push(world, ONE)
    world.running(job_spec("shop", web=WEB, db={}))
    async with served(world) as api:

        async def plan(query: str = "") -> Json:
            async with api.client.post(f"/v1/jobs/plan{query}", json=spec) as response:
                return await read(response, 200)

        assert ((await plan())["changed"], (await plan())["changes"]) == (False, [])
        push(world, TWO)
        found = await plan()
        assert (found["changed"], found["cluster_images"]) == (True, ["shop/web:1"])
        assert found["changes"] == [
            {"path": "groups.web.image", "old": f"shop/web:1@{ONE}", "new": f"shop/web:1@{TWO}"}
        ]
        assert (found["groups"]["web"]["replace"], found["groups"]["db"]["replace"]) == (2, 0)
        assert (await plan("?edit=1"))["changes"] == []
        assert (await plan("?edit=1&image=shop/web:1"))["changes"] == found["changes"]


async def test_editing_a_job_keeps_its_image_digest_unless_the_image_parameter_is_given() -> None:
    async with served(with_shop()) as api:
        tree: Json = render(job_spec("shop", web={**WEB, "count": 3}))

        async def submit(query: str) -> str:
            async with api.client.post(f"/v1/jobs?{query}", json=tree) as response:
                await read(response, 200)
            job: Json = await api.get("/v1/jobs/shop")
            assert job["cluster_images"] == ["shop/web:1"]
            return str(job["digests"]["shop/web:1"])

        assert await submit("edit=1") == ONE
        assert await submit("edit=1&image=shop/web:1") == TWO


@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/jobs/plan"])
@pytest.mark.parametrize(
    ("image", "is_refused"),
    [
        ("shop/web:1", False),
        ("shop/web:2", True),
        ("shop/web", True),
        ("docker.io/shop/web:2", False),
        ("other:1", False),
        (f"shop/web@{THREE}", False),
    ],
)
async def test_tag_that_the_clusters_own_image_lacks_is_not_pulled_from_docker_hub(
    path: str, image: str, is_refused: bool
) -> None:
    spec = render(job_spec("shop", web={**WEB, "image": image}))
    async with (
        served(with_shop(running=False)) as api,
        api.client.post(path, json=spec) as response,
    ):
        assert response.ok != is_refused
        assert (f"name it docker.io/{image}" in await response.text()) == is_refused


async def test_job_plan_does_not_warn_about_a_deleted_image_tag_that_the_job_already_uses() -> None:
    async with served(with_shop()) as api:
        await remove(api, "shop/web:1", 200)
        push(api.world, TWO, "2")
        spec = render(job_spec("shop", web=WEB))
        async with api.client.post("/v1/jobs/plan", json=spec) as response:
            found: Json = await read(response, 200)
        assert found["warnings"] == []


async def test_image_of_a_cron_run_is_listed_as_used_by_the_cron_job() -> None:
    world = World()
    push(world, ONE)
    web = {**WEB, "count": 1}
    spec = render(job_spec("nightly", "batch", web=web))
    async with served(world) as api:
        cron = {**spec, "type": "cron", "cron": {"schedule": "0 0 1 1 *"}}
        async with api.client.post("/v1/jobs", json=cron) as response:
            await read(response, 201)
        world.do(c.TriggerJob("nightly"))
        page: Json = await api.get("/v1/images")
        assert page["items"][0]["used_by"] == [{"job": "nightly", "versions": [1], "tasks": 0}]


FOLLOWED: dict[str, object] = {
    **WEB, "count": 1, "image": "r.test/web:1", "docker": {"pull": "always", "registry_secret": "login"},
}  # fmt: skip


async def submit(api: Served, spec: Any, path: str = "/v1/jobs") -> Json:
    async with api.client.post(path, json=render(spec)) as response:
        return await read(response)


async def test_unchanged_job_is_redeployed_when_its_tag_points_to_a_new_image() -> None:
    world = World()
    secret = c.StoreVersion(StoredKind.SECRET, "login", b"sealed", 1, 32 * b".")
    assert isinstance(world.do(secret), StoredAccepted)
    spec = job_spec("shop", web=FOLLOWED)
    world.submit(spec)
    [task] = world.assign("shop", "web", (0,), "n2")
    async with served(world, "n1") as one, served(world, "n2") as two:
        assert not (await submit(one, spec))["changed"]
        assert two.local_tasks.tags_asked == [], "nobody knows yet what runs"
        world.report(task, TaskState.PREPARING, image_digest=ONE)
        for digest in ("", ONE):
            two.local_tasks.tags = {"r.test/web:1": digest} if digest else {}
            for path in ("/v1/jobs/plan", "/v1/jobs"):
                found = await submit(one, spec, path)
                assert not found["changed"]
                assert ("r.test/web:1" in str(found["warnings"])) == (not digest)
        two.local_tasks.tags = {"r.test/web:1": TWO}
        plan = await submit(one, spec, "/v1/jobs/plan")
        assert plan["changes"] == [
            {"path": "groups.web.image", "old": f"r.test/web:1@{ONE}", "new": f"r.test/web:1@{TWO}"}
        ]
        assert (await submit(one, spec))["version"] == 2
        assert one.local_tasks.tags_asked == [], "the node that runs it is asked"
        assert set(two.local_tasks.tags_asked) == {("r.test/web:1", "login", False)}
        count = len(two.local_tasks.tags_asked)
        other = job_spec("shop", web=FOLLOWED | {"image": "thief.test/web:1"})
        await submit(one, other, "/v1/jobs/plan")
        assert len(two.local_tasks.tags_asked) == count, "a plan sends no login elsewhere"
        world.do(c.SetNodeStatus(TERM, task.node_id, NodeStatus.SUSPECT, "silent"))
        assert (await submit(one, spec))["changed"] is False


async def test_tag_lookup_is_anonymous_unless_the_app_may_use_node_credentials() -> None:
    world = World()
    world.submit(job_spec("shop", web=FOLLOWED | {"image": "web:1", "docker": {"pull": "always"}}))
    [task] = world.assign("shop", "web", (0,), "n1")
    world.report(task, TaskState.PREPARING, image_digest=ONE)
    async with served(world, "n1") as api:

        async def is_anonymous() -> bool:
            async with api.client.get("/v1/jobs/shop/tags") as response:
                assert response.status == 200
            return api.local_tasks.tags_asked.pop()[2]

        assert not await is_anonymous()
        world.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
        assert await is_anonymous()
        world.do(ChangeApp("shop", AppAction.GRANT, (NODE_IMAGES,)))
        assert not await is_anonymous()


def running_job(image: str, pull: str) -> World:
    """Return a cluster whose node n2 runs ONE as this image."""
    world = World()
    world.submit(job_spec("shop", web=external(image, pull)))
    [task] = world.assign("shop", "web", (0,), "n2")
    world.report(task, TaskState.PREPARING, image_digest=ONE)
    return world


def external(image: str, pull: str = "missing") -> dict[str, object]:
    return FOLLOWED | {"image": image, "docker": {"pull": pull}}


@pytest.mark.parametrize(
    ("before", "after", "name", "query", "shown"),
    [
        ("missing", "missing", "web", "", ""),
        ("missing", "missing", "renamed", "", ""),
        ("always", "missing", "web", "", ""),
        ("never", "never", "web", "", ""),
        ("missing", "always", "web", "", "groups.web.image"),
        ("always", "always", "renamed", "", "images.app:latest"),
        ("missing", "missing", "web", "?pull=1", "groups.web.image"),
        ("never", "never", "web", "?pull=1", "groups.web.image"),
        ("missing", "missing", "web", "?edit=1", ""),
        ("always", "always", "web", "?edit=1", ""),
        ("missing", "missing", "web", "?edit=1&image=app:latest", "groups.web.image"),
    ],
)
async def test_deploy_changes_an_image_exactly_if_its_plan_shows_that(
    before: str, after: str, name: str, query: str, shown: str
) -> None:
    image = "app:latest"
    world = running_job(image, before)
    groups: Json = {name: external(image, after) | {"env": {"TZ": "UTC"}}}
    spec = job_spec("shop", **groups)
    async with served(world, "n1") as one, served(world, "n2") as two:
        two.local_tasks.tags = {image: TWO}
        plan = await submit(one, spec, f"/v1/jobs/plan{query}")
        await submit(one, spec, f"/v1/jobs{query}")
        job: Json = await one.get("/v1/jobs/shop")
    change = {"path": shown, "old": f"{image}@{ONE}", "new": f"{image}@{TWO}"}
    assert [one for one in plan["changes"] if "@" in str(one["new"])] == ([change] if shown else [])
    assert job["digests"] == {image: TWO if shown else ONE}
    assert job["replaced_digests"] == ({image: ONE} if shown else {})


@pytest.mark.parametrize(("pull", "query"), [("always", ""), ("missing", "?pull=1")])
async def test_tag_that_the_job_returns_to_is_looked_up_on_submission(
    pull: str, query: str
) -> None:
    world = running_job("app:1", pull)
    world.submit(job_spec("shop", web=external("app:2", pull)))
    spec = job_spec("shop", web=external("app:1", pull))
    async with served(world, "n1") as api:
        api.local_tasks.tags = {"app:1": TWO}
        await submit(api, spec, f"/v1/jobs/plan{query}")
        assert api.local_tasks.tags_asked == []
        await submit(api, spec, f"/v1/jobs{query}")
        job: Json = await api.get("/v1/jobs/shop")
        assert job["digests"] == {"app:1": TWO}


@pytest.mark.parametrize("is_tag_removed", [False, True])
async def test_pull_does_not_look_for_the_clusters_own_images_elsewhere(
    is_tag_removed: bool,
) -> None:
    world = with_shop()
    if is_tag_removed:
        push(world, TWO, "other")
        assert world.do(c.RemoveImage("shop/web", "1")) == Done()
    async with served(world) as api:
        await submit(api, job_spec("shop", web=WEB), "/v1/jobs?pull=1")
        assert api.local_tasks.tags_asked == []


@pytest.mark.parametrize("is_granted", [False, True])
async def test_applications_pull_sends_only_a_login_that_it_may_use(is_granted: bool) -> None:
    world = World()
    world.do(c.StoreVersion(StoredKind.SECRET, "login", b"sealed", 1, 32 * b"."))
    world.do(c.CreateToken("0000000a", secret_hash(SECRET), TokenRole.DEPLOYER, app="shop"))
    if is_granted:
        world.do(ChangeApp("shop", AppAction.GRANT, ("secret=login",)))
    spec = render(job_spec("shop", web=FOLLOWED))
    async with served(world, access=Access(tokens=True)) as api:
        await api.client.post("/v1/jobs?pull=1", json=spec, headers=bearer("0000000a"))
        assert api.local_tasks.tags_asked == [("r.test/web:1", "login", False)] * is_granted


async def test_node_sends_other_nodes_only_images_that_a_job_is_pinned_to() -> None:
    async with served(running_job("app:1", "missing")) as api:
        api.shared.volumes = FakeLocalVolumes()
        async with api.client.get(f"/v1/internal/images/{ONE}") as response:
            assert await response.read() == ONE.encode()
        for path in TWO, f"{ONE}?app=nobody":
            await api.problem("GET", f"/v1/internal/images/{path}", 404)
