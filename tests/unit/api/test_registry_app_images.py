"""Tests that an application cannot push an image that reuses another image's cached layers."""

import asyncio
import gzip
import json
from collections.abc import AsyncIterator, Callable

import pytest

from cube.api.registry import app_images
from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.images.layers import LayerHasher
from cube.model.images.manifests import MANIFEST_BYTES_MAX, OCI_IMAGE, OCI_INDEX
from cube.model.images.repository import digest_of
from cube.model.security.trust import ApiToken, TokenRole, format_api_token, secret_hash
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import Served, served
from tests.support.pushing import CONFIG, LAYER, Image, descriptor, image, index, push

TOKEN = ApiToken("0000000a", b"s" * 32)
LOGIN = {"Authorization": f"Bearer {format_api_token(TOKEN)}"}
OWN, FOREIGN = b"the application's files", b"another application's files"
PACKED = gzip.compress(OWN, mtime=0)
CHAIN = f"{digest_of(b'base')} {digest_of(FOREIGN)}".encode()
STOLEN = json.dumps([digest_of(FOREIGN)])
THIEF = image(PACKED, diff_ids=[digest_of(OWN), digest_of(FOREIGN)])


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    async with served(access=Access(tokens=True), blobs=FakeBlobs()) as api:
        secret = secret_hash(TOKEN.secret)
        api.world.do(c.CreateToken(TOKEN.id, secret, TokenRole.DEPLOYER, app="shop"))
        yield api


def with_config(text: str, media_type: str = CONFIG) -> Image:
    config = text.encode()
    return Image(image(OWN, config=descriptor(config, media_type)).data, blobs=[config, OWN])


def with_extra_key(key: str, value: object) -> Image:
    """Return a valid image whose manifest starts with an additional key."""
    valid = image(OWN)
    return Image(f'{{"{key}": {json.dumps(value)}, '.encode() + valid.data[1:], blobs=valid.blobs)


def index_of_blob(entry: Image, media_type: str) -> Image:
    """Return an image index whose only entry is uploaded as a blob.

    Unlike a manifest, a blob is not validated when it is uploaded.
    """
    data = index(manifests=[descriptor(entry.data, media_type)]).data
    return Image(data, OCI_INDEX, blobs=[entry.data, *entry.blobs])


ATTACKS = {
    "foreign diff id": THIEF,
    "in an index": index_of_blob(THIEF, THIEF.type),
    "manifest declared as a layer": index_of_blob(THIEF, LAYER),
    "generic config type": with_config(f'{{"rootfs": {{"diff_ids": {STOLEN}}}}}', "text/html"),
    "capital config key": with_config(f'{{"RootFS": {{"diff_ids": {STOLEN}}}}}'),
    "folded config key": with_config(f'{{"rootfs": {{"diff_id\\u017f": {STOLEN}}}}}'),
    "repeated config key": with_config(f'{{"rootfs": {{"diff_ids": {STOLEN}}}, "rootfs": {{}}}}'),
    "text after config": with_config(f'{{"rootfs": {{"diff_ids": {STOLEN}}}}} x'),
    "chain id": image(CHAIN, diff_ids=[digest_of(CHAIN)]),
    "packed chain id": image(gzip.compress(CHAIN), diff_ids=[digest_of(CHAIN)]),
    "capital manifest key": image(OWN, Layers=[descriptor(FOREIGN, LAYER)]),
    "repeated manifest key": with_extra_key("layers", [descriptor(FOREIGN, LAYER)]),
    "capital descriptor key": Image(
        image(layers=[descriptor(OWN, LAYER, Digest=digest_of(FOREIGN))]).data,
        blobs=image(OWN).blobs,
    ),
}


@pytest.mark.parametrize("attack", ATTACKS)
async def test_application_cannot_push_an_image_that_references_layers_it_does_not_have(
    api: Served, attack: str
) -> None:
    response = await push(api.client, "shop/web", "1", ATTACKS[attack], **LOGIN)
    assert "MANIFEST_INVALID" in await response.text()
    assert not api.world.state.repositories


async def test_application_can_push_both_uncompressed_and_gzipped_layers(api: Served) -> None:
    plain = image(b"plain", PACKED, PACKED, diff_ids=[*map(digest_of, (b"plain", OWN, OWN))])
    both = index(plain, image(PACKED, arch="arm64", diff_ids=[digest_of(OWN)]))
    assert (await push(api.client, "shop/web", "1", both, **LOGIN)).status == 201


async def test_push_is_rejected_when_the_total_unpacked_size_of_the_layers_exceeds_the_limit(
    api: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app_images, "UNPACKED_BYTES_MAX", len(OWN))
    large = image(PACKED, b"x", diff_ids=[digest_of(OWN), digest_of(b"x")])
    response = await push(api.client, "shop/web", "1", large, **LOGIN)
    assert "too large when unpacked" in await response.text()


@pytest.mark.parametrize("piece_bytes", [2, 1000, 1 << 20])
def test_layer_digest_covers_all_concatenated_gzip_streams_regardless_of_chunk_size(
    piece_bytes: int,
) -> None:
    members = (bytes(3 << 20), OWN)
    packed = b"".join(map(gzip.compress, members))
    hasher = LayerHasher(4 << 20)
    for first in range(0, len(packed), piece_bytes):
        hasher.update(packed[first : first + piece_bytes])
    assert hasher.diff_id() == digest_of(b"".join(members))


async def test_layer_that_contains_a_manifest_is_not_served_as_a_manifest(api: Served) -> None:
    carrier = image(THIEF.data)
    nested = index_of_blob(index_of_blob(carrier, carrier.type), OCI_INDEX)
    assert (await push(api.client, "shop/web", "1", nested, **LOGIN)).status == 201
    for one, status in ((carrier, 200), (THIEF, 404)):
        async with api.client.get(f"/v2/shop/web/manifests/{one.digest}", headers=LOGIN) as found:
            assert found.status == status


@pytest.mark.parametrize("role", ["config", "manifest"])
async def test_large_layer_is_not_read_into_memory_when_another_reference_understates_its_size(
    api: Served, role: str
) -> None:
    large = image().data + b" " * MANIFEST_BYTES_MAX
    understated = descriptor(large, OCI_IMAGE, size=1)
    second = image(config=understated) if role == "config" else index(manifests=[understated])
    first = image(large)
    both = Image(index(first, second).data, OCI_INDEX, [first.data, second.data, *first.blobs])
    response = await push(api.client, "shop/web", "1", both, **LOGIN)
    assert f"is {len(large)} bytes, but the manifest specifies 1" in await response.text()


async def test_image_configuration_that_would_be_slow_to_decode_is_rejected(api: Served) -> None:
    slow = with_config(json.dumps({"history": [[[]]] * 100_000}))
    response = await push(api.client, "shop/web", "1", slow, **LOGIN)
    assert "too many JSON values" in await response.text()


async def test_concurrent_image_pushes_use_at_most_one_worker_thread_at_a_time(
    api: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    running, counts = 0, list[int]()

    async def to_thread(work: Callable[[bytes], object], data: bytes) -> object:
        nonlocal running
        running += 1
        counts.append(running)
        for _ in range(100):  # let the other pushes advance
            await asyncio.sleep(0)
        running -= 1
        return work(data)

    monkeypatch.setattr(asyncio, "to_thread", to_thread)
    images = [image(layer, diff_ids=[digest_of(layer)]) for layer in (b"a", b"b", b"c")]
    await asyncio.gather(*(push(api.client, "shop/web", "1", one, **LOGIN) for one in images))
    assert max(counts) == 1


async def test_bundle_is_hidden_from_viewers_and_from_other_applications(api: Served) -> None:
    logins = {}
    for id_, role, app in (
        ("0000000b", TokenRole.VIEWER, ""),
        ("0000000c", TokenRole.DEPLOYER, "blog"),
    ):
        api.world.do(c.CreateToken(id_, secret_hash(TOKEN.secret), role, app=app))
        logins[app] = {"Authorization": f"Bearer {format_api_token(ApiToken(id_, TOKEN.secret))}"}
    bundle = image(OWN)
    digest = digest_of(bundle.data)
    assert (await push(api.client, "shop/cube-files", "shop.x", bundle, **LOGIN)).status == 201

    async def submit(name: str, source: str, login: dict[str, str]) -> tuple[int, str]:
        mounts = [{"type": "files", "source": source, "target": "/x"}]
        job = {"name": name, "type": "service", "groups": {"g": {"image": "x", "mounts": mounts}}}
        response = await api.client.post("/v1/jobs", json=job, headers=login)
        return response.status, await response.text()

    assert (await submit("shop", f"shop/cube-files@{digest}", LOGIN))[0] == 201
    for source in (f"shop/cube-files@{digest}", f"blog/cube-files@{digest}", "shop/cube-files@x"):
        status, text = await submit("blog", source, logins["blog"])
        assert status == 422 and "does not have the files" in text
    for login in logins.values():
        for path in (f"blobs/{digest_of(OWN)}", f"manifests/{digest}", "manifests/shop.x"):
            response = await api.client.get(f"/v2/shop/cube-files/{path}", headers=login)
            assert response.status == 404
        for path in ("images", "jobs/shop", "jobs/shop/versions"):
            assert (
                digest[7:19]
                not in await (await api.client.get(f"/v1/{path}", headers=login)).text()
            )
