"""Tests for comparing and copying an image between two real engines."""

import contextlib
from http import HTTPStatus

import docker
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cube.drivers.docker.archives import save
from cube.drivers.docker.arrivals import Arrivals
from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.engine.settings import DockerSettings
from cube.model.errors import DriverFailed
from cube.volumes.adapters.image_copies import ImageCopier, fingerprint
from tests.contract.private_engine import private_engine
from tests.faults.networked import SERVER, add_server
from tests.support.programs import require

MINE = "docker.io/library/mine:1"


@pytest.mark.root
@pytest.mark.docker
async def test_users_image_is_compared_by_content_and_never_replaced() -> None:
    require("cc")
    with private_engine() as first, private_engine() as second:
        home, target = (Engine(DockerSettings(host=one.host)) for one in (first, second))

        def tag(host: str, image: str) -> None:
            with contextlib.closing(docker.APIClient(base_url=host)) as client:
                client.tag(image, "mine", "1", force=True)

        async def answer(request: web.Request) -> web.Response:
            if request.match_info["task"] != "known":
                return web.Response(status=HTTPStatus.NOT_FOUND)
            if request.query["have"] == await fingerprint(home, MINE):
                return web.Response(status=HTTPStatus.NOT_MODIFIED)
            if request.query.get("compare") == "1":
                return web.Response(status=HTTPStatus.NO_CONTENT)
            return web.Response(body=b"".join([chunk async for chunk in save(home, MINE)]))

        async def copy(task: str = "known") -> str:
            try:
                address = f"{server.host}:{server.port}"
                await ImageCopier().copy(target, Arrivals(target, ""), address, task, MINE)
            except DriverFailed as error:
                return error.code
            return ""

        for one in first, second:
            add_server(one.host)
        for image in "busybox", SERVER:
            assert await fingerprint(home, image) == await fingerprint(target, image) != ""
        app = web.Application()
        app.router.add_get("/v1/internal/tasks/{task}/image", answer)
        async with TestServer(app) as server:
            tag(first.host, "busybox")
            tag(second.host, "busybox")
            assert await copy() == ""
            tag(first.host, SERVER)
            assert (await copy(), await copy("unknown")) == ("image_differs", "image_not_copied")
            assert await fingerprint(target, MINE) == await fingerprint(target, "busybox")
            await target.call(lambda client: client.remove_image(MINE))
            for image in SERVER, "busybox":  # Cube's own copy follows the home's image
                tag(first.host, image)
                assert await copy() == ""
                assert await fingerprint(target, MINE) == await fingerprint(home, image)
