"""Tests that an application cannot push an image that reuses another image's cached layers."""

from __future__ import annotations

import gzip
import json
from collections.abc import AsyncIterator

import pytest

from cube.api.registry import app_images
from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.images.layers import LayerHasher
from cube.model.images.manifests import OCI_INDEX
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
    """Return an index whose only entry is uploaded as a blob, and so is not checked on its own."""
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
async def test_application_cannot_push_image_that_names_layers_it_does_not_have(
    api: Served, attack: str
) -> None:
    response = await push(api.client, "shop/web", "1", ATTACKS[attack], **LOGIN)
    assert "MANIFEST_INVALID" in await response.text()
    assert not api.world.state.repositories


async def test_application_can_push_plain_and_gzip_layers(api: Served) -> None:
    plain = image(b"plain", PACKED, PACKED, diff_ids=[*map(digest_of, (b"plain", OWN, OWN))])
    both = index(plain, image(PACKED, arch="arm64", diff_ids=[digest_of(OWN)]))
    assert (await push(api.client, "shop/web", "1", both, **LOGIN)).status == 201


async def test_push_is_rejected_when_layers_together_exceed_the_unpacked_limit(
    api: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app_images, "UNPACKED_BYTES_MAX", len(OWN))
    large = image(PACKED, b"x", diff_ids=[digest_of(OWN), digest_of(b"x")])
    response = await push(api.client, "shop/web", "1", large, **LOGIN)
    assert "too large when unpacked" in await response.text()


@pytest.mark.parametrize("piece_bytes", [2, 1000, 1 << 20])
def test_diff_id_covers_all_gzip_members_for_any_piece_size(piece_bytes: int) -> None:
    members = (bytes(3 << 20), OWN)
    packed = b"".join(map(gzip.compress, members))
    hasher = LayerHasher(4 << 20)
    for first in range(0, len(packed), piece_bytes):
        hasher.update(packed[first : first + piece_bytes])
    assert hasher.diff_id() == digest_of(b"".join(members))
