"""Tests of looking up a tag at an imitation of Docker Hub, beside a real engine.

The imitation follows https://docs.docker.com/docker-hub/usage/pulls/ and
https://distribution.github.io/distribution/spec/auth/token/.
"""

import base64
import http.server
import json
import threading
from collections.abc import Iterator
from urllib.parse import parse_qs, urlsplit

import pytest

from cube.drivers.docker import hub
from tests.contract.docker_rig import DockerRig

INDEX, SINGLE = (f"sha256:{digit * 64}" for digit in "12")
PUBLIC, PRIVATE = "library/postgres", "team/web"
LOGIN = "team:secret"


class Hub(http.server.BaseHTTPRequestHandler):
    """A token names the repository that it may read. A manifest can be asked for only with HEAD."""

    def do_GET(self) -> None:
        [scope] = parse_qs(urlsplit(self.path).query)["scope"]
        is_owner = (
            self.headers["Authorization"] == f"Basic {base64.b64encode(LOGIN.encode()).decode()}"
        )
        repository = scope.split(":")[1]
        token = repository if repository == PUBLIC or is_owner else "nothing"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"token": token}).encode())

    def do_HEAD(self) -> None:
        repository, _, reference = self.path.removeprefix("/v2/").partition("/manifests/")
        if self.headers["Authorization"] != f"Bearer {repository}":
            self.send_response(401)
        elif reference not in ("17", "latest", INDEX):
            self.send_response(404)
        else:
            self.send_response(200)
            has_index = "application/vnd.oci.image.index.v1+json" in self.headers["Accept"]
            self.send_header("Docker-Content-Digest", INDEX if has_index else SINGLE)
        self.end_headers()

    def log_message(self, *_: object) -> None: ...


@pytest.fixture(autouse=True)
def imitation(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with http.server.HTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        monkeypatch.setattr(hub, "REGISTRY", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setattr(hub, "TOKENS", f"{hub.REGISTRY}/token")
        yield
        server.shutdown()


@pytest.mark.parametrize(
    ("image", "credentials", "expected"),
    [
        ("postgres", {}, INDEX),
        ("docker.io/library/postgres:17", {}, INDEX),
        (f"postgres:16@{INDEX}", {}, INDEX),
        ("postgres:16", {}, ""),
        (PRIVATE, {}, ""),
        (PRIVATE, {"username": "team", "password": "secret"}, INDEX),
        (PRIVATE, {"Username": "team", "Password": "secret"}, INDEX),
    ],
)
def test_digest_is_found_only_with_access(image: str, credentials: dict, expected: str) -> None:
    assert hub.current_digest(image, credentials) == expected


@pytest.mark.parametrize(
    "info", [{"HttpsProxy": "http://proxy:3128"}, {"RegistryConfig": {"Mirrors": ["https://m/"]}}]
)
def test_engine_with_a_proxy_or_a_mirror_is_not_bypassed(info: dict) -> None:
    assert not hub.is_direct(info)


@pytest.mark.docker
async def test_driver_looks_up_a_tag_without_a_pull(docker_host: str) -> None:
    rig = DockerRig(docker_host)
    await rig.open()
    try:
        assert await rig.driver.digest_of(PRIVATE, LOGIN) == INDEX
    finally:
        await rig.close()
