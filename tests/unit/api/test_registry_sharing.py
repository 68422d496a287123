"""Tests for `[images] share`, which lets the local engine pull external images through its node."""

from __future__ import annotations

from aiohttp.test_utils import TestClient

from cube.api.app import make_local_app
from cube.model.images.manifests import OCI_IMAGE
from cube.model.images.repository import digest_of
from cube.model.images.sharing import Fetched, FetchRequest
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import PlainServer, served

NGINX = "docker.io/library/nginx"
MANIFEST, LAYER = b'{"layers": []}', b"a layer"


class FakeSharing:
    def __init__(self, blobs: FakeBlobs) -> None:
        self.blobs = blobs

    async def manifest(self, repository: str, reference: str) -> tuple[str, str, bytes] | None:
        found = repository == NGINX and reference in ("latest", digest_of(MANIFEST))
        return (digest_of(MANIFEST), OCI_IMAGE, MANIFEST) if found else None

    async def blob(self, repository: str, digest: str) -> bool:
        if repository != NGINX or digest != digest_of(LAYER):
            return False
        self.blobs.kept[digest] = LAYER
        return True

    async def fetch(self, request: FetchRequest) -> Fetched:
        raise AssertionError("no other node asks here")


async def test_shared_public_images_are_served_only_to_the_local_engine() -> None:
    blobs = FakeBlobs()
    async with served(blobs=blobs) as node:
        node.shared.sharing = FakeSharing(blobs)
        manifest = f"/v2/{NGINX}/manifests/latest"
        layer = f"/v2/{NGINX}/blobs/{digest_of(LAYER)}"
        for path in (manifest, layer):
            async with node.client.get(path) as refused:
                assert refused.status == 404
        async with TestClient(PlainServer(make_local_app(node.server.app))) as engine:
            async with engine.get(manifest) as answer:
                assert answer.content_type == OCI_IMAGE
                assert answer.headers["Docker-Content-Digest"] == digest_of(MANIFEST)
                assert await answer.read() == MANIFEST
            async with engine.get(layer) as answer:
                assert await answer.read() == LAYER
            async with engine.get(f"/v2/{NGINX}/manifests/2") as answer:
                assert answer.status == 404
