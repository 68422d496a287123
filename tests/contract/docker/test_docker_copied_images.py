"""Tests for copying an image that its registry does not deliver from one real engine to another."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Iterator

import pytest

from cube.drivers.docker.archives import save
from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.engine.settings import OwnRegistry
from cube.drivers.docker.images import id_of
from cube.images.core.image_gc import ImageMemory
from cube.model.errors import DriverFailed
from cube.ports.images import ImageStore
from tests.contract.docker_rig import DockerRig
from tests.contract.image_launches import app_launch, launch_with_image, run_and_read
from tests.contract.private_engine import private_engine
from tests.e2e.registry import NATIVE, Registry, registry

pytestmark = [pytest.mark.docker, pytest.mark.root]


class Nodes:
    """Two nodes and a registry. `target` asks a node whose transfer breaks, and then `holder`."""

    def __init__(self, hosts: list[str], store: Registry) -> None:
        self.store = store
        self.image = f"{store.address}/app:1"
        self.has_broken_node = False
        self.has_holder = True
        self.holder = DockerRig(hosts[0])
        self.target = DockerRig(hosts[1], registry=OwnRegistry(archives=self._archives))

    def _archives(self, digest: str, app: str) -> Iterator[AsyncGenerator[bytes]]:
        if self.has_broken_node:
            yield self._archive(digest, app, is_broken=True)
        if self.has_holder:
            yield self._archive(digest, app)

    async def _archive(
        self, digest: str, app: str, is_broken: bool = False
    ) -> AsyncGenerator[bytes]:
        if is_broken:
            yield b"half an archive"
            raise DriverFailed("image_not_copied", "connection lost", transient=True)
        engine = Engine(self.holder.settings)
        if not (image_id := await id_of(engine, digest, app)):
            raise DriverFailed("image_missing", "404", transient=False)
        async for chunk in save(engine, image_id):
            yield chunk

    def replace(self, digest: str) -> None:
        self.store.push("app", "1", "newer")
        self.store.forget("app", digest)


@pytest.fixture(scope="module", params=[None, "installed"], ids=["same engine", "installed engine"])
def hosts(request: pytest.FixtureRequest) -> Iterator[list[str]]:
    with contextlib.ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        first = stack.enter_context(private_engine())
        if request.param:
            patch.setenv("CUBE_TEST_ENGINE", request.param)
        yield [first.host, stack.enter_context(private_engine()).host]


@pytest.fixture
async def nodes(hosts: list[str]) -> AsyncIterator[Nodes]:
    with registry() as store:
        found = Nodes(hosts, store)
        for rig in found.holder, found.target:
            await rig.open()
        yield found
        for rig in found.holder, found.target:
            await rig.close()


@pytest.mark.parametrize("cause", ["dropped", "dropped index", "denied", "never"])
async def test_pinned_image_is_copied_from_another_node(nodes: Nodes, cause: str) -> None:
    if cause == "dropped index":
        nodes.store.push_variants("app", "1", "s390x", NATIVE)
    else:
        nodes.store.push("app", "1", NATIVE)
    digest = await nodes.holder.driver.prepare(launch_with_image(nodes.holder, nodes.image))
    nodes.replace(digest)
    nodes.target.client.pull(nodes.image)
    nodes.store.login = "nobody:knows" if cause == "denied" else ""
    nodes.has_broken_node = True
    pinned = {"image_digest": digest, "pull": "never" if cause == "never" else "missing"}
    for _ in range(2):  # a new agent finds the copy without any other node
        launch = launch_with_image(nodes.target, nodes.image, **pinned)
        assert await run_and_read(nodes.target, launch) == (digest, NATIVE)
        nodes.has_holder = False
        await nodes.target.restart()
    by_tag = launch_with_image(nodes.target, nodes.image)
    assert (await run_and_read(nodes.target, by_tag))[1] == "newer"


async def test_copy_can_be_passed_on_and_is_collected_only_when_no_task_wants_it(
    nodes: Nodes,
) -> None:
    digest = nodes.store.push("app", "1", "one")
    await nodes.holder.driver.prepare(launch_with_image(nodes.holder, nodes.image))
    nodes.replace(digest)
    driver, memory = nodes.target.driver, ImageMemory((), unused_for_ms=0)
    assert isinstance(driver, ImageStore)
    driver.report_pulls(lambda pulled: memory.pulled(pulled, 0))
    await driver.prepare(launch_with_image(nodes.target, nodes.image, image_digest=digest))
    image_id = await id_of(Engine(nodes.target.settings), digest, "")
    seen = await driver.images()
    assert all(one.keep for one in memory.assess(seen, {digest}, set(), 1, 1))
    [unused] = [one for one in memory.assess(seen, set(), set(), 1, 1) if not one.keep]
    assert unused.id == image_id
    assert await driver.remove_image(unused.id, unused.names)


async def test_failure_is_transient_while_a_node_that_may_have_the_image_fails(
    nodes: Nodes,
) -> None:
    digest = nodes.store.push("app", "1", "one")
    nodes.replace(digest)
    for nodes.has_broken_node in False, True:
        with pytest.raises(DriverFailed) as failed:
            await nodes.target.driver.prepare(
                launch_with_image(nodes.target, nodes.image, image_digest=digest)
            )
        assert failed.value.transient == nodes.has_broken_node


async def test_application_gets_a_copy_only_of_an_image_that_it_has_pulled(nodes: Nodes) -> None:
    digest = nodes.store.push("app", "1", "private")
    await nodes.holder.driver.prepare(app_launch(nodes.holder, "bank", nodes.image))
    nodes.replace(digest)
    for _ in range(2):  # the second time, the other application's copy is here
        with pytest.raises(DriverFailed):
            await nodes.target.driver.prepare(
                app_launch(nodes.target, "shop", f"{nodes.image}@{digest}")
            )
        launch = app_launch(nodes.target, "bank", nodes.image, image_digest=digest)
        assert await run_and_read(nodes.target, launch) == (digest, "private")
