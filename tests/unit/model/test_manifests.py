"""Tests for parsing image manifests, including malformed and hostile input."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.model.images.manifests import (
    DOCKER_IMAGE,
    DOCKER_INDEX,
    MANIFESTS,
    OCI_IMAGE,
    OCI_INDEX,
    Manifest,
    parse_manifest,
    platform_of,
)

CONFIG = "application/vnd.oci.image.config.v1+json"
ZSTD = "application/vnd.oci.image.layer.v1.tar+zstd"


def digest(letter: str) -> str:
    return f"sha256:{letter * 64}"


def part(letter: str, size: int = 1, **more: object) -> dict[str, object]:
    return {"digest": digest(letter), "size": size, "mediaType": CONFIG, **more}


def image(**changes: object) -> dict[str, object]:
    return {"schemaVersion": 2, "config": part("a"), "layers": [part("b", 7)], **changes}


def parse(tree: object, type_: str = OCI_IMAGE) -> Manifest:
    return parse_manifest(json.dumps(tree).encode(), type_)


@pytest.mark.parametrize("kind", [OCI_IMAGE, DOCKER_IMAGE])
def test_image_manifest_lists_its_config_and_each_distinct_layer_once(kind: str) -> None:
    layers = [part("b", 7, mediaType=ZSTD), part("c", 5 << 30), part("b", 7)]
    found = parse(image(layers=layers, mediaType=kind), f"{kind}; charset=utf-8")
    assert [(descriptor.digest[-1], descriptor.size) for descriptor in found.blobs] == [
        ("a", 1),
        ("b", 7),
        ("c", 5 << 30),
    ]
    assert (found.media_type, found.manifests, found.subject) == (kind, (), "")


def test_image_manifest_without_layers_is_valid() -> None:
    assert len(parse(image(layers=[])).blobs) == 1
    assert len(parse(image(layers=None)).blobs) == 1


def test_manifest_media_type_is_used_when_content_type_is_missing() -> None:
    assert parse(image(mediaType=DOCKER_IMAGE), "").media_type == DOCKER_IMAGE


@pytest.mark.parametrize("kind", [OCI_INDEX, DOCKER_INDEX])
def test_image_index_lists_its_manifests_with_their_platforms(kind: str) -> None:
    arm = {"os": "linux", "architecture": "arm64", "variant": "v8"}
    attestation = {"os": "unknown", "architecture": "unknown"}
    tree = {"manifests": [part("a", platform=arm), part("b", platform=attestation), part("c")]}
    found = parse(tree, kind)
    texts = [
        descriptor.platform.text if descriptor.platform else None for descriptor in found.manifests
    ]
    assert texts == ["linux/arm64/v8", "", None]
    assert found.blobs == ()


def test_manifest_subject_artifact_type_and_annotations_are_parsed() -> None:
    subject = {"subject": part("d"), "annotations": {"k": "v"}}
    found = parse(image(**subject))
    assert (found.subject, found.artifact_type, found.annotations) == (
        digest("d"),
        CONFIG,
        {"k": "v"},
    )
    assert parse(image(artifactType="a/b")).artifact_type == "a/b"
    assert parse({"manifests": [], **subject}, OCI_INDEX).artifact_type == ""


@pytest.mark.parametrize(
    ("tree", "kind", "words"),
    [
        ({"schemaVersion": 1}, "", "schema 1 manifests are not supported"),
        ({}, "application/vnd.docker.distribution.manifest.v1+prettyjws", "schema 1"),
        (image(), "", "unknown manifest type: ''"),
        (image(), "text/html", "unknown manifest type: 'text/html'"),
        (image(mediaType=DOCKER_IMAGE), OCI_IMAGE, "sent as application/vnd.oci"),
        (image(manifests=[]), OCI_IMAGE, "must not have a list of manifests"),
        ({"manifests": [], "layers": []}, OCI_INDEX, "must not have a config or layers"),
        ({"layers": []}, OCI_IMAGE, "needs a config"),
        (image(layers=[part("b"), part("b", 2)]), OCI_IMAGE, "has conflicting sizes: 1 and 2"),
        (image(layers=[part("b", -1)]), OCI_IMAGE, "invalid size"),
        (image(layers=[part("b", 1 << 62)]), OCI_IMAGE, "invalid size"),
        (image(config=part("A")), OCI_IMAGE, "expected sha256: and 64 hex digits"),
        (image(config={**part("a"), "digest": "sha256:../../x"}), OCI_IMAGE, "expected sha256:"),
        (image(subject={"digest": "x"}), OCI_IMAGE, "invalid subject digest"),
        (image(layers=[{"digest": f"sha256:{n:064x}", "size": 1} for n in range(2_001)]), OCI_IMAGE,
         "blobs; the limit is 2000"),
        ([], OCI_IMAGE, "invalid manifest"),
    ],
)  # fmt: skip
def test_invalid_manifest_is_rejected_with_a_reason(tree: object, kind: str, words: str) -> None:
    with pytest.raises(ValueError) as found:
        parse(tree, kind)
    assert words in str(found.value)


_TREES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5) | st.just(digest("a")),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(
                ["config", "layers", "manifests", "digest", "size", "mediaType", "subject", "urls"]
            ),
            inner,
        )
    ),
)


@given(st.binary(max_size=64) | _TREES.map(lambda tree: json.dumps(tree).encode()), st.data())
def test_parsing_arbitrary_bytes_returns_a_manifest_or_raises_value_error(
    data: bytes, more: st.DataObject
) -> None:
    kind = more.draw(st.sampled_from(["", *sorted(MANIFESTS)]))
    try:
        found = parse_manifest(data, kind)
    except ValueError:
        return
    assert found.media_type in MANIFESTS
    assert len({descriptor.digest for descriptor in found.blobs}) == len(found.blobs)


def test_deeply_nested_manifest_raises_value_error_instead_of_overflowing_the_stack() -> None:
    with pytest.raises(ValueError):
        parse_manifest(b'{"config":' + b"[" * 100_000, OCI_IMAGE)
    with pytest.raises(ValueError):
        parse_manifest(b'{"x":' + b"[" * 100_000 + b"]" * 100_000 + b"}", OCI_IMAGE)


def test_image_platform_is_empty_unless_the_image_config_is_valid() -> None:
    good = b'{"os":"linux","architecture":"amd64","rootfs":{}}'
    assert platform_of(good, CONFIG) == "linux/amd64"
    assert platform_of(good, "application/vnd.oci.empty.v1+json") == ""
    for bad in (b"", b"{}", b'{"os":"a b","architecture":"x"}', b'{"os":1}', b"\xff"):
        assert platform_of(bad, CONFIG) == ""
