"""Tests that images pushed through the distribution API survive the loss of a node."""

import hashlib
import json
import random
import urllib.error
import urllib.request
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.e2e.harness import Node, TestCluster, wait_for

pytestmark = pytest.mark.e2e

MANIFEST = "application/vnd.oci.image.manifest.v1+json"
CONFIG = "application/vnd.oci.image.config.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar"


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def registry_request(
    node: Node, method: str, path: str, data: bytes | None = None, type_: str = LAYER
) -> tuple[bytes, Mapping[str, str]]:
    """Send a request to the node's registry API and return the response body and headers.

    Raise HTTPError if the request fails.
    """
    url = path if path.startswith("http") else f"http://{node.address}{path}"
    request = urllib.request.Request(url, data, {"Content-Type": type_}, method=method)
    with urllib.request.urlopen(request, timeout=60) as answer:
        return answer.read(), answer.headers


def upload_blob(node: Node, data: bytes) -> dict[str, object]:
    """Upload a blob to the node and return its manifest descriptor."""
    _, headers = registry_request(node, "POST", "/v2/shop/web/blobs/uploads/", b"")
    registry_request(node, "PUT", f"{headers['Location']}?digest={digest_of(data)}", data)
    return {"mediaType": LAYER, "digest": digest_of(data), "size": len(data)}


def push(node: Node, *layers: bytes, tag: str = "1") -> list[str]:
    """Push an image with the given layers and return its manifest, config and layer digests."""
    sent = [upload_blob(node, layer) for layer in layers]
    config = upload_blob(node, b'{"architecture": "amd64", "os": "linux"}') | {"mediaType": CONFIG}
    image = {"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": sent}
    manifest = json.dumps(image).encode()
    _, headers = registry_request(node, "PUT", f"/v2/shop/web/manifests/{tag}", manifest, MANIFEST)
    assert "Warning" not in headers, headers["Warning"]
    return [digest_of(manifest), *(str(descriptor["digest"]) for descriptor in (config, *sent))]


def file_of(node: Node, digest: str) -> Path:
    return node.directory / "blobs" / digest.removeprefix("sha256:")


def has_all(node: Node, digests: list[str]) -> bool:
    return all(file_of(node, digest).exists() for digest in digests)


@pytest.mark.variation
def test_pushed_image_survives_loss_of_the_node_that_received_it(cluster: TestCluster) -> None:
    cluster.form(3)
    receiver = cluster.follower()
    layers = [random.Random(seed).randbytes(3_000_000 + seed) for seed in range(3)]
    digests = push(receiver, *layers)
    receiver.kill()  # Kill the node immediately after it acknowledges the push.
    others = cluster.running()
    for node in others:
        for layer in layers:
            assert (
                registry_request(node, "GET", f"/v2/shop/web/blobs/{digest_of(layer)}")[0] == layer
            )

    wait_for(
        "it can be removed",
        lambda: not cluster.cube("node", "rm", receiver.name, code=None).returncode,
    )
    wait_for("both others hold all", lambda: all(has_all(node, digests) for node in others))

    damaged, good = others
    path = file_of(damaged, digest_of(layers[0]))
    with path.open("r+b") as file:
        file.write(b"wrong")
    assert (
        registry_request(damaged, "GET", f"/v2/shop/web/blobs/{digest_of(layers[0])}")[0]
        == layers[0]
    )
    assert "blob_damaged" in damaged.log.read_text()
    wait_for("it is right again", lambda: path.exists() and path.read_bytes() == layers[0])
    assert file_of(good, digest_of(layers[0])).read_bytes() == layers[0]
