"""Images made by hand, and pushing them to a registry as a tool would."""

from __future__ import annotations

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
    """A manifest, and what must be there before it."""

    data: bytes
    type: str = OCI_IMAGE
    blobs: list[bytes] = field(default_factory=list)
    parts: list[Image] = field(default_factory=list)

    @property
    def digest(self) -> str:
        return digest_of(self.data)

    def descriptor(self, **more: object) -> dict[str, object]:
        return descriptor(self.data, self.type, **more)


def image(*layers: bytes, arch: str = "amd64", layer_type: str = LAYER, **more: object) -> Image:
    """For linux. `more`: of its manifest."""
    config = json.dumps({"os": "linux", "architecture": arch}).encode()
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


async def push_blob(client: Client, name: str, data: bytes, **sent: str) -> str:
    """Its digest."""
    async with client.post(f"/v2/{name}/blobs/uploads/", headers=sent) as begun:
        assert begun.status == 202, await begun.text()
    place = f"{begun.headers['Location']}?digest={digest_of(data)}"
    async with client.put(place, data=data, headers=sent) as made:
        assert made.status == 201, await made.text()
    return digest_of(data)


async def put_manifest(
    client: Client, name: str, reference: str, pushed: Image, **sent: str
) -> ClientResponse:
    headers = {"Content-Type": pushed.type, **sent}
    async with client.put(
        f"/v2/{name}/manifests/{reference}", data=BytesIO(pushed.data), headers=headers
    ) as answer:
        await answer.read()
    return answer


async def push(client: Client, name: str, tag: str, pushed: Image, **sent: str) -> ClientResponse:
    """All of it. The answer to its manifest."""
    for part in pushed.parts:
        found = await push(client, name, part.digest, part, **sent)
        assert found.status == 201, await found.text()
    for blob in pushed.blobs:
        await push_blob(client, name, blob, **sent)
    return await put_manifest(client, name, tag, pushed, **sent)
