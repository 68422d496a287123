"""Tests for `cube image push` and `cube run --build` with a real Docker Engine and CLI."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.cli.context import Settings
from cube.cli.exits import CommandError
from cube.cli.files.compose import read_compose
from cube.cli.files.job_files import JobFiles
from cube.cli.images import build
from tests.contract.docker_rig import engine_for_tests
from tests.fakes.image_registry import ImageRegistry, image_registry

pytestmark = [pytest.mark.docker, pytest.mark.e2e]
TIMEOUT_S = 60


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[ImageRegistry]:
    """Yield a registry that stands in for the cluster, and point the docker CLI at the test engine."""
    monkeypatch.setenv("DOCKER_HOST", engine_for_tests())
    monkeypatch.setenv("CUBE_TOKEN", "canary")
    with image_registry() as found:
        yield found


@pytest.fixture
def image(registry: ImageRegistry, tmp_path: Path) -> Iterator[str]:
    """Build an image with a small base layer and a unique 3 MB layer, and yield its name."""
    name = f"cube-push/{tmp_path.name.lower().strip('_')}:1"
    (tmp_path / "big").write_bytes(os.urandom(3_000_000))
    (tmp_path / "Dockerfile").write_text("FROM busybox:latest\nCOPY big /big\n")
    docker("build", "-t", name, str(tmp_path))
    yield name
    docker("image", "rm", "-f", name)


def docker(*args: str) -> str:
    done = subprocess.run(["docker", *args], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def start(registry: ImageRegistry, *args: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "cube", "--addr", registry.address, *args],
        text=True,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )


def push(registry: ImageRegistry, *names: str) -> tuple[int, str]:
    """Push the images and return the exit code and stderr.

    Also assert that no temporary image names remain in the Docker Engine.
    """
    with start(registry, "image", "push", *names) as running:
        _, err = running.communicate(timeout=TIMEOUT_S)
    check_clean()
    return running.returncode, err


def check_clean() -> None:
    names = docker("image", "ls", "--digests", "--format", "{{.Repository}}").split()
    assert not [name for name in names if name.startswith("127.0.0.1:") and "/cube-push/" in name]


def test_push_sends_only_missing_layers_and_the_image_can_then_be_pulled(
    registry: ImageRegistry, image: str
) -> None:
    code, err = push(registry, image)
    assert code == 0, err
    assert f"pushed {image}: sent 2 layers" in err
    assert registry.tokens == {"Bearer canary"}
    received_bytes = registry.received_bytes
    code, err = push(registry, image)
    assert (code, "all layers already existed" in err) == (0, True), err
    assert registry.received_bytes - received_bytes < 10_000

    there = f"{registry.address.removeprefix('http://')}/{image}"
    built = docker("image", "inspect", "-f", "{{.RootFS.Layers}}", image)
    docker("pull", there)
    pulled = docker("image", "inspect", "-f", "{{.RootFS.Layers}}", there)
    docker("image", "rm", there)
    assert pulled == built


def test_push_retries_interrupted_layer_upload(registry: ImageRegistry, image: str) -> None:
    registry.broken = 1
    code, err = push(registry, image)
    assert (code, registry.broken) == (0, 0), err


def test_push_fails_immediately_when_registry_denies_access(
    registry: ImageRegistry, image: str
) -> None:
    registry.refuse = 403, "this token may not push"
    assert push(registry, image) == (6, "error: this token may not push\n")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_push_interrupted_by_signal_exits_cleanly(
    registry: ImageRegistry, image: str, number: signal.Signals, code: int
) -> None:
    registry.gate.clear()
    with start(registry, "image", "push", image) as running:
        assert registry.is_waiting.wait(TIMEOUT_S)
        running.send_signal(number)
        _, err = running.communicate(timeout=TIMEOUT_S)
    registry.gate.set()
    assert (running.returncode, "Traceback" in err) == (code, False), err
    check_clean()
    assert not registry.manifests


def test_pushing_an_unknown_image_suggests_a_similar_image_name(
    registry: ImageRegistry, image: str
) -> None:
    code, err = push(registry, image.replace("push", "psuh"))
    assert (code, f"try: cube image push {image}" in err) == (4, True), err


def test_push_suggests_the_file_option_when_given_a_file_path(
    registry: ImageRegistry, tmp_path: Path
) -> None:
    (tmp_path / "web.tar").touch()
    code, err = push(registry, f"{tmp_path}/web.tar")
    assert (code, f"try: cube image push --file {tmp_path}/web.tar" in err) == (2, True), err


COMPOSE = """
name: cube-push
services:
  web: { build: { context: app, args: { A: b }, labels: { a: b }, target: last, shm_size: 64m } }
  worker: { image: "cube-push/worker:2", build: { dockerfile_inline: "FROM busybox:latest\\nLABEL x=y" } }
"""


def test_compose_services_are_built_and_pushed(
    registry: ImageRegistry, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "app").mkdir()
    dockerfile = tmp_path / "app" / "Dockerfile"
    dockerfile.write_text("FROM busybox:latest AS last\nARG A\nRUN echo built with $A\n")
    file = tmp_path / "compose.yaml"
    file.write_text(COMPOSE)
    files = JobFiles((str(file),))
    settings = Settings()
    settings.take(addr=registry.address)
    builds = read_compose([(str(file), file.read_bytes())]).builds
    try:
        with pytest.raises(CommandError, match="the cluster has no cube-push-web"):
            build.ensure_images(settings, files, builds, is_built=False)
        build.ensure_images(settings, files, builds, is_built=True)
        assert "built with b" in capfd.readouterr().err
        assert {("cube-push-web", "latest"), ("cube-push/worker", "2")} <= set(registry.manifests)
        build.ensure_images(settings, files, builds, is_built=False)

        dockerfile.write_text("FROM busybox:latest AS last\nRUN echo the reason && false\n")
        with pytest.raises(CommandError, match="cannot build web") as caught:
            build.ensure_images(settings, files, builds, is_built=True)
        assert caught.value.code == 1
        assert "the reason" in capfd.readouterr().err
    finally:
        docker("image", "rm", "-f", "cube-push-web", "cube-push/worker:2")
