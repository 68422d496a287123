"""Tests that no task runs on an image that a real power cut has torn."""

import asyncio
import contextlib
import gzip
import io
import subprocess
import tarfile
import threading
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cube.drivers.docker import arrivals
from cube.drivers.docker.driver import DockerSettings
from cube.drivers.docker.engine.engine import Engine
from cube.model.launch import Launch
from cube.volumes.adapters import toolbox_image
from cube.volumes.adapters.image_copies import ImageCopier
from tests.contract.docker_rig import DockerRig, run, shell
from tests.contract.driver_cases import ended, new_task_id, read, text
from tests.e2e.harness import wait_for
from tests.e2e.registry import Registry, registry
from tests.faults.engines import HostsWithEngines, why_no_engines
from tests.faults.networks import inside

pytestmark = [pytest.mark.root, pytest.mark.docker]


class Host(DockerRig):
    """A driver whose data directory shares a disk with its engine."""

    def __init__(self, hosts: HostsWithEngines, patch: pytest.MonkeyPatch) -> None:
        self.hosts = hosts
        self._patch = patch
        self.versions_after_cut: list[str] = []
        settings = DockerSettings(host=hosts.engine(1), data_dir=str(hosts.root(1)))
        super().__init__(hosts.engine(1), settings)

    def asking(self, image: str, digest: str = "") -> Launch:
        launch = shell(self.launch(new_task_id()), "cat /version")
        return msgspec.structs.replace(launch, image=image, image_digest=digest)

    async def version_of(self, image: str, digest: str = "") -> str:
        launch = self.asking(image, digest)
        await run(self, launch)
        await ended(self, launch.task_id)
        return text(await read(self, launch.task_id))

    def layer_count(self) -> int:
        """Count the complete layers in either kind of image store."""
        command = [
            "ctr",
            f"--address={self.hosts.containerd(1)}",
            "--namespace",
            "moby",
            "snapshots",
            "list",
        ]
        snapshots = subprocess.check_output(command, text=True).count("Committed")
        return snapshots + len(list(self.hosts.engine_data(1).glob("image/*/layerdb/sha256/*")))

    async def reboot(self) -> None:
        """Cut the power, note what the unpacked /version files hold, and start everything again."""
        self.hosts.crash(1)
        await self.kill_agent()
        boot_id = str(uuid.uuid4())
        self._patch.setattr(arrivals, "boot_id", lambda: boot_id)
        unpacked = self.hosts.root(1).glob("engine/**/version")
        self.versions_after_cut = [path.read_text() for path in unpacked]
        self.hosts.start_engine(1)
        await self.restart()
        await self.driver.recover()

    @contextlib.contextmanager
    def never_flushing(self) -> Iterator[None]:
        """Leave the disk as it is just before a flush."""
        with self._patch.context() as patch:
            patch.setattr(arrivals, "flush_store", lambda _: False)
            yield


@pytest.fixture
async def host(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    if reason := why_no_engines():
        pytest.skip(reason)
    with contextlib.closing(HostsWithEngines(1, has_disks=True)) as hosts:
        made = Host(hosts, monkeypatch)
        await made.open()
        yield made
        await made.close()


@pytest.fixture
def origin(host: Host) -> Iterator[Registry]:
    with contextlib.ExitStack() as stack:
        with inside(f"/run/netns/{host.hosts.space(1)}"):
            served = stack.enter_context(registry())
        yield served


def layer_with(name: str, content: bytes = b"") -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        header = tarfile.TarInfo(name)
        header.size = len(content)
        tar.addfile(header, io.BytesIO(content))
    return buffer.getvalue()


@contextlib.asynccontextmanager
async def stalled_pull(host: Host, origin: Registry, repository: str) -> AsyncIterator[None]:
    """Keep a pull waiting for the registry's first answer."""
    answer = origin.answer
    has_asked, may_answer = threading.Event(), threading.Event()

    def answer_late(path: str, authorization: str) -> tuple[int, str, bytes]:
        if f"/{repository}/" in path:
            has_asked.set()
            may_answer.wait()
        return answer(path, authorization)

    with mock.patch.object(origin, "answer", answer_late):
        launch = host.asking(f"{origin.address}/{repository}:1")
        pull = asyncio.create_task(host.driver.prepare(launch))
        try:
            assert await asyncio.to_thread(has_asked.wait, host.patience_s)
            yield
        finally:
            pull.cancel()
            may_answer.set()


@contextlib.contextmanager
def unfinished_marks() -> Iterator[None]:
    write = arrivals._write_mark

    def write_only_before_the_pull(path: Path, mark: arrivals.Mark) -> None:
        if not mark.image_id:
            write(path, mark)

    with mock.patch.object(arrivals, "_write_mark", write_only_before_the_pull):
        yield


async def test_images_that_were_pulled_just_before_a_power_cut_are_pulled_again(
    host: Host, origin: Registry
) -> None:
    origin.push("web", "1", "shared")
    pinned = origin.push("worker", "1", "shared", top=layer_with("worker"))
    images = [(f"{origin.address}/web:1", ""), (f"{origin.address}/worker:1", pinned)]
    with host.never_flushing():
        for image in images:
            await host.driver.prepare(host.asking(*image))
    await host.reboot()
    assert host.versions_after_cut == [""]
    assert [await host.version_of(*image) for image in images] == ["shared", "shared"]


async def test_torn_image_with_two_tags_or_an_unfinished_mark_is_pulled_again(
    host: Host, origin: Registry
) -> None:
    versions = {"web:1": "twice", "web:latest": "twice", "late:1": "late"}
    for name, version in versions.items():
        repository, tag = name.split(":")
        origin.push(repository, tag, version)
    *twins, late = (host.asking(f"{origin.address}/{name}") for name in versions)
    with host.never_flushing():
        await asyncio.gather(*map(host.driver.prepare, twins))
        with unfinished_marks():
            await host.driver.prepare(late)
    await host.reboot()
    assert set(host.versions_after_cut) == {""}
    for name, version in versions.items():
        assert await host.version_of(f"{origin.address}/{name}") == version


async def test_torn_image_that_has_lost_its_only_name_is_pulled_again(
    host: Host, origin: Registry
) -> None:
    pinned = f"{origin.address}/web:1", origin.push("web", "1", "pinned")
    with host.never_flushing(), unfinished_marks():
        await host.driver.prepare(host.asking(*pinned))
    await host.reboot()
    assert await host.version_of(*pinned) == "pinned"


async def test_layer_of_a_pull_that_a_power_cut_interrupted_is_not_reused_by_another_image(
    host: Host, origin: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    for tag in "12":
        origin.push("web", tag, "base", top=layer_with(tag))
    answer = origin.answer
    is_cut = threading.Event()

    def answer_without_top_layer(path: str, authorization: str) -> tuple[int, str, bytes]:
        response = answer(path, authorization)
        if response[2] == gzip.compress(layer_with("1"), 1, mtime=0):
            is_cut.wait()
        return response

    monkeypatch.setattr(origin, "answer", answer_without_top_layer)
    count = host.layer_count()
    with host.never_flushing():
        pull = asyncio.create_task(host.driver.prepare(host.asking(f"{origin.address}/web:1")))
        await asyncio.to_thread(
            wait_for, "the base is unpacked", lambda: host.layer_count() > count
        )
        pull.cancel()  # which takes effect only after the cut
        await host.reboot()
    is_cut.set()
    assert host.versions_after_cut == [""]
    assert await host.version_of(f"{origin.address}/web:2") == "base"


async def test_torn_image_is_pulled_again_although_the_engine_does_not_list_it(
    host: Host, origin: Registry
) -> None:
    origin.push("base", "1", "base")
    await host.version_of(f"{origin.address}/base:1")
    origin.gzip_level = 6  # Engine 26 hides an image if it has a layer in another compression
    pinned = origin.push("web", "1", "base", top=layer_with("version", b"new"))
    with host.never_flushing():
        await host.driver.prepare(host.asking(f"{origin.address}/web:1", pinned))
    await host.reboot()
    assert await host.version_of(f"{origin.address}/web:1", pinned) == "new"


async def test_cut_during_a_pull_spares_an_image_loaded_by_hand_and_holds_up_no_later_pull(
    host: Host, origin: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(arrivals, "TURN_WAIT_S", 0.5)
    for name in "source", "other":
        origin.push(name, "1", name)
    with host.never_flushing():
        async with stalled_pull(host, origin, "mine"):
            host.client.pull(f"{origin.address}/source:1")
            host.client.tag(f"{origin.address}/source:1", f"{origin.address}/mine", "1")
            host.client.remove_image(f"{origin.address}/source:1")
            host.hosts.flush()
            await host.reboot()
    assert await host.version_of(f"{origin.address}/mine:1") == "source"
    async with stalled_pull(host, origin, "slow"), asyncio.timeout(host.patience_s):
        assert await host.version_of(f"{origin.address}/other:1") == "other"


async def test_prepared_images_survive_a_power_cut_and_need_no_registry(
    host: Host, origin: Registry
) -> None:
    pulled = f"{origin.address}/web:1"
    origin.push("web", "1", "pulled")
    origin.push("other", "1", "by hand")
    await host.driver.prepare(host.asking(pulled))
    host.client.pull(f"{origin.address}/other:1")
    host.client.tag(f"{origin.address}/other:1", "mine")
    await host.driver.prepare(host.asking("mine"))
    origin.login = "changed:password"
    await host.reboot()
    assert [await host.version_of(image) for image in (pulled, "mine")] == ["pulled", "by hand"]


async def test_standbys_copy_of_an_image_is_made_again_after_a_power_cut(
    host: Host, origin: Registry
) -> None:
    origin.push("web", "1", "copied")
    name = f"{origin.address}/web:1"
    host.client.pull(name)
    archive = b"".join(host.client.get_image(name))
    host.client.remove_image(name)

    async def answer(request: web.Request) -> web.Response:
        return web.Response(status=304) if request.query["have"] else web.Response(body=archive)

    async def copy() -> None:
        engine = Engine(host.settings)
        marks = arrivals.Arrivals(engine, host.settings.data_dir)
        await ImageCopier().copy(engine, marks, f"{home.host}:{home.port}", "task", name)
        await engine.close()

    app = web.Application()
    app.router.add_get("/v1/internal/tasks/task/image", answer)
    origin.login = "changed:password"
    async with TestServer(app) as home:
        with host.never_flushing():
            await copy()
        await host.reboot()
        assert "copied" not in host.versions_after_cut
        await copy()
    assert await host.version_of(name) == "copied"


async def test_helper_image_survives_power_cuts_during_and_after_its_import(host: Host) -> None:
    image = toolbox_image.plan_image(())
    roots = [str(host.hosts.engine_data(1))]
    cut_short = mock.patch.object(toolbox_image, "flush_store", side_effect=InterruptedError)
    with cut_short, pytest.raises(InterruptedError):
        toolbox_image.ensure_image(host.client, image, roots, socket_path="")
    await host.reboot()
    toolbox_image.ensure_image(host.client, image, roots, socket_path="")
    await host.reboot()
    assert "No such file" in await host.version_of(image.name)  # which only a working `cat` says
