"""Images that the cluster has itself: a real engine takes them from this node's registry, for which another
registry stands here."""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import docker.errors
import msgspec
import pytest

from cube.drivers.docker.driver import DockerDriver
from cube.drivers.docker.engine.settings import OwnRegistry
from cube.host.system_clock import SystemClock
from cube.model.errors import DriverFailed
from cube.model.images.references import ImagePulled
from cube.model.job import DockerOptions
from cube.model.launch import Launch
from cube.ports.images import ImageStore
from tests.contract.docker_rig import IMAGE, DockerRig, shell
from tests.contract.driver_cases import ended, new_task_id, read, text
from tests.contract.private_engine import private_engine
from tests.e2e.registry import registry
from tests.support.distribution import Distribution, distribution
from tests.support.ports import free_ports

pytestmark = pytest.mark.docker
JOBS = "shop/web:1"  # how jobs name the image


class OwnRig(DockerRig):
    """`digests`: what the cluster has as shop/web."""

    def __init__(self, host: str, port: int) -> None:
        self.port = port
        self.digests: set[str] = set()
        self.shared: dict[str, tuple[str, str]] | None = None  # with [images] share: by image
        self.asked_to_share: list[tuple[str, str]] = []
        super().__init__(host)

    def _new_driver(self) -> DockerDriver:
        def repository_of(image: str, digest: str) -> str:
            return "shop/web" if image.startswith("shop/web") and digest in self.digests else ""

        return DockerDriver(
            self.cluster_id,
            self.node_id,
            self.settings,
            SystemClock(),
            registry=OwnRegistry(
                lambda: f"127.0.0.1:{self.port}" if self.port else "", repository_of, self._share
            ),
        )

    async def _share(self, image: str, digest: str) -> tuple[str, str] | None:
        self.asked_to_share.append((image, digest))
        return (self.shared or {}).get(image)

    def asking(self, digest: str, pull: str = "missing", **changes: Any) -> Launch:
        launch = shell(self.launch(new_task_id()), "cat /version")
        return msgspec.structs.replace(
            launch, image=JOBS, image_digest=digest, docker=DockerOptions(pull=pull), **changes
        )

    async def said(self, launch: Launch) -> str:
        """What the image says it is."""
        assert await self.driver.prepare(launch) == launch.image_digest
        await self.driver.start(launch)
        await ended(self, launch.task_id)
        return text(await read(self, launch.task_id))

    def names(self) -> set[str]:
        """All that images have on the engine."""
        return {
            name
            for one in self.client.images()
            for name in [*(one["RepoTags"] or ()), *(one["RepoDigests"] or ())]
        }


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Distribution]:
    with distribution(tmp_path) as served:
        yield served


@pytest.fixture
async def rig(docker_host: str, store: Distribution) -> AsyncIterator[OwnRig]:
    rig = OwnRig(docker_host, store.port)
    await rig.open()
    yield rig
    for container in rig.containers():
        rig.client.remove_container(container["Id"], force=True)
    for name in rig.names():
        if name.startswith(("127.0.0.1:", "shop/")):
            with contextlib.suppress(docker.errors.NotFound):
                rig.client.remove_image(name, force=True)
    await rig.close()


def push(rig: OwnRig, store: Distribution, content: str, user: str = "") -> str:
    """The cluster has such an image; its digest."""
    with registry() as made:
        digest = made.push("web", "1", content, user)
        store.copy(f"{made.address}/web:1", JOBS)
    rig.digests.add(digest)
    return digest


async def test_it_comes_from_the_nodes_registry_and_moves_no_tag(
    rig: OwnRig, store: Distribution
) -> None:
    rig.client.tag(IMAGE, "shop/web", "1")  # a developer's own build
    mine = rig.client.inspect_image(JOBS)["Id"]
    digest = push(rig, store, "the cluster's")
    launch = rig.asking(digest, login="user:password")  # which is for another registry
    assert await rig.said(launch) == "the cluster's"
    assert rig.client.inspect_image(JOBS)["Id"] == mine
    source = f"127.0.0.1:{store.port}/shop/web@{digest}"
    assert rig.inspected(launch.task_id)["Config"]["Image"] == source
    assert [name for name in rig.names() if str(store.port) in name] == [source]


async def test_what_the_engine_has_is_not_pulled_wherever_it_came_from(
    rig: OwnRig, store: Distribution
) -> None:
    digest = push(rig, store, "one")
    assert await rig.said(rig.asking(digest)) == "one"
    asked = len(store.asked())
    for pull in ("missing", "always", "never"):
        await rig.driver.prepare(rig.asking(digest, pull))
    # The agent comes back with another port, at which nothing answers; later the cluster has forgotten it.
    [rig.port] = free_ports(1)
    await rig.restart()
    await rig.driver.prepare(rig.asking(digest))
    rig.digests.clear()
    rig.port = 0
    await rig.restart()
    assert await rig.said(rig.asking(digest)) == "one"
    assert len(store.asked()) == asked


async def test_a_layer_is_pulled_once(rig: OwnRig, store: Distribution) -> None:
    first, second = push(rig, store, "one"), push(rig, store, "one", user="1000")
    assert first != second
    await rig.said(rig.asking(first))
    assert store.blobs_sent() == 2, "a layer and a configuration"
    await rig.said(rig.asking(second))
    assert store.blobs_sent() == 3, "another configuration"


async def test_what_was_removed_behind_our_back_comes_again(
    rig: OwnRig, store: Distribution
) -> None:
    launch = rig.asking(push(rig, store, "one"))
    await rig.driver.prepare(launch)
    rig.client.remove_image(f"127.0.0.1:{store.port}/shop/web@{launch.image_digest}")
    await rig.driver.start(launch)
    await ended(rig, launch.task_id)
    assert text(await read(rig, launch.task_id)) == "one"


async def test_it_is_told_as_pulled_and_can_be_removed(rig: OwnRig, store: Distribution) -> None:
    driver = rig.driver
    assert isinstance(driver, ImageStore)
    told: list[ImagePulled] = []
    driver.tell_pulls(told.append)
    digest = push(rig, store, "one")
    for _ in range(2):
        await rig.driver.prepare(rig.asking(digest))
    [pulled] = told
    assert pulled.name == f"127.0.0.1:{store.port}/shop/web@{digest}"
    [found] = [one for one in await driver.images() if one.id == pulled.id]
    assert found.names == (pulled.name,)
    assert await driver.remove_image(found.id, found.names) is True
    assert pulled.name not in rig.names()


async def refused(rig: OwnRig, launch: Launch) -> DriverFailed:
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.prepare(launch)
    return failed.value


async def test_why_it_cannot_be_pulled_is_said(rig: OwnRig, store: Distribution) -> None:
    digest = push(rig, store, "one")
    never = await refused(rig, rig.asking(digest, "never"))
    assert f"docker pull 127.0.0.1:{store.port}/shop/web@{digest}" in never.message
    # Both nodes that have it are down.
    store.lose_blob(digest)
    gone = await refused(rig, rig.asking(digest))
    assert (gone.code, gone.transient) == ("image_unavailable", True)
    assert "cannot pull shop/web:1 from this cluster" in gone.message
    assert "no node that responds has all of it" in gone.message
    [rig.port] = free_ports(1)
    await rig.restart()
    silent = await refused(rig, rig.asking(digest))
    assert (silent.code, silent.transient) == ("registry_unreachable", True)
    assert f"this node's registry at 127.0.0.1:{rig.port} is not responding" in silent.message
    rig.port = 0
    await rig.restart()
    off = await refused(rig, rig.asking(digest))
    assert (off.code, off.transient) == ("registry_off", False)
    assert "[images] port is 0" in off.message


@pytest.mark.root
async def test_an_engine_in_a_network_of_its_own_is_named(store: Distribution) -> None:
    with private_engine(own_network=True) as engine:
        rig = OwnRig(engine.host, store.port)
        await rig.open()
        try:
            failure = await refused(rig, rig.asking(push(rig, store, "one")))
        finally:
            await rig.close()
    assert (failure.code, failure.transient) == ("registry_unreachable", True)
    assert f"Docker Engine at {engine.host} cannot reach this node's registry" in failure.message


PUBLIC = "registry.test/app:1"


@pytest.fixture
async def public(rig: OwnRig, store: Distribution) -> AsyncIterator[str]:
    """The digest of an image that this node's registry gives in a public one's place."""
    with registry() as made:
        digest = made.push("app", "1", "public")
        store.copy(f"{made.address}/app:1", PUBLIC)
    rig.shared = {PUBLIC: ("registry.test/app", digest)}
    yield digest
    with contextlib.suppress(docker.errors.NotFound):
        rig.client.remove_image(PUBLIC, force=True)


async def test_a_public_image_is_as_if_it_had_been_pulled(
    rig: OwnRig, store: Distribution, public: str
) -> None:
    driver = rig.driver
    assert isinstance(driver, ImageStore)
    told: list[ImagePulled] = []
    driver.tell_pulls(told.append)
    launch = msgspec.structs.replace(rig.asking(""), image=PUBLIC)
    assert await driver.prepare(launch) == public
    await driver.start(launch)
    await ended(rig, launch.task_id)
    assert text(await read(rig, launch.task_id)) == "public"
    [found] = [one for one in await driver.images() if PUBLIC in one.names]
    assert {one.name for one in told} == set(found.names), "or it would never be cleaned up"
    await rig.restart()
    asked = len(store.asked())
    for digest in ("", public):
        again = msgspec.structs.replace(rig.asking(digest), image=PUBLIC)
        assert await rig.driver.prepare(again) == public
    assert (len(store.asked()), rig.asked_to_share) == (asked, [(PUBLIC, "")])


async def test_what_cannot_be_shared_comes_from_its_registry(
    rig: OwnRig,
    public: str,
    caplog: pytest.LogCaptureFixture,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    caplog.set_level("INFO")
    with registry() as theirs:
        digest = theirs.push("app", "1", "theirs")
        image = f"{theirs.address}/app:1"
        rig.shared = {image: ("registry.test/app", "sha256:" + 64 * "0")}
        launch = msgspec.structs.replace(rig.asking(""), image=image)
        assert await rig.driver.prepare(launch) == digest
        assert caplog.text.count("docker_pull_not_shared") == 1
        # What may be private, and a tag whose meaning is asked for, are not even looked for.
        theirs.push("app", "1", "newer")
        rig.asked_to_share.clear()
        always = msgspec.structs.replace(launch, docker=DockerOptions(pull="always"))
        await rig.driver.prepare(always)
        rig.client.remove_image(image, force=True)
        await rig.restart()
        await rig.driver.prepare(msgspec.structs.replace(launch, login="user:password"))
        rig.client.remove_image(image, force=True)
        await rig.restart()
        config = {"auths": {theirs.address: {"auth": base64.b64encode(b"user:password").decode()}}}
        (tmp_path / "config.json").write_text(json.dumps(config))
        monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
        await rig.driver.prepare(launch)
    assert rig.asked_to_share == []
