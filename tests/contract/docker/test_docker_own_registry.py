"""Tests that a real engine pulls the cluster's own images from the node's registry.

A separate registry server stands in for the node's registry.
"""

import contextlib
import json
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import docker.errors
import msgspec
import pytest
from docker.utils import version_lt

from cube.agent.registry import RegistryPort
from cube.config import Config
from cube.config.settings import ImagesSection
from cube.drivers.docker.driver import DockerDriver
from cube.drivers.docker.engine.settings import OwnRegistry
from cube.host.system_clock import SystemClock
from cube.model.errors import DriverFailed
from cube.model.images.references import ImagePulled
from cube.model.images.repository import digest_of
from cube.model.job import DockerOptions
from cube.model.launch import Launch
from cube.model.security.trust import TokenRole
from cube.ports.images import ImageStore
from tests.contract.docker_rig import IMAGE, DockerRig, shell
from tests.contract.driver_cases import ended, new_task_id, read, text, until
from tests.contract.private_engine import private_engine
from tests.e2e.registry import registry
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import served
from tests.support import pushing
from tests.support.api.auth import IDS, bearer
from tests.support.images.registry_tools import layer
from tests.support.ports import free_ports
from tests.support.servers.distribution import Distribution, distribution
from tests.unit.api.passing import create_token, forwarding_access

pytestmark = pytest.mark.docker
JOB_IMAGE = "shop/web:1"  # the image name used in job specs


class OwnRig(DockerRig):
    """A Docker test harness that includes the node's built-in registry.

    `digests` lists the digests of the shop/web images that the cluster stores.
    """

    def __init__(self, host: str, port: int) -> None:
        self.port = port
        self.password = "unused"
        self.digests: set[str] = set()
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
                lambda: f"127.0.0.1:{self.port}" if self.port else "", repository_of, self.password
            ),
        )

    def asking(self, digest: str, pull: str = "missing", **changes: Any) -> Launch:
        launch = shell(self.launch(new_task_id()), "cat /version")
        return msgspec.structs.replace(
            launch, image=JOB_IMAGE, image_digest=digest, docker=DockerOptions(pull=pull), **changes
        )

    async def printed_version(self, launch: Launch) -> str:
        """Run a task from the launch spec, and return the version that its image prints."""
        assert await self.driver.prepare(launch) == launch.image_digest
        await self.driver.start(launch)
        await ended(self, launch.task_id)
        return text(await read(self, launch.task_id))

    def names(self) -> set[str]:
        """Return all image tags and digest references on the engine."""
        return {
            name
            for entry in self.client.images()
            for name in [*(entry["RepoTags"] or ()), *(entry["RepoDigests"] or ())]
        }


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Distribution]:
    with distribution(tmp_path) as found:
        yield found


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


def push(rig: OwnRig, store: Distribution, content: str) -> str:
    """Push an image with this content to the cluster and return its digest."""
    with registry() as origin:
        digest = origin.push("web", "1", content)
        store.copy(f"{origin.address}/web:1", JOB_IMAGE)
    rig.digests.add(digest)
    return digest


async def test_image_is_pulled_from_built_in_registry_without_changing_local_tag_of_same_name(
    rig: OwnRig, store: Distribution
) -> None:
    rig.client.tag(IMAGE, "shop/web", "1")  # simulates an image that a developer built locally
    local_image_id = rig.client.inspect_image(JOB_IMAGE)["Id"]
    digest = push(rig, store, "the cluster's")
    # These credentials are meant for a different registry.
    launch = rig.asking(digest, login="user:password")
    assert await rig.printed_version(launch) == "the cluster's"
    assert rig.client.inspect_image(JOB_IMAGE)["Id"] == local_image_id
    source = f"127.0.0.1:{store.port}/shop/web@{digest}"
    assert rig.inspected(launch.task_id)["Config"]["Image"] == source
    assert [name for name in rig.names() if str(store.port) in name] == [source]


async def test_cached_image_is_not_pulled_again_from_built_in_registry(
    rig: OwnRig, store: Distribution
) -> None:
    digest = push(rig, store, "one")
    assert await rig.printed_version(rig.asking(digest)) == "one"
    request_count = len(store.asked())
    for pull in ("missing", "always", "never"):
        await rig.driver.prepare(rig.asking(digest, pull))
    # Restart the agent with an unreachable registry port. Later, the image is removed from the
    # cluster.
    [rig.port] = free_ports(1)
    await rig.restart()
    await rig.driver.prepare(rig.asking(digest))
    rig.digests.clear()
    rig.port = 0
    await rig.restart()
    assert await rig.printed_version(rig.asking(digest)) == "one"
    assert len(store.asked()) == request_count


async def test_layer_shared_by_two_images_is_pulled_once(rig: OwnRig, store: Distribution) -> None:
    with registry() as origin:
        first, second = origin.push("web", "1", "one"), origin.push("web", "2", "one", "1000")
        for tag in "12":
            store.copy(f"{origin.address}/web:{tag}", f"shop/web:{tag}")
    rig.digests |= {first, second}
    assert first != second
    await rig.printed_version(rig.asking(first))
    assert store.blobs_sent() == 2, "a layer and a configuration"
    await rig.printed_version(rig.asking(second))
    assert store.blobs_sent() == 3, "another configuration"


async def test_manually_removed_image_is_pulled_again_from_built_in_registry(
    rig: OwnRig, store: Distribution
) -> None:
    launch = rig.asking(push(rig, store, "one"))
    await rig.driver.prepare(launch)
    rig.client.remove_image(f"127.0.0.1:{store.port}/shop/web@{launch.image_digest}")
    await rig.driver.start(launch)
    await ended(rig, launch.task_id)
    assert text(await read(rig, launch.task_id)) == "one"


async def test_image_from_built_in_registry_is_reported_as_pulled_and_can_be_removed(
    rig: OwnRig, store: Distribution
) -> None:
    driver = rig.driver
    assert isinstance(driver, ImageStore)
    pulls: list[ImagePulled] = []
    driver.report_pulls(pulls.append)
    digest = push(rig, store, "one")
    for _ in range(2):
        await rig.driver.prepare(rig.asking(digest))
    [pulled] = pulls
    assert pulled.name == f"127.0.0.1:{store.port}/shop/web@{digest}"
    [found] = [entry for entry in await driver.images() if entry.id == pulled.id]
    assert found.names == (pulled.name,)
    assert await driver.remove_image(found.id, found.names) is True
    assert pulled.name not in rig.names()


async def test_image_that_was_pushed_from_this_engine_is_reported_for_the_clean_up(
    rig: OwnRig, store: Distribution
) -> None:
    assert isinstance(rig.driver, ImageStore)
    pulls: list[ImagePulled] = []
    rig.driver.report_pulls(pulls.append)
    digest = push(rig, store, "one")
    rig.client.pull(f"{store.address}/{JOB_IMAGE}")
    rig.client.tag(f"{store.address}/{JOB_IMAGE}", "shop/web", "1")
    rig.client.remove_image(f"{store.address}/{JOB_IMAGE}")  # the image now looks as if built here
    for _ in range(2):
        assert await rig.driver.prepare(rig.asking(digest)) == digest
    assert [(pulled.was_here, pulled.is_from_cluster) for pulled in pulls] == [(True, True)]
    assert pulls[0].id == rig.client.inspect_image(pulls[0].name)["Id"]


async def prepare_error(rig: OwnRig, launch: Launch) -> DriverFailed:
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.prepare(launch)
    return failed.value


async def test_failed_pull_from_built_in_registry_reports_the_cause(
    rig: OwnRig, store: Distribution
) -> None:
    digest = push(rig, store, "one")
    never = await prepare_error(rig, rig.asking(digest, "never"))
    assert f"docker pull 127.0.0.1:{store.port}/shop/web@{digest}" in never.message
    # Simulate an outage of both nodes that store the blob.
    store.lose_blob(digest)
    gone = await prepare_error(rig, rig.asking(digest))
    assert (gone.code, gone.transient) == ("image_unavailable", True)
    assert "cannot pull shop/web:1 from this cluster" in gone.message
    assert "no reachable node has the complete image" in gone.message
    [rig.port] = free_ports(1)
    await rig.restart()
    silent = await prepare_error(rig, rig.asking(digest))
    assert (silent.code, silent.transient) == ("registry_unreachable", True)
    assert f"this node's registry at 127.0.0.1:{rig.port} is not responding" in silent.message
    rig.port = 0
    await rig.restart()
    off = await prepare_error(rig, rig.asking(digest))
    assert (off.code, off.transient) == ("registry_off", False)
    assert "[images] port is 0" in off.message


async def test_engine_can_pull_from_registry_port_of_agent_only_with_password_supplied_by_agent(
    rig: OwnRig,
) -> None:
    [rig.port] = free_ports(1)
    content = layer("file", new_task_id().encode())
    pushed = pushing.image(content, diff_ids=[digest_of(content)])
    rig.digests.add(pushed.digest)
    async with served(blobs=FakeBlobs(), access=forwarding_access()) as api:
        api.world.do(create_token(TokenRole.DEPLOYER))
        await pushing.push(api.client, "shop/web", "1", pushed, **bearer(IDS["deployer"]))
        port = RegistryPort(Config(images=ImagesSection(port=rig.port)))
        await port.open(api.server.app)
        try:
            await rig.restart()
            refusal = await prepare_error(rig, rig.asking(pushed.digest))
            assert "unauthorized" in refusal.message.lower()
            rig.password = port.password
            await rig.restart()
            launch = rig.asking(pushed.digest, login="user:for-another-registry")
            assert await rig.driver.prepare(launch) == pushed.digest
            name = f"{port.address()}/shop/web:1"
            by_address = msgspec.structs.replace(rig.asking("", "always"), image=name)
            in_app = msgspec.structs.replace(by_address, app="bank")
            assert "credentials" in (await prepare_error(rig, in_app)).message
            assert await rig.driver.prepare(by_address) == pushed.digest
        finally:
            await port.close()


@pytest.mark.root
async def test_pull_error_names_docker_engine_that_cannot_reach_built_in_registry(
    store: Distribution,
) -> None:
    with private_engine(own_network=True) as engine:
        rig = OwnRig(engine.host, store.port)
        await rig.open()
        try:
            failure = await prepare_error(rig, rig.asking(push(rig, store, "one")))
        finally:
            await rig.close()
    assert (failure.code, failure.transient) == ("registry_unreachable", True)
    assert f"Docker Engine at {engine.host} cannot reach this node's registry" in failure.message


@pytest.mark.root
async def test_pull_works_with_insecure_registries_or_its_error_says_what_to_add(
    store: Distribution,
) -> None:
    """Engines before 29.10 always exempt loopback, so they pass without the advice."""
    with private_engine() as engine:
        rig = OwnRig(engine.host, store.port)

        async def reload(*entries: str) -> None:
            async def is_loaded() -> bool:
                return entries[-1] in rig.client.info()["RegistryConfig"]["IndexConfigs"]

            config = engine.home / "docker.json"
            settings = json.loads(config.read_text()) | {"insecure-registries": entries}
            config.write_text(json.dumps(settings))
            engine.signal(signal.SIGHUP)
            await until(is_loaded, rig.patience_s)

        await rig.open()
        try:
            launch = rig.asking(push(rig, store, "one"))
            await reload("registry.invalid")
            if not version_lt(rig.client.version()["Version"].partition("+")[0], "29.10"):
                assert 'add "127.0.0.0/8"' in (await prepare_error(rig, launch)).message
                await reload("127.0.0.0/8", "other.invalid")
            assert await rig.driver.prepare(launch) == launch.image_digest
        finally:
            await rig.close()
