"""Tests for the CLI with an application-scoped token while another application's job is running."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp.test_utils import TestClient, TestServer

from cube.api.app import make_local_app
from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.images.manifests import OCI_IMAGE
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import ApiToken, TokenRole, format_api_token, secret_hash
from cube.model.storage.stored_values import StoredKind
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import Served, served
from tests.support.builders import job_spec
from tests.support.cli.apps import JOB, TOKEN, as_operator, as_shop
from tests.support.cli.image_archive import older
from tests.support.command_line import cube
from tests.support.scheduler.apps import push

COMPOSE = """
name: shop
services:
  web:
    image: nginx
    depends_on: [db]
    volumes: ["./site.conf:/etc/site.conf:ro"]
    secrets: [password]
  db:
    image: postgres
    volumes: ["data:/data"]
volumes:
  data:
secrets:
  password: {file: password.txt}
"""


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served(access=Access(tokens=True), blobs=FakeBlobs()) as api:
        world = api.world
        world.do(c.CreateToken(TOKEN.id, secret_hash(TOKEN.secret), TokenRole.DEPLOYER, app="shop"))
        world.do(ChangeApp("bank", AppAction.ASSIGN, ("job=bank",)))
        world.do(ChangeApp("bank", AppAction.GRANT, ("allow=process",)))
        world.running(job_spec("bank"), "n1")
        world.do(c.StoreVersion(StoredKind.CONFIG, "bank.conf", b"canary", 6))
        world.do(push("bank/web"))
        yield api


async def succeed(api: Served, line: str, stdin: str | bytes = b"") -> str:
    """Run a command and return its output.

    Assert that the command succeeds and that its output does not mention the other application.
    """
    code, out, err = await as_shop(api, line, stdin)
    assert (code, "bank" in out + err) == (0, False), (line, out, err)
    return out


async def test_application_scoped_token_can_push_deploy_inspect_and_roll_back(api: Served) -> None:
    await succeed(api, "image push -", older("shop/web:1"))
    # exit code 1 means that the plan has changes
    assert (await as_shop(api, "plan -", JOB)).code == 1
    await succeed(api, "run --detach -", JOB)
    await succeed(api, "ps shop")
    api.world.assign("shop", "web", [0], "n1")
    for line in ("ps", "status", "status shop", "job ls", "image ls", "events", "app ls"):
        assert "shop" in await succeed(api, line), line
    for line in (
        "logs shop",
        "why shop",
        "node ls",
        "node show n1",
        "config ls",
        "update shop --detach --env A=1",
        "scale shop/web=2 --detach",
        "rollback shop --detach",
        "rm shop --yes --detach",
    ):
        await succeed(api, line)
    assert api.world.state.job_named("shop") is None


async def test_application_scoped_token_can_run_a_compose_project_with_files_and_a_volume(
    api: Served, tmp_path: Path
) -> None:
    for name, text in (("compose.yaml", COMPOSE), ("site.conf", "a"), ("password.txt", "b")):
        (tmp_path / name).write_text(text)
    for text in ("first", "second"):
        (tmp_path / "site.conf").write_text(text)
        planned = await as_shop(api, f"plan {tmp_path}/compose.yaml")
        assert planned.code == 1 and "error" not in planned.err, planned
        await succeed(api, f"run --detach {tmp_path}/compose.yaml")
    assert (await as_shop(api, "volume ls")).err == "no volumes\n"
    await succeed(api, "rm shop --yes --detach")


async def test_project_path_below_another_is_not_nested_in_an_applications_job(
    api: Served, tmp_path: Path
) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(
        "services: {web: {image: x, volumes: [./d:/d]}, app: {image: x, volumes: [./d/in:/in]}}"
    )

    def targets(name: str) -> list[str]:
        job = api.world.state.job_named(name)
        assert job is not None
        return [mount.target for mount in job.spec.groups["web"].mounts]

    done = await as_shop(api, f"run --detach --project shop {file}")
    assert done.code == 0, done.err
    assert targets("shop") == ["/d"]
    assert 'mount "d" in all services' in done.err
    operator = ApiToken("0000000b", b"o" * 32)
    api.world.do(c.CreateToken(operator.id, secret_hash(operator.secret), TokenRole.OPERATOR))
    for name, expected in (("shop", ["/d"]), ("free", ["/d", "/d/in"])):
        line = f"run --detach --project {name} {file}"
        done = await cube(api, line, CUBE_TOKEN=format_api_token(operator))
        assert (done.code, targets(name)) == (0, expected)


async def test_route_without_a_grant_is_left_out_with_a_warning(
    api: Served, tmp_path: Path
) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(
        "name: shop\nservices: {web: {image: nginx, environment: [VIRTUAL_HOST=a.org]}}"
    )
    for sites in ((), ("a.org",)):
        if sites:
            code, _, err = await as_shop(api, f"run --detach {file}")
            assert (code, "labels make https://a.org public" in err) == (2, True)
        code, _, err = await as_shop(api, f"run --detach --yes {file}")
        assert (code, "cube app grant shop site=a.org" in err) == (0, not sites), err
        job = api.world.state.job_named("shop")
        assert job is not None and job.spec.groups["web"].ingress == sites
        api.world.do(ChangeApp("shop", AppAction.GRANT, ("site=a.org",)))


@pytest.mark.parametrize(
    ("line", "stdin", "code"),
    [
        ("status bank", "", 4),
        ("logs bank", "", 4),
        ("exec bank.web.0 -- id", "", 4),
        ("task signal bank.web.0 SIGKILL", "", 4),
        ("config show bank.conf", "", 4),
        ("image show bank/web:1", "", 4),
        ("rm bank --yes", "", 4),
        ("stop bank", "", 4),
        ("rollback bank", "", 4),
        ("plan -", JOB.replace('"shop"', '"bank"'), 6),
        ("run --yes --detach -", JOB.replace('"shop"', '"bank"'), 6),
        ("run --detach -", JOB.replace("shop/", "bank/"), 6),
        ("config set bank.conf -", "x", 6),
        ("image push -", older("bank/web:1"), 6),
        ("app grant shop config=bank.conf", "", 6),
        ("token create --role deployer", "", 6),
        ("top --once", "", 6),
    ],
    ids=lambda value: value if isinstance(value, str) and "\n" not in value else "",
)
async def test_application_scoped_token_cannot_run_commands_outside_its_scope(
    api: Served, line: str, stdin: str | bytes, code: int
) -> None:
    before = api.world.state
    done = await as_shop(api, line, stdin)
    assert (done.code, done.out) == (code, ""), done.err
    after = api.world.state
    for field in ("jobs", "tasks", "stored", "repositories", "apps"):
        assert getattr(after, field) == getattr(before, field)
    assert not api.local_tasks.sessions and not api.local_tasks.signals


async def test_registry_hides_images_and_blobs_of_other_applications(api: Served) -> None:
    assert isinstance(api.shared.blobs, FakeBlobs)
    digest = await api.shared.blobs.put(b"bank/web")
    headers = {"Authorization": f"Bearer {format_api_token(TOKEN)}", "Content-Type": OCI_IMAGE}
    part = {"mediaType": "a/b", "digest": digest, "size": 8}
    manifest = {"schemaVersion": 2, "mediaType": OCI_IMAGE, "config": part, "layers": []}
    async with TestClient(TestServer(make_local_app(api.client.app, "password"))) as local:
        for client in (api.client, local):
            for path in (
                "bank/web/manifests/1",
                f"bank/web/blobs/{digest}",
                f"shop/web/blobs/{digest}",
            ):
                async with client.get(f"/v2/{path}", headers=headers) as response:
                    assert response.status == 404, path
            mount = f"/v2/shop/web/blobs/uploads/?mount={digest}&from=bank/web"
            async with client.post(mount, headers=headers) as response:
                # the registry starts an empty upload instead of mounting the blob
                assert response.status == 202
            path = "/v2/shop/web/manifests/1"
            async with client.put(path, json=manifest, headers=headers) as response:
                assert "MANIFEST_BLOB_UNKNOWN" in await response.text()


async def test_manifest_cannot_reference_a_foreign_layer_by_url(api: Served) -> None:
    digest = push("bank/web").image.digest
    part = {"mediaType": "a/b", "digest": digest, "size": 1, "urls": ["https://example.com/x"]}
    manifest = {"schemaVersion": 2, "mediaType": OCI_IMAGE, "config": part, "layers": [part]}
    headers = {"Authorization": f"Bearer {format_api_token(TOKEN)}", "Content-Type": OCI_IMAGE}
    path = "/v2/shop/web/manifests/1"
    async with api.client.put(path, json=manifest, headers=headers) as response:
        assert "MANIFEST_BLOB_UNKNOWN" in await response.text()


async def test_events_tail_option_counts_only_events_visible_to_the_token(api: Served) -> None:
    await succeed(api, "config set shop.conf -", "x")
    api.world.do(c.StoreVersion(StoredKind.CONFIG, "bank.conf", b"newer", 5))
    assert "shop.conf" in await succeed(api, "events --tail 1")


async def test_creating_a_token_prints_its_application_and_explains_the_default_role(
    api: Served,
) -> None:
    viewer = await as_operator(api, "token create --app shop")
    assert "viewer of application shop" in viewer.err and "--role deployer" in viewer.err
    deployer = await as_operator(api, "token create --app shop --role deployer")
    assert "deployer of application shop" in deployer.err and "--role" not in deployer.err


async def test_grant_command_warns_if_no_token_belongs_to_the_application(api: Served) -> None:
    assert "warning" not in (await as_operator(api, "app grant shop port=80")).err
    misspelled = await as_operator(api, "app grant shpo port=80")
    assert misspelled.code == 0
    assert "warning: no token belongs to application shpo" in misspelled.err


async def test_plan_command_suggests_granting_access_to_a_secret_that_the_token_cannot_set(
    api: Served,
) -> None:
    job = JOB + 'env = { A = { secret = "NAME" } }\n'
    foreign = await as_shop(api, "plan -", job.replace("NAME", "smtp"))
    assert "cube app grant shop secret=smtp" in foreign.err
    own = await as_shop(api, "plan -", job.replace("NAME", "shop.smtp"))
    assert "cube secret set shop.smtp" in own.err
