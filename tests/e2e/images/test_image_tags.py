"""End-to-end tests for image tags that are moved to a different image."""

from collections.abc import Iterator

import docker
import pytest

from tests.e2e.harness import TestCluster, wait_for
from tests.e2e.registry import Registry, registry
from tests.support.projects.docker_walkthroughs import docker_ready

pytestmark = [pytest.mark.e2e, pytest.mark.docker]


@pytest.fixture
def store(engine: docker.APIClient) -> Iterator[Registry]:
    with registry() as served:
        yield served
        for image in engine.images():
            names = [*(image["RepoTags"] or ()), *(image["RepoDigests"] or ())]
            if any(name.startswith(served.address) for name in names):
                engine.remove_image(image["Id"], force=True)


FILE = b"""{"name": "app", "type": "service", "groups": {"web": {
    "image": "IMAGE", "command": ["sleep", "1000"], "docker": {"pull": "always"}, "stop_timeout": "0s",
    "update": {"min_healthy": "100ms"}}}}"""


def test_resubmitted_job_uses_new_digest_of_its_image_tag_when_pull_policy_is_always(
    docker_cluster: TestCluster, engine: docker.APIClient, store: Registry
) -> None:
    cluster, image = docker_cluster, f"{store.address}/app:1"
    cluster.form(1)
    wait_for("the engine answers", lambda: docker_ready(cluster))

    def run() -> str:
        args = ("run", "--detach", "-", "--format", "json")
        return cluster.cube(*args, stdin=FILE.replace(b"IMAGE", image.encode())).stderr

    def digests() -> object:
        return cluster.running()[0].get("/v1/jobs/app")["digests"]

    first = store.push("app", "1", "one")
    run()
    wait_for("it has been pulled", lambda: digests() == {image: first})
    second = store.push("app", "1", "two")
    assert "v2 submitted" in run()
    assert digests() == {image: second}
    cluster.stop()
