"""Contract tests for every driver that implements cube.ports.images.ImageStore."""

from typing import Protocol

import msgspec
import pytest

from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.images.references import ImagePulled, ImageSeen, canonical
from cube.model.job import DockerOptions
from cube.model.launch import Launch
from cube.ports.driver import Driver
from cube.ports.images import ImageStore
from tests.contract.driver_cases import new_task_id


class ImageRig(Protocol):
    """A test host whose engine can pull from the test's own registry."""

    driver: Driver

    def launch(self, task_id: TaskId, attempt: int = 1) -> Launch: ...

    def publish(self, name: str, tag: str, content: str) -> str:
        """Publish an image to the registry under the tag, and return its reference for job specs."""
        ...

    def pull_manually(self, image: str) -> None: ...

    def tag_manually(self, image: str, other: str) -> str:
        """Give the image another tag, and return the new name in the engine's format."""
        ...

    def run_manually(self, image: str) -> str:
        """Create a stopped container from the image outside Cube, and return its name."""
        ...

    def build_manually(self, image: str) -> None:
        """Build a derived image outside Cube, leaving no other traces of the build."""
        ...


class ImageContract:
    """A base class for image store tests. Subclasses provide the `image_rig` fixture."""

    async def test_image_prepared_twice_is_reported_as_pulled_only_once(
        self, image_rig: ImageRig
    ) -> None:
        store, pulls = record_pulls(image_rig)
        image = image_rig.publish("app", "1", "one")
        assert await find_image(store, image) is None
        await image_rig.driver.prepare(launch_with_image(image_rig, image))
        await image_rig.driver.prepare(launch_with_image(image_rig, image))
        [pulled] = pulls
        found = await find_image(store, image)
        assert found is not None
        assert pulled == ImagePulled(id=found.id, name=canonical(image), was_here=False)
        assert (found.users, found.is_base, found.size_bytes > 0) == ((), False, True)
        assert [entry.id for entry in await store.images()] == sorted(
            entry.id for entry in await store.images()
        )

    async def test_driver_does_not_claim_to_have_pulled_image_that_was_pulled_manually(
        self, image_rig: ImageRig
    ) -> None:
        store, pulls = record_pulls(image_rig)
        image = image_rig.publish("app", "1", "one")
        image_rig.pull_manually(image)
        for pull in ("missing", "always", "never"):
            await image_rig.driver.prepare(launch_with_image(image_rig, image, pull))
        assert pulls == []
        found = await find_image(store, image)
        assert found is not None
        # The tag now points to a new image. Only that image counts as pulled by the driver.
        image_rig.publish("app", "1", "two")
        await image_rig.driver.prepare(launch_with_image(image_rig, image, "always"))
        [pulled] = pulls
        assert (pulled.id != found.id, pulled.was_here) == (True, False)
        # Pull an image that is already present under another name.
        other = image_rig.publish("app", "2", "one")
        await image_rig.driver.prepare(launch_with_image(image_rig, other))
        assert pulls[1:] == [ImagePulled(id=found.id, name=canonical(other), was_here=True)]

    async def test_pull_by_digest_is_reported_with_digest_in_image_name(
        self, image_rig: ImageRig
    ) -> None:
        store, pulls = record_pulls(image_rig)
        image = image_rig.publish("app", "1", "one")
        digest = await image_rig.driver.prepare(launch_with_image(image_rig, image))
        await remove_by_name(store, image)
        pulls.clear()
        pinned = msgspec.structs.replace(launch_with_image(image_rig, image), image_digest=digest)
        assert await image_rig.driver.prepare(pinned) == digest
        [pulled] = pulls
        assert pulled.name.endswith(f"@{digest}")
        found = next(entry for entry in await store.images() if entry.id == pulled.id)
        assert pulled.name in {canonical(name) for name in found.names}
        assert await store.remove_image(found.id, found.names) is True
        assert pulled.id not in {entry.id for entry in await store.images()}

    async def test_removed_image_can_be_pulled_again(self, image_rig: ImageRig) -> None:
        store, pulls = record_pulls(image_rig)
        image = image_rig.publish("app", "1", "one")
        for _ in range(2):
            await image_rig.driver.prepare(launch_with_image(image_rig, image))
            await remove_by_name(store, image)
            assert await find_image(store, image) is None
        assert len(pulls) == 2
        assert await store.remove_image(pulls[0].id, [image]) is False
        assert await store.remove_image("sha256:" + 64 * "0", []) is False

    async def test_removing_image_removes_all_its_tags(self, image_rig: ImageRig) -> None:
        store, _ = record_pulls(image_rig)
        images = [image_rig.publish("app", tag, "one") for tag in ("1", "2")]
        for image in images:
            await image_rig.driver.prepare(launch_with_image(image_rig, image))
        await remove_by_name(store, images[0])
        for image in images:
            assert await find_image(store, image) is None

    async def test_image_used_by_task_cannot_be_removed_until_logs_of_task_are_removed(
        self, image_rig: ImageRig
    ) -> None:
        store, _ = record_pulls(image_rig)
        driver = image_rig.driver
        launch = launch_with_image(image_rig, image_rig.publish("app", "1", "one"))
        await driver.prepare(launch)
        await driver.start(launch)
        await assert_in_use(store, launch.image)
        await driver.stop(launch.task_id, 1, "SIGKILL", 0)
        await assert_in_use(store, launch.image)
        await driver.remove(launch.task_id, keep_logs=True)
        await assert_in_use(store, launch.image)
        await driver.remove(launch.task_id, keep_logs=False)
        await remove_by_name(store, launch.image)
        assert await find_image(store, launch.image) is None

    async def test_image_used_by_unmanaged_container_cannot_be_removed(
        self, image_rig: ImageRig
    ) -> None:
        store, _ = record_pulls(image_rig)
        image = image_rig.publish("app", "1", "one")
        await image_rig.driver.prepare(launch_with_image(image_rig, image))
        name = image_rig.run_manually(image)
        found = await assert_in_use(store, image)
        assert found.users == (name,)

    async def test_image_in_use_keeps_all_its_tags(self, image_rig: ImageRig) -> None:
        store, _ = record_pulls(image_rig)
        images = [image_rig.publish("app", tag, "one") for tag in ("1", "2")]
        for image in images:
            await image_rig.driver.prepare(launch_with_image(image_rig, image))
        image_rig.run_manually(images[1])
        before = await assert_in_use(store, images[1])
        assert await find_image(store, images[0]) == before

    async def test_base_image_of_another_image_cannot_be_removed(self, image_rig: ImageRig) -> None:
        store, _ = record_pulls(image_rig)
        image = image_rig.publish("app", "1", "one")
        await image_rig.driver.prepare(launch_with_image(image_rig, image))
        image_rig.build_manually(image)
        before = await find_image(store, image)
        assert before is not None
        assert (before.users, before.is_base) == ((), True)
        with pytest.raises(DriverFailed) as failed:
            await store.remove_image(before.id, before.names)
        assert failed.value.code == "image_in_use"
        assert await find_image(store, image) == before

    async def test_manually_tagged_image_is_not_removed(self, image_rig: ImageRig) -> None:
        store, _ = record_pulls(image_rig)
        image = image_rig.publish("app", "1", "one")
        await image_rig.driver.prepare(launch_with_image(image_rig, image))
        before = await find_image(store, image)
        assert before is not None
        other = image_rig.tag_manually(image, "mine-to-keep")
        with pytest.raises(DriverFailed) as failed:
            await store.remove_image(before.id, before.names)
        assert failed.value.code == "image_renamed"
        after = await find_image(store, image)
        assert after is not None
        assert set(after.names) == {*before.names, other}


def record_pulls(rig: ImageRig) -> tuple[ImageStore, list[ImagePulled]]:
    pulls: list[ImagePulled] = []
    store = rig.driver
    assert isinstance(store, ImageStore)
    store.report_pulls(pulls.append)
    return store, pulls


class Launcher(Protocol):
    def launch(self, task_id: TaskId, attempt: int = 1) -> Launch: ...


def launch_with_image(rig: Launcher, image: str, pull: str = "missing") -> Launch:
    launch = rig.launch(new_task_id())
    return msgspec.structs.replace(launch, image=image, docker=DockerOptions(pull=pull))


async def find_image(store: ImageStore, image: str) -> ImageSeen | None:
    wanted = canonical(image)
    for entry in await store.images():
        if wanted in {canonical(name) for name in entry.names}:
            return entry
    return None


async def remove_by_name(store: ImageStore, image: str) -> None:
    found = await find_image(store, image)
    assert found is not None
    assert await store.remove_image(found.id, found.names) is True


async def assert_in_use(store: ImageStore, image: str) -> ImageSeen:
    found = await find_image(store, image)
    assert found is not None
    assert found.users != ()
    with pytest.raises(DriverFailed) as failed:
        await store.remove_image(found.id, found.names)
    assert (failed.value.code, failed.value.transient) == ("image_in_use", True)
    assert await find_image(store, image) is not None
    return found
