"""Tests that `cube run` gets its questions from the agent, in few requests."""

from pathlib import Path

import pytest

from cube.cli.exits import OK, USAGE
from cube.client.transport import Answer, Request, Transport
from tests.fakes.cluster import FakeCluster
from tests.fakes.served import Served, served
from tests.support.command_line import Done, cube

SITE = "environment: {VIRTUAL_HOST: a.org}"
PREPARE = "POST /v1/jobs/prepare"


async def run(api: Served, keys: str, name: str = "shop", cwd: Path = Path(), options=()) -> Done:
    text = f"name: {name}\nservices: {{web: {{{keys}}}}}\nvolumes: {{db: {{}}}}"
    return await cube(
        api, "run", "--detach", *options, "--format", "compose", "-", stdin=text, cwd=cwd
    )


@pytest.mark.parametrize(("keys", "before"), [("", [PREPARE]), (SITE, [PREPARE, PREPARE])])
async def test_first_unchanged_and_changed_deploys_need_few_requests_and_no_dry_run(
    monkeypatch: pytest.MonkeyPatch, keys: str, before: list[str]
) -> None:
    sent: list[str] = []
    send = Transport.send

    def record(self: Transport, request: Request) -> Answer:
        sent.append(f"{request.method} {request.path}")
        return send(self, request)

    monkeypatch.setattr(Transport, "send", record)
    monkeypatch.delattr(FakeCluster, "dry_run")
    after = ["GET /v1/jobs/shop/forecast", "GET /v1/jobs/shop", "GET /v1/services"]
    async with served() as api:
        if keys:  # a new route needs consent
            assert (await run(api, f"image: web:0, {keys}", options=["--yes"])).code == OK
        for image in ("web:1", "web:1", "web:2"):
            sent.clear()
            assert (await run(api, f"image: {image}, {keys}")).code == OK
            assert sent == [*before, "POST /v1/jobs", *after]


async def test_run_that_drops_a_volume_is_refused_without_a_terminal() -> None:
    async with served() as api:
        assert (await run(api, "image: web, volumes: [db:/db]")).code == OK
        before = api.world.state
        done = await run(api, "image: web")
        assert (done.code, api.world.state is before) == (USAGE, True)
        assert "web has volume shop_db at /db" in done.err


async def test_other_project_that_changes_only_a_secret_needs_confirmation(tmp_path: Path) -> None:
    text = "name: shop\nservices: {web: {image: web, secrets: [key]}}\nsecrets: {key: {file: key}}"
    async with served() as api:
        for project, secret, code in (("a", "1", OK), ("b", "1", OK), ("c", "2", USAGE)):
            directory = tmp_path / project
            directory.mkdir()
            (directory / "key").write_text(secret)
            (directory / "compose.yaml").write_text(text)
            done = await cube(api, "run", "--detach", "compose.yaml", cwd=directory)
            assert (done.code, "you are deploying from" in done.err) == (code, code == USAGE), (
                done.err
            )


async def test_converted_route_to_the_site_of_another_job_is_left_out() -> None:
    async with served() as api:
        assert (await run(api, f"image: web, {SITE}", "blog", options=["--yes"])).code == OK
        done = await run(api, f"image: web, {SITE}")
        assert (done.code, "job blog already uses that site" in done.err) == (OK, True), done.err
