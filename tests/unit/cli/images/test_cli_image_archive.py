"""Tests for `cube image push -` with various kinds of image archive.

The tests cover archives written by container engines and by skopeo, as well as malformed archives.
"""

import gzip
import json
import os
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cube.cli.context import Settings
from cube.cli.exits import CommandError
from cube.cli.images.archive import send_saved
from tests.fakes.image_registry import ImageRegistry, digest_of, image_registry
from tests.support.cli.image_archive import CONFIG, LAYERS, archive, older
from tests.support.command_line import cube_alone

OCI = "application/vnd.oci.image."


@pytest.fixture
def registry() -> Iterator[ImageRegistry]:
    with image_registry() as found:
        yield found


def push(registry: ImageRegistry, data: bytes, *arguments: str) -> tuple[int, str]:
    """Push an archive through stdin and return the exit code and stderr."""
    done = cube_alone(
        "--addr",
        registry.address,
        "image",
        "push",
        "-",
        *arguments,
        stdin=data,
        CUBE_TOKEN="canary",
    )
    return done.code, done.err


class Layout:
    """A builder for OCI image layouts."""

    def __init__(self) -> None:
        self.files = {"oci-layout": b'{"imageLayoutVersion": "1.0.0"}'}

    def add(self, kind: str, data: bytes) -> dict[str, Any]:
        digest = digest_of(data)
        self.files[f"blobs/sha256/{digest[7:]}"] = data
        return {"mediaType": f"{OCI}{kind}", "digest": digest, "size": len(data)}

    def image(self, config: bytes = CONFIG, layer: str = "layer.v1.tar+gzip") -> dict[str, Any]:
        layers = [
            self.add(layer, gzip.compress(data) if "gzip" in layer else data) for data in LAYERS
        ]
        tree = {"schemaVersion": 2, "config": self.add("config.v1+json", config), "layers": layers}
        return self.add("manifest.v1+json", json.dumps(tree).encode())

    def packed(self, *images: dict[str, Any], name: str = "shop/web:1") -> bytes:
        named = {"annotations": {"io.containerd.image.name": f"docker.io/{name}"}}
        index = {"schemaVersion": 2, "manifests": [{**image, **named} for image in images]}
        return archive({**self.files, "index.json": json.dumps(index).encode()})


def pushed(registry: ImageRegistry, repository: str, tag: str) -> dict[str, Any]:
    found = json.loads(registry.manifests[repository, tag][1])
    assert isinstance(found, dict)
    return found


def layers_of(registry: ImageRegistry, manifest: dict[str, Any]) -> list[bytes]:
    """Return the decompressed layers, checking the digest and size of each against the manifest."""
    found = []
    for layer in (manifest["config"], *manifest["layers"]):
        data = registry.blobs[layer["digest"]]
        assert len(data) == layer["size"]
        found.append(data)
    assert found[0] == CONFIG
    return [gzip.decompress(data) for data in found[1:]]


def test_legacy_docker_archive_is_pushed_under_all_its_tags(registry: ImageRegistry) -> None:
    code, err = push(registry, older("shop/web:1", "docker.io/library/two:latest"))
    assert code == 0, err
    assert "pushed shop/web:1: sent 2 layers" in err
    assert "pushed two:latest: all layers already existed" in err
    assert layers_of(registry, pushed(registry, "shop/web", "1")) == list(LAYERS)
    assert registry.tokens == {"Bearer canary"}


def test_oci_image_layout_is_pushed_unchanged(registry: ImageRegistry) -> None:
    layout = Layout()
    image = layout.image()
    code, err = push(registry, layout.packed(image))
    assert code == 0, err
    kind, data = registry.manifests["shop/web", "1"]
    assert (kind, digest_of(data)) == (f"{OCI}manifest.v1+json", image["digest"])
    assert layers_of(registry, json.loads(data)) == list(LAYERS)


def test_uncompressed_layers_in_oci_layout_are_compressed_on_push(registry: ImageRegistry) -> None:
    layout = Layout()
    code, err = push(registry, layout.packed(layout.image(layer="layer.v1.tar")))
    assert code == 0, err
    assert layers_of(registry, pushed(registry, "shop/web", "1")) == list(LAYERS)
    assert registry.received_bytes < len(LAYERS[0])


def test_pushed_index_lists_only_platforms_present_in_the_archive(registry: ImageRegistry) -> None:
    layout = Layout()
    two = [layout.image(), layout.image(b'{"os": "other"}')]
    missing = Layout().image(b'{"os": "away"}')
    index = layout.add("index.v1+json", json.dumps({"manifests": [*two, missing]}).encode())
    code, err = push(registry, layout.packed(index))
    assert code == 0, err
    assert pushed(registry, "shop/web", "1")["manifests"] == two
    assert all(("shop/web", one["digest"]) in registry.manifests for one in two)
    index = layout.add("index.v1+json", json.dumps({"manifests": [two[0], missing]}).encode())
    code, err = push(registry, layout.packed(index, name="one:1"))
    assert code == 0, err
    assert digest_of(registry.manifests["one", "1"][1]) == two[0]["digest"]


def test_untagged_archive_requires_an_image_name(registry: ImageRegistry) -> None:
    code, err = push(registry, older())
    assert (code, "in the archive has no name" in err) == (2, True)
    assert push(registry, older(), "mine:2")[0] == 0
    assert ("mine", "2") in registry.manifests


def _huge_header() -> bytes:
    member = tarfile.TarInfo("x")
    member.type, member.size = tarfile.XHDTYPE, 1 << 33
    return member.tobuf(tarfile.GNU_FORMAT) + bytes(1024)


def _layout_with_manifest(**tree: Any) -> bytes:
    """Return an OCI layout archive whose manifest has the given fields."""
    layout = Layout()
    return layout.packed(layout.add("manifest.v1+json", json.dumps(tree).encode()), name="a:1")


BAD_DIGEST_FILES = {
    **Layout().files,
    "index.json": b'{"manifests": [{"digest": "sha256:../../x"}]}',
}


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (b"", "standard input is empty"),
        (b"no tar" * 1000, "it is not a tar archive"),
        (archive({"a": b"b"}), "neither manifest.json nor index.json"),
        (archive({"manifest.json": b"["}), "manifest.json is not JSON"),
        (archive({"manifest.json": b" " * (5 << 20)}), "manifest.json is too large (5242880 bytes)"),
        (archive({"manifest.json": b'[{"Config": "c", "RepoTags": ["a:1"], "Layers": ["x"]}]'}),
         "x is missing"),
        (archive({}, {"manifest.json": "manifest.json"}), "manifest.json is missing"),
        (archive(BAD_DIGEST_FILES), "is not a digest"),
        (_layout_with_manifest(layers=[{"size": None}]), "is not a valid image archive"),
        (_layout_with_manifest(layers=[]), "an image needs a config"),
        (_huge_header(), "header is too large (8589934592 bytes)"),
        (older("a:1")[:2000], "incomplete"),
        (older("a:1")[:4000], "neither manifest.json nor"),
    ],
)  # fmt: skip
def test_malformed_image_archive_is_rejected_without_a_traceback(
    registry: ImageRegistry, data: bytes, problem: str
) -> None:
    code, err = push(registry, data, "a:1")
    assert (code, problem in err, "Traceback" in err) == (2, True, False), err
    assert not registry.manifests


def test_docker_save_failure_is_reported(
    registry: ImageRegistry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    docker = tmp_path / "docker"
    docker.write_text("#!/bin/sh\nexit 7\n")
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    settings = Settings()
    settings.addr = registry.address
    with pytest.raises(CommandError, match="docker save a:1 exited with code 7"):
        send_saved(settings, "a:1", "a:1")


def test_push_prints_registry_warnings_and_errors(registry: ImageRegistry) -> None:
    registry.warning = "it lies on one node only"
    code, err = push(registry, older("a:1"))
    assert (code, "warning: it lies on one node only" in err, "two nodes" in err) == (
        0,
        True,
        False,
    )
    registry.refuse = 403, "this token may not push"
    code, err = push(registry, older("a:1"))
    assert (code, "error: this token may not push" in err) == (6, True)
