"""Tests for images of another architecture, with a real agent and engine."""

import contextlib
from pathlib import Path

import docker
import docker.errors
import pytest

from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import TestCluster
from tests.e2e.registry import NATIVE, registry

pytestmark = [pytest.mark.docker, pytest.mark.e2e]
MISMATCH = f"the image is for linux/s390x, but the node is linux/{NATIVE}"
DOCKERFILE = 'FROM scratch\nCOPY busybox /\nCMD ["/busybox", "sleep", "600"]\n'


def test_foreign_image_is_named_as_such_until_it_is_built_for_the_nodes(
    docker_cluster: TestCluster,
    engine: docker.APIClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DOCKER_HOST", engine_for_tests())
    cluster, project = docker_cluster, tmp_path / "mac"
    project.mkdir()
    (project / "busybox").write_bytes(Path("/bin/busybox").read_bytes())
    (project / "busybox").chmod(0o755)
    (project / "Dockerfile").write_text(DOCKERFILE)
    file = project / "compose.yaml"
    file.write_text("services: {web: {init: true, build: {platforms: [linux/s390x]}}}")
    cluster.form(1)
    try:
        assert MISMATCH in cluster.cube("run", "--build", "--detach", str(file)).stderr
        assert MISMATCH in cluster.cube("why", "mac", code=None).stdout
        assert "no node can run mac-web" in cluster.cube("image", "push", "mac-web").stderr
        # The engine's build cache now holds the same steps for the wrong platform.
        file.write_text("services: {web: {init: true, build: .}}")
        cluster.cube("run", "--build", "--detach", str(file))
        cluster.serving("mac", 1)

        with registry() as store:
            store.push("app", "1", "one", architecture="s390x")
            failed = cluster.cube("run", "--image", f"{store.address}/app:1", code=1)
            assert MISMATCH in failed.stderr
            assert MISMATCH in cluster.cube("why", "app", code=None).stdout
            engine.remove_image(f"{store.address}/app:1")
    finally:
        with contextlib.suppress(docker.errors.NotFound):
            engine.remove_image("mac-web", force=True)
