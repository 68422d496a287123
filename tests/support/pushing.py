"""Helpers that build OCI images in memory and push them to a registry as a client would."""

import json
from dataclasses import dataclass, field
from io import BytesIO

from aiohttp import ClientResponse
from aiohttp.test_utils import TestClient
from aiohttp.web import Application, Request

from cube.model.images.manifests import OCI_IMAGE, OCI_INDEX
from cube.model.images.repository import digest_of

CONFIG = "application/vnd.oci.image.config.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar+gzip"
Client = TestClient[Request, Application]


def descriptor(data: bytes, type_: str, **more: object) -> dict[str, object]:
    return {"mediaType": type_, "digest": digest_of(data), "size": len(data), **more}


@dataclass
class Image:
    """A manifest, with the blobs and child manifests that must be pushed before it."""

    data: bytes
    type: str = OCI_IMAGE
    blobs: list[bytes] = field(default_factory=list)
    parts: list[Image] = field(default_factory=list)

    @property
    def digest(self) -> str:
        return digest_of(self.data)

    def descriptor(self, **more: object) -> dict[str, object]:
        return descriptor(self.data, self.type, **more)


def image(
    *layers: bytes,
    arch: str = "amd64",
    layer_type: str = LAYER,
    diff_ids: list[str] | None = None,
    **more: object,
) -> Image:
    """Build a Linux image from `layers`.

    `more` holds extra fields for the image's manifest.
    """
    rootfs = {"rootfs": {"type": "layers", "diff_ids": diff_ids}} if diff_ids else {}
    config = json.dumps({"os": "linux", "architecture": arch, **rootfs}).encode()
    tree = {
        "schemaVersion": 2,
        "mediaType": OCI_IMAGE,
        "config": descriptor(config, CONFIG),
        "layers": [descriptor(layer, layer_type) for layer in layers],
        **more,
    }
    return Image(json.dumps(tree).encode(), blobs=[config, *layers])


def index(*parts: Image, **more: object) -> Image:
    tree = {
        "schemaVersion": 2,
        "mediaType": OCI_INDEX,
        "manifests": [part.descriptor() for part in parts],
        **more,
    }
    return Image(json.dumps(tree).encode(), OCI_INDEX, parts=list(parts))


async def push_blob(client: Client, name: str, data: bytes, **extra_headers: str) -> str:
    """Upload a blob and return its digest."""
    async with client.post(f"/v2/{name}/blobs/uploads/", headers=extra_headers) as started:
        assert started.status == 202, await started.text()
    upload_url = f"{started.headers['Location']}?digest={digest_of(data)}"
    async with client.put(upload_url, data=BytesIO(data), headers=extra_headers) as created:
        assert created.status == 201, await created.text()
    return digest_of(data)


async def put_manifest(
    client: Client, name: str, reference: str, pushed: Image, **extra_headers: str
) -> ClientResponse:
    headers = {"Content-Type": pushed.type, **extra_headers}
    async with client.put(
        f"/v2/{name}/manifests/{reference}", data=BytesIO(pushed.data), headers=headers
    ) as response:
        await response.read()
    return response


async def push(
    client: Client, name: str, tag: str, pushed: Image, **extra_headers: str
) -> ClientResponse:
    """Push an image with its blobs and child manifests. Return the response to the manifest upload."""
    for part in pushed.parts:
        found = await push(client, name, part.digest, part, **extra_headers)
        assert found.status == 201, await found.text()
    for blob in pushed.blobs:
        await push_blob(client, name, blob, **extra_headers)
    return await put_manifest(client, name, tag, pushed, **extra_headers)
