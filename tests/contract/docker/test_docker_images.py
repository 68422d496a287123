"""Tests for image tags, digests, pull policies and logins on a real engine and a test registry."""

import base64
import contextlib
import json
import secrets
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import docker.errors
import msgspec
import pytest

from cube.images.core.image_gc import ImageMemory
from cube.model.errors import DriverFailed
from cube.model.images.references import ImagePulled
from cube.model.job import DockerOptions
from cube.ports.images import ImageStore
from tests.contract.docker_rig import IMAGE, DockerRig
from tests.contract.driver_cases import new_task_id
from tests.contract.image_cases import ImageContract
from tests.contract.image_launches import app_launch, launch_with_image, run_and_read
from tests.e2e.registry import NATIVE, Registry, registry

pytestmark = pytest.mark.docker

GONE = "sha256:" + 64 * "0"


@pytest.fixture
def store() -> Iterator[Registry]:
    with registry() as served:
        yield served


@pytest.fixture
async def rig(docker_host: str, store: Registry) -> AsyncIterator[DockerRig]:
    rig = DockerRig(docker_host)
    await rig.open()
    yield rig
    for container in rig.containers():
        with contextlib.suppress(docker.errors.NotFound):
            rig.client.remove_container(container["Id"], force=True)
    remove_images(rig, store)
    await rig.close()


def remove_images(rig: DockerRig, store: Registry) -> None:
    """Remove all of the registry's images from the engine, as on a node that never pulled them."""
    for image in rig.client.images():
        names = [*(image["RepoTags"] or ()), *(image["RepoDigests"] or ())]
        if any(name.startswith(store.address) for name in names):
            rig.client.remove_image(image["Id"], force=True)


class RegistryRig(DockerRig):
    """An implementation of tests.contract.image_cases.ImageRig that uses a test registry."""

    def __init__(self, host: str, store: Registry) -> None:
        super().__init__(host)
        self.store = store
        self.made: list[str] = []

    def publish(self, name: str, tag: str, content: str) -> str:
        self.store.push(name, tag, content)
        return f"{self.store.address}/{name}:{tag}"

    def pull_manually(self, image: str) -> None:
        self.client.pull(image)

    def tag_manually(self, image: str, other: str) -> str:
        name = f"{self.store.address}/{other}"
        self.client.tag(image, name, "latest")
        return f"{name}:latest"

    def build_manually(self, image: str) -> None:
        container = self.client.create_container(image, ["true"])
        self.client.commit(container["Id"], f"{self.store.address}/built", "1")
        self.client.remove_container(container["Id"])

    def run_manually(self, image: str) -> str:
        name = f"by-hand-{secrets.token_hex(4)}"
        self.made.append(self.client.create_container(image, ["true"], name=name)["Id"])
        return name


@pytest.fixture
async def image_rig(docker_host: str, store: Registry) -> AsyncIterator[RegistryRig]:
    rig = RegistryRig(docker_host, store)
    await rig.open()
    yield rig
    for container_id in [*rig.made, *(container["Id"] for container in rig.containers())]:
        with contextlib.suppress(docker.errors.NotFound):
            rig.client.remove_container(container_id, force=True)
    remove_images(rig, store)
    await rig.close()


class TestImages(ImageContract):
    """The image contract tests, run against a test registry."""


async def test_cached_image_tag_is_updated_from_registry_only_when_pull_policy_is_always(
    rig: DockerRig, store: Registry
) -> None:
    image = f"{store.address}/app:1"
    first = store.push("app", "1", "one")
    with pytest.raises(DriverFailed, match=r"policy is never") as failed:
        await rig.driver.prepare(launch_with_image(rig, image, pull="never"))
    assert (failed.value.code, failed.value.transient) == ("image_absent", False)
    assert store.pulled == []
    assert await run_and_read(rig, launch_with_image(rig, image)) == (first, "one")
    second = store.push("app", "1", "two")
    pull_count = len(store.pulled)
    for policy in ("missing", "never"):
        assert await run_and_read(rig, launch_with_image(rig, image, pull=policy)) == (first, "one")
    assert len(store.pulled) == pull_count, "what is here is not asked for"
    assert await run_and_read(rig, launch_with_image(rig, image, pull="always")) == (second, "two")
    assert await run_and_read(rig, launch_with_image(rig, image)) == (second, "two")


async def test_image_with_pinned_digest_is_run_even_after_tag_points_to_another_image(
    rig: DockerRig, store: Registry
) -> None:
    image = f"{store.address}/app:1"
    first = store.push("app", "1", "one")
    store.push("app", "1", "two")
    pinned = {"image_digest": first, "pull": "always"}
    assert await run_and_read(rig, launch_with_image(rig, image, **pinned)) == (first, "one")
    pull_count = len(store.pulled)
    assert await run_and_read(rig, launch_with_image(rig, image, **pinned)) == (first, "one")
    assert len(store.pulled) == pull_count, "a digest has one meaning"
    assert (await run_and_read(rig, launch_with_image(rig, image)))[1] == "two"
    remove_images(rig, store)
    await rig.restart()  # clears the driver's cache of which images are present
    with pytest.raises(DriverFailed, match=first):
        await rig.driver.prepare(launch_with_image(rig, image, image_digest=first, pull="never"))


async def test_driver_notices_when_images_are_manually_pulled_retagged_or_removed(
    rig: DockerRig, store: Registry
) -> None:
    image = f"{store.address}/app:1"

    async def prepared(pull: str = "missing") -> str:
        return await rig.driver.prepare(launch_with_image(rig, image, pull=pull))

    first = store.push("app", "1", "one")
    assert await prepared() == first
    second = store.push("app", "1", "two")
    rig.client.pull(image)
    assert await prepared() == await prepared("never") == second
    rig.client.tag(f"{store.address}/app@{first}", f"{store.address}/app", "1")
    assert await run_and_read(rig, launch_with_image(rig, image)) == (first, "one")
    # simulates removal by a prune command or a disk cleanup
    rig.client.remove_image(image, force=True)
    assert await prepared() == second


async def test_driver_on_a_low_disk_uses_the_images_that_it_has_and_pulls_none(
    rig: DockerRig, store: Registry
) -> None:
    image = f"{store.address}/app:1"

    async def prepared(**changes: str) -> str:
        return await rig.driver.prepare(launch_with_image(rig, image, low_disk="full", **changes))

    first = store.push("app", "1", "one")
    await rig.driver.prepare(launch_with_image(rig, image))
    assert await prepared() == await prepared(pull="always") == first
    second = store.push("app", "1", "two")
    for changes in ({"pull": "always"}, {"image_digest": second}, {"image_digest": GONE}):
        with pytest.raises(DriverFailed, match="onto a nearly full disk: full") as failed:
            await prepared(**changes)
        assert failed.value.code == "low_disk"


@pytest.mark.parametrize(
    ("pull", "code", "advice"),
    [
        ("missing", "image_missing", "cube run --pull"),
        ("always", "image_missing", "cube run --pull"),
        ("never", "image_absent", "docker pull"),
    ],
)
async def test_tag_never_stands_in_for_a_deleted_digest(
    rig: DockerRig, store: Registry, pull: str, code: str, advice: str
) -> None:
    image = f"{store.address}/app:1"
    first = store.push("app", "1", "one")
    store.push("app", "1", "two")
    store.forget("app", first)
    rig.client.pull(image)
    with pytest.raises(DriverFailed, match=advice) as failed:
        await rig.driver.prepare(launch_with_image(rig, image, image_digest=first, pull=pull))
    assert (failed.value.code, failed.value.transient) == (code, False)


async def test_prepare_pulls_a_pinned_image_again_after_a_prune(
    rig: DockerRig, store: Registry
) -> None:
    image, digest = f"{store.address}/app:1", store.push("app", "1", "one")
    for _ in range(2):
        remove_images(rig, store)
        await rig.driver.prepare(launch_with_image(rig, image, image_digest=digest))
    assert rig.client.inspect_image(f"{store.address}/app@{digest}")


async def test_tag_is_resolved_to_digest_without_pulling(rig: DockerRig, store: Registry) -> None:
    driver = rig.driver
    assert isinstance(driver, ImageStore)
    image = f"{store.address}/app:1"
    with pytest.raises(DriverFailed):
        await driver.digest_of(image, "")
    first = store.push("app", "1", "one")
    assert await driver.digest_of(image, "") == first
    store.login = "reader:word"
    with pytest.raises(DriverFailed):
        await driver.digest_of(image, "")
    assert await driver.digest_of(image, "reader:word") == first
    assert all(image not in entry.names for entry in await driver.images())


@pytest.mark.parametrize("is_index", [False, True])
async def test_image_for_another_architecture_is_refused_with_both_names(
    rig: DockerRig, store: Registry, is_index: bool
) -> None:
    if is_index:
        store.push_variants("app", "1", "s390x")
    else:
        store.push("app", "1", "one", architecture="s390x")
    image = f"{store.address}/app:1"
    assert isinstance(rig.driver, ImageStore)
    assert await rig.driver.platforms_of(image, "") == ("linux/s390x",)
    for _ in range(2):  # the second time, the engine may have the image
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.prepare(launch_with_image(rig, image))
        assert (failed.value.code, failed.value.transient) == ("image_platform", False)
        assert f"is for linux/s390x, but the node is linux/{NATIVE}" in failed.value.message


async def test_variant_that_the_job_asks_for_runs_if_the_host_emulates_it(
    rig: DockerRig, store: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.push_variants("app", "1", NATIVE, "s390x")
    native = launch_with_image(rig, f"{store.address}/app:1")
    foreign = msgspec.structs.replace(
        launch_with_image(rig, native.image), docker=DockerOptions(platform="linux/s390x")
    )
    with pytest.raises(DriverFailed, match="has no emulator"):
        await rig.driver.prepare(foreign)
    monkeypatch.setattr(
        "cube.drivers.docker.engine.engine.emulated_platforms", lambda: ["linux/s390x"]
    )
    await rig.restart()
    assert (await run_and_read(rig, foreign))[1] == "s390x"


async def test_digest_in_image_reference_takes_precedence_over_tag(
    rig: DockerRig, store: Registry
) -> None:
    first = store.push("app", "1", "one")
    store.push("app", "1", "two")
    for image in (f"{store.address}/app@{first}", f"{store.address}/app:1@{first}"):
        assert await run_and_read(rig, launch_with_image(rig, image)) == (first, "one")
    with pytest.raises(DriverFailed, match=GONE) as failed:
        await rig.driver.prepare(launch_with_image(rig, f"{store.address}/app@{GONE}"))
    assert failed.value.code == "image_missing"


async def test_image_with_working_directory_in_proc_is_rejected(
    rig: DockerRig, store: Registry
) -> None:
    """A working directory in /proc could expose the engine's open files to the task.

    The check applies no matter how the image reached the node.
    """
    image = f"{store.address}/evil:1"
    container_id = rig.client.create_container(rig.launch(new_task_id()).image, ["true"])["Id"]
    rig.client.commit(
        container_id, f"{store.address}/evil", "1", conf={"WorkingDir": "/proc/self/fd/8"}
    )
    rig.client.remove_container(container_id)
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.prepare(launch_with_image(rig, image))
    assert (failed.value.code, failed.value.transient) == ("path_refused", False)


async def test_image_that_exists_only_locally_has_no_digest(rig: DockerRig) -> None:
    assert await rig.driver.prepare(rig.launch(new_task_id())) == ""


@pytest.mark.parametrize("origin", ["committed", "loaded", "retagged"])
async def test_local_image_has_no_digest_although_its_registry_has_that_tag(
    rig: DockerRig, store: Registry, origin: str
) -> None:
    repository, image = f"{store.address}/app", f"{store.address}/app:1"
    store.push("app", "1", "the registry's")
    store.push("other", "1", "local")
    rig.client.pull(f"{store.address}/other:1")
    if origin == "retagged":
        rig.client.tag(f"{store.address}/other:1", repository, "1")
    else:
        container = rig.client.create_container(f"{store.address}/other:1", ["true"])
        rig.client.commit(container["Id"], repository, "1")
        rig.client.remove_container(container["Id"])
    if origin == "loaded":
        archive = b"".join(rig.client.get_image(image))
        rig.client.remove_image(image)
        list(rig.client.load_image(archive))
    assert await run_and_read(rig, launch_with_image(rig, image)) == ("", "local")
    pull_count = len(store.pulled)
    for policy in ("missing", "never"):
        assert await rig.driver.prepare(launch_with_image(rig, image, pull=policy)) == ""
    assert len(store.pulled) == pull_count, "the registry is asked at most once"


async def test_pulled_images_keep_their_digests_without_registry_after_tag_has_moved(
    rig: DockerRig, store: Registry
) -> None:
    image = f"{store.address}/app:1"
    manual = store.push("app", "1", "manual")
    rig.client.pull(image)
    assert await rig.driver.prepare(launch_with_image(rig, image)) == manual
    pulled = store.push("app", "1", "pulled")
    await rig.driver.prepare(launch_with_image(rig, image, pull="always"))
    store.login = "nobody:knows"
    await rig.restart()
    assert await run_and_read(rig, launch_with_image(rig, image)) == (pulled, "pulled")
    old = launch_with_image(rig, image, image_digest=manual)
    assert await run_and_read(rig, old) == (manual, "manual")


async def test_wrong_password_does_not_make_task_run_another_image_than_its_pinned_one(
    rig: DockerRig, store: Registry
) -> None:
    image = f"{store.address}/app:1"
    store.push("app", "1", "stale")
    rig.client.pull(image)
    pinned = store.push("app", "1", "pinned")
    store.login = "reader:word"
    for login in ("", "reader:wrong"):
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.prepare(
                launch_with_image(rig, image, image_digest=pinned, login=login)
            )
        assert failed.value.code == "image_denied"


async def test_private_image_is_pulled_with_job_credentials_without_leaking_password(
    rig: DockerRig, store: Registry, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    password = secrets.token_hex(8)
    store.login = f"reader:{password}"
    image = f"{store.address}/app:1"
    first = store.push("app", "1", "one")
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.prepare(launch_with_image(rig, image))
    assert (failed.value.code, failed.value.transient) == ("image_denied", False)
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.prepare(launch_with_image(rig, image, login="reader:wrong"))
    assert failed.value.code == "image_denied"
    assert await run_and_read(rig, launch_with_image(rig, image, login=f"reader:{password}\n")) == (
        first,
        "one",
    )
    remove_images(rig, store)
    await rig.restart()  # clears the driver's cache of which images are present
    encoded = base64.b64encode(store.login.encode()).decode()
    config = json.dumps({"auths": {store.address: {"auth": encoded}}})
    launch = launch_with_image(rig, image, login=config)
    assert await run_and_read(rig, launch) == (first, "one")
    exposed_text = caplog.text + json.dumps(rig.inspected(launch.task_id))
    assert password not in exposed_text
    assert encoded not in exposed_text


@pytest.mark.parametrize("login", ["nonsense", "user:", "{", '{"auths": 1}', '{"auths": {}}'])
async def test_error_for_malformed_login_secret_describes_expected_format(
    rig: DockerRig, store: Registry, login: str
) -> None:
    with pytest.raises(DriverFailed, match="USER:PASSWORD") as failed:
        await rig.driver.prepare(launch_with_image(rig, f"{store.address}/app:1", login=login))
    assert (failed.value.code, failed.value.transient) == ("login_invalid", False)


async def test_pull_from_private_registry_uses_docker_credentials_of_host(
    rig: DockerRig, store: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.login = "host:password"
    store.push("app", "1", "one")
    image = f"{store.address}/app:1"
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with pytest.raises(DriverFailed) as failed:
        await rig.driver.prepare(launch_with_image(rig, image))
    assert failed.value.code == "image_denied"
    encoded = base64.b64encode(store.login.encode()).decode()
    config = {"auths": {store.address: {"auth": encoded}}}
    # simulates `docker login` while the agent runs
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert (await run_and_read(rig, launch_with_image(rig, image)))[1] == "one"


async def test_credential_helper_of_host_is_used_and_its_failure_is_reported(
    rig: DockerRig, store: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.login = "helped:password"
    store.push("app", "1", "one")
    image = f"{store.address}/app:1"
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    (tmp_path / "config.json").write_text(json.dumps({"credsStore": "cube-test"}))
    with pytest.raises(DriverFailed, match="docker login") as failed:
        await rig.driver.prepare(launch_with_image(rig, image))
    assert failed.value.code == "login_failed"
    helper = tmp_path / "docker-credential-cube-test"
    answer = {"ServerURL": store.address, "Username": "helped", "Secret": "password"}
    helper.write_text(f"#!/bin/sh\ncat >/dev/null\necho '{json.dumps(answer)}'\n")
    helper.chmod(0o755)
    assert (await run_and_read(rig, launch_with_image(rig, image)))[1] == "one"


async def test_image_listing_includes_tasks_whose_containers_use_each_image(
    image_rig: RegistryRig, store: Registry
) -> None:
    driver = image_rig.driver
    assert isinstance(driver, ImageStore)
    launch = launch_with_image(image_rig, image_rig.publish("app", "1", "one"))
    await run_and_read(image_rig, launch)

    async def user() -> str:
        [found] = [entry for entry in await driver.images() if launch.image in entry.names]
        [only] = found.users
        return only

    assert await user() == f"{launch.task_name}.cube-{launch.task_id}-1"
    await image_rig.driver.remove(launch.task_id, keep_logs=True)
    assert await user() == f"cube-logs-{launch.task_id}-1 (output of {launch.task_name})"


async def test_application_cannot_run_cached_private_image_without_valid_login(
    rig: DockerRig, store: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.login = "bank:password"
    image, digest = f"{store.address}/app:1", store.push("app", "1", "private")
    auths = {store.address: {"auth": base64.b64encode(store.login.encode()).decode()}}
    (tmp_path / "config.json").write_text(json.dumps({"auths": auths}))
    # the host also has credentials for the registry
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    assert await run_and_read(rig, app_launch(rig, "bank", image, login=store.login)) == (
        digest,
        "private",
    )
    with registry() as public:
        for launch in (
            *(app_launch(rig, "shop", image, pull=pull) for pull in ("missing", "always", "never")),
            app_launch(rig, "shop", image, login="shop:password"),
            app_launch(rig, "shop", image, image_digest=digest),
            app_launch(rig, "shop", f"{image}@{digest}"),
            app_launch(rig, "shop", f"{public.address}/other@{digest}"),
        ):
            with pytest.raises(DriverFailed, match="cube app grant shop registry=local"):
                await rig.driver.prepare(launch)


async def test_application_cannot_use_image_built_on_node(rig: DockerRig, store: Registry) -> None:
    image = f"{store.address}/app:1"
    rig.client.tag(IMAGE, f"{store.address}/app", "1")
    try:
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.prepare(app_launch(rig, "shop", image))
        assert failed.value.code == "image_missing"
        digest = store.push("app", "1", "public")
        assert await run_and_read(rig, app_launch(rig, "shop", image)) == (digest, "public")
    finally:
        rig.client.remove_image(image, force=True)


@pytest.mark.parametrize("pull", ["missing", "always"])
async def test_pulling_image_for_application_does_not_replace_local_image_of_same_name(
    rig: DockerRig, store: Registry, pull: str
) -> None:
    image, built = f"{store.address}/app:1", f"{store.address}/built:1"
    store.push("built", "1", "operator's")
    rig.client.pull(built)
    rig.client.tag(built, f"{store.address}/app", "1")
    digest = store.push("app", "1", "planted")
    assert await run_and_read(rig, app_launch(rig, "shop", image, pull=pull)) == (digest, "planted")
    assert (await run_and_read(rig, launch_with_image(rig, image)))[1] == "operator's"


async def test_pulling_image_for_application_does_not_change_existing_tag_on_node(
    rig: DockerRig, store: Registry
) -> None:
    image = f"{store.address}/app:1"
    reviewed = store.push("app", "1", "reviewed")
    rig.client.pull(image)
    await rig.driver.prepare(app_launch(rig, "shop", f"{image}@{reviewed}"))
    digest = store.push("app", "1", "planted")
    assert await run_and_read(rig, app_launch(rig, "shop", image, pull="always")) == (
        digest,
        "planted",
    )
    assert (await run_and_read(rig, launch_with_image(rig, image, pull="never")))[1] == "reviewed"


async def test_pulling_image_for_application_creates_no_tag_that_other_jobs_could_use(
    rig: DockerRig, store: Registry
) -> None:
    image = f"{store.address}/app:1"
    for content, pull in (("one", "missing"), ("two", "always")):
        digest = store.push("app", "1", content)
        assert await run_and_read(rig, app_launch(rig, "shop", image, pull=pull)) == (
            digest,
            content,
        )
    store.push("app", "1", "three")
    assert (await run_and_read(rig, app_launch(rig, "shop", image)))[1] == "two"
    with pytest.raises(DriverFailed, match="is not on this node"):
        await rig.driver.prepare(launch_with_image(rig, image, pull="never"))


async def test_application_can_reuse_its_pulled_image_while_registry_is_down(
    rig: DockerRig,
) -> None:
    with registry() as store:
        image, digest = f"{store.address}/app:1", store.push("app", "1", "one")
        await rig.driver.prepare(app_launch(rig, "shop", image))
    await rig.restart()
    try:
        assert await rig.driver.prepare(app_launch(rig, "shop", image)) == digest
        assert await run_and_read(rig, app_launch(rig, "shop", image, image_digest=digest)) == (
            digest,
            "one",
        )
        with pytest.raises(DriverFailed) as failed:
            await rig.driver.prepare(app_launch(rig, "bank", image))
        assert failed.value.transient
    finally:
        for container in rig.containers():
            rig.client.remove_container(container["Id"], force=True)
        remove_images(rig, store)


async def test_image_whose_layer_was_here_with_another_compression_can_be_removed(
    rig: DockerRig, store: Registry
) -> None:
    assert isinstance(rig.driver, ImageStore)
    store.push("base", "1", "one")
    rig.client.pull(f"{store.address}/base:1")
    store.gzip_level = 2
    store.push("app", "1", "one", user="1000")
    pulls: list[ImagePulled] = []
    rig.driver.report_pulls(pulls.append)
    await rig.driver.prepare(launch_with_image(rig, f"{store.address}/app:1"))
    [pulled] = pulls
    [found] = [entry for entry in await rig.driver.images([pulled.id]) if entry.id == pulled.id]
    assert await rig.driver.remove_image(found.id, found.names)
    with pytest.raises(docker.errors.NotFound):
        rig.client.inspect_image(pulled.id)


async def test_image_pulled_for_application_can_be_garbage_collected(
    rig: DockerRig, store: Registry
) -> None:
    assert isinstance(rig.driver, ImageStore)
    memory = ImageMemory((), unused_for_ms=0)
    rig.driver.report_pulls(lambda pulled: memory.pulled(pulled, 0))
    digest = store.push("app", "1", "one")
    await rig.driver.prepare(app_launch(rig, "shop", f"{store.address}/app:1", image_digest=digest))
    [unused] = [
        entry
        for entry in memory.assess(await rig.driver.images(), set(), set(), 1, 1)
        if not entry.keep
    ]
    assert await rig.driver.remove_image(unused.id, unused.names)
