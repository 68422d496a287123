"""Tests for the built-in image registry: push, pull and the specification's error codes."""

import asyncio
import errno
import json
import os
from base64 import b64encode
from collections.abc import AsyncIterator
from io import BytesIO
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import ClientPayloadError, ClientResponse
from aiohttp.test_utils import TestClient
from yarl import URL

from cube.api.app import make_local_app
from cube.api.limits.shares import Lane
from cube.api.registry.blobs import byte_range
from cube.api.registry_errors import Refusal
from cube.client.registry import is_retryable
from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.images.manifests import DOCKER_IMAGE, MANIFEST_BYTES_MAX
from cube.model.images.repository import digest_of
from cube.model.security.trust import TokenRole
from cube.ports.blob_parts import DiskFailed
from cube.ports.blobs import PIECE_BYTES, FoundBlob, Secured
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import SETTINGS, PlainServer, Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.pushing import (
    LAYER,
    Client,
    Image,
    descriptor,
    image,
    index,
    push,
    push_blob,
    put_manifest,
)
from tests.support.waiting import until
from tests.unit.api.passing import create_token, forwarding_access

LAYER_1, LAYER_2 = b"layer one", b"layer two"
ENGINE_PASSWORD = "engine-password"


@pytest.fixture
def blobs() -> FakeBlobs:
    return FakeBlobs()


@pytest.fixture
async def api(blobs: FakeBlobs) -> AsyncIterator[Served]:
    async with served(blobs=blobs) as found:
        yield found


async def fetch(
    client: Client, method: str, path: str, **sent: Any
) -> tuple[ClientResponse, bytes]:
    async with client.request(method, path, **sent) as answer:
        return answer, await answer.read()


async def expect_error(
    client: Client, method: str, path: str, status: int, code: str, **sent: Any
) -> str:
    """Assert that the request fails with the given status and code, and return the error message."""
    answer, body = await fetch(client, method, path, **sent)
    assert answer.status == status, (answer.status, body)
    assert answer.content_type == "application/json"
    [error] = json.loads(body)["errors"]
    assert (error["code"], sorted(error)) == (code, ["code", "detail", "message"])
    assert error["message"]
    return str(error["message"])


# Images


async def test_pushed_image_can_be_pulled_by_tag_and_digest(api: Served, blobs: FakeBlobs) -> None:
    pushed = image(LAYER_1, LAYER_2)
    response = await push(api.client, "shop/web", "1", pushed)
    assert response.status == 201
    assert response.headers["Docker-Content-Digest"] == pushed.digest
    for reference in ("1", pushed.digest):
        path = f"/v2/shop/web/manifests/{reference}"
        got, data = await fetch(api.client, "GET", path)
        head, nothing = await fetch(api.client, "HEAD", path)
        assert (data, nothing) == (pushed.data, b"")
        for answer in (got, head):
            assert answer.status == 200
            assert answer.headers["Content-Type"] == pushed.type
            assert answer.headers["Docker-Content-Digest"] == pushed.digest
            assert answer.headers["Content-Length"] == str(len(pushed.data))
    _, layer = await fetch(api.client, "GET", f"/v2/shop/web/blobs/{digest_of(LAYER_2)}")
    assert layer == LAYER_2
    [stored] = api.world.state.repositories["shop/web"].images
    assert stored.platforms == ("linux/amd64",)
    assert {blob.digest for blob in stored.blobs} == set(blobs.kept)
    assert blobs.asked_to_secure == [stored.blobs]


async def test_push_warns_when_image_is_stored_on_only_one_node(
    api: Served, blobs: FakeBlobs
) -> None:
    response = await push(api.client, "web", "1", image(LAYER_1))
    warning = '299 - "only one node has a copy: the cluster has only one node"'
    assert response.headers["Warning"] == warning
    blobs.secured = Secured(2)
    assert "Warning" not in (await push(api.client, "web", "2", image(LAYER_2))).headers


async def test_push_fails_when_image_cannot_be_replicated(api: Served, blobs: FakeBlobs) -> None:
    pushed = image(LAYER_1)
    for blob in pushed.blobs:
        await push_blob(api.client, "web", blob)
    blobs.injected_error = Unavailable("n2 and n3 are not responding")
    answer = await put_manifest(api.client, "web", "1", pushed)
    assert answer.status == 503
    assert not api.world.state.repositories


async def test_image_with_lost_manifest_can_be_pushed_again(api: Served, blobs: FakeBlobs) -> None:
    """A manifest can be lost when a cluster is restored from a snapshot.

    Container engines do not upload a manifest if a HEAD request finds it.
    """
    pushed = image(LAYER_1)
    await push(api.client, "web", "1", pushed)
    blobs.kept.clear()
    for reference in ("1", pushed.digest):
        answer, _ = await fetch(api.client, "HEAD", f"/v2/web/manifests/{reference}")
        assert answer.status == 404
    assert (await push(api.client, "web", "1", pushed)).status == 201
    answer, _ = await fetch(api.client, "HEAD", "/v2/web/manifests/1")
    assert answer.status == 200


async def test_push_to_full_disk_returns_non_retryable_507(api: Served, blobs: FakeBlobs) -> None:
    """A retryable status would make the client keep trying for a minute."""
    pushed = image(LAYER_1)
    for blob in pushed.blobs:
        await push_blob(api.client, "web", blob)
    blobs.injected_error = DiskFailed("no room for images")
    answer = await put_manifest(api.client, "web", "1", pushed)
    assert (answer.status, is_retryable(answer.status)) == (507, False)
    [error] = (await answer.json())["errors"]
    assert (error["code"], error["message"]) == ("UNAVAILABLE", "no room for images")


async def test_multi_platform_image_can_be_pushed(api: Served) -> None:
    whole = index(image(LAYER_1), image(LAYER_1, LAYER_2, arch="arm64"))
    assert (await push(api.client, "web", "1", whole)).status == 201
    stored = api.world.state.repositories["web"].image("1")
    assert stored is not None
    assert stored.platforms == ("linux/amd64", "linux/arm64")
    # the blobs are one index, two manifests, two image configs and two layers
    assert len(stored.blobs) == 1 + 2 + 2 + 2


async def test_manifest_that_is_referenced_only_by_an_image_index_can_be_pulled(
    api: Served,
) -> None:
    part = image(LAYER_1)
    await push(api.client, "web", "1", index(part))
    repository = api.world.state.repositories["web"]
    whole = repository.image("1")
    assert whole is not None
    alone = msgspec.structs.replace(repository, images=(whole,))
    state = api.world.state
    api.world.state = msgspec.structs.replace(
        state, repositories=state.repositories.set("web", alone)
    )
    for method in ("GET", "HEAD"):
        got, _ = await fetch(api.client, method, f"/v2/web/manifests/{part.digest}")
        assert (got.status, got.headers["Content-Type"]) == (200, part.type)
        assert got.headers["Content-Length"] == str(len(part.data))
    await expect_error(
        api.client, "GET", f"/v2/web/manifests/{digest_of(LAYER_1)}", 404, "MANIFEST_UNKNOWN"
    )


async def test_registry_accepts_images_with_unusual_layers_or_index_structures(
    api: Served, blobs: FakeBlobs
) -> None:
    zstd = "application/vnd.oci.image.layer.v1.tar+zstd"
    foreign = {"mediaType": LAYER, "digest": f"sha256:{'f' * 64}", "size": 9, "urls": ["https://x"]}
    for tag, pushed in {
        "empty": image(),
        "zstd": image(LAYER_1, layer_type=zstd),
        "foreign": image(layers=[foreign]),
        "nested": index(index(image(LAYER_1))),
        "cache": Image(index().data.replace(b"[]", json.dumps([descriptor(LAYER_1, LAYER)]).encode()),
                       index().type, blobs=[LAYER_1]),
    }.items():  # fmt: skip
        assert (await push(api.client, "web", tag, pushed)).status == 201, tag
    stored = api.world.state.repositories["web"].image("foreign")
    assert stored is not None
    assert foreign["digest"] not in {blob.digest for blob in stored.blobs}


async def test_layer_larger_than_4_gib_is_accepted(
    api: Served, blobs: FakeBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = (4 << 30) + 1
    layer = {"mediaType": LAYER, "digest": f"sha256:{'e' * 64}", "size": size}
    real = blobs.find

    async def find(digest: str) -> FoundBlob | None:
        return FoundBlob(size) if digest == layer["digest"] else await real(digest)

    monkeypatch.setattr(blobs, "find", find)
    assert (await push(api.client, "web", "1", image(layers=[layer]))).status == 201
    head, _ = await fetch(api.client, "HEAD", f"/v2/web/blobs/{layer['digest']}")
    assert head.headers["Content-Length"] == str(size)


async def test_invalid_manifest_or_manifest_with_missing_blobs_is_rejected(
    api: Served, blobs: FakeBlobs
) -> None:
    path, headers = "/v2/web/manifests/1", {"Content-Type": image().type}

    async def refused(pushed: Image, status: int, code: str) -> str:
        sent = {"data": pushed.data, "headers": {"Content-Type": pushed.type}}
        return await expect_error(api.client, "PUT", path, status, code, **sent)

    await push_blob(api.client, "web", image().blobs[0])
    assert digest_of(LAYER_1) in await refused(image(LAYER_1), 404, "MANIFEST_BLOB_UNKNOWN")
    await refused(index(image()), 404, "MANIFEST_BLOB_UNKNOWN")
    await push_blob(api.client, "web", LAYER_1)
    lie = image(layers=[{**descriptor(LAYER_1, LAYER), "size": 5}])
    assert "is 9 bytes, but the manifest specifies 5" in await refused(lie, 400, "MANIFEST_INVALID")
    deep = image()
    for _ in range(4):
        blobs.kept[deep.digest] = deep.data
        deep = index(deep)
    assert "nested" in await refused(deep, 400, "MANIFEST_INVALID")
    old = {"data": b'{"schemaVersion":1}', "headers": {"Content-Type": "application/json"}}
    assert "schema 1" in await expect_error(api.client, "PUT", path, 400, "MANIFEST_INVALID", **old)
    large = BytesIO(b" " * (5 << 20))
    await expect_error(
        api.client, "PUT", path, 413, "MANIFEST_INVALID", data=large, headers=headers
    )
    other = f"/v2/web/manifests/sha256:{'a' * 64}"
    sent = {"data": image().data, "headers": headers}
    assert "the manifest's digest is" in await expect_error(
        api.client, "PUT", other, 400, "DIGEST_INVALID", **sent
    )
    assert not api.world.state.repositories


async def test_manifest_of_4_mib_is_accepted(api: Served) -> None:
    pushed = image()
    pushed.data += b" " * (MANIFEST_BYTES_MAX - len(pushed.data))
    assert (await push(api.client, "web", "1", pushed)).status == 201
    _, data = await fetch(api.client, "GET", "/v2/web/manifests/1")
    assert data == pushed.data


@pytest.mark.parametrize(
    "name", ["..", "a/../b", "Shop", "a" * 300, "a//b", "a/", "-a", "a%2e%2e", "a b", "%2e%2e/a"]
)
async def test_invalid_repository_name_is_rejected(api: Served, name: str) -> None:
    for method, rest in (
        ("GET", "manifests/1"),
        ("PUT", "manifests/1"),
        ("POST", "blobs/uploads/"),
        ("GET", "tags/list"),
        ("GET", f"blobs/sha256:{'a' * 64}"),
    ):
        path = URL(f"http://{api.address}/v2/{name.replace(' ', '%20')}/{rest}", encoded=True)
        async with api.client.session.request(method, path) as answer:
            [error] = (await answer.json())["errors"]
            assert (answer.status, error["code"]) == (400, "NAME_INVALID"), (method, rest)


async def test_invalid_digests_and_tags_are_rejected(api: Served) -> None:
    for digest in ("sha256:x", f"sha256:{'A' * 64}", f"sha512:{'a' * 128}", "sha256:.."):
        for path in (f"blobs/{digest}", f"manifests/{digest}", f"referrers/{digest}"):
            await expect_error(api.client, "GET", f"/v2/web/{path}", 400, "DIGEST_INVALID")
    for tag in ("-a", "a" * 129, "%C3%BC"):
        await expect_error(api.client, "GET", f"/v2/web/manifests/{tag}", 400, "MANIFEST_INVALID")


async def test_node_catches_up_with_leader_before_reporting_unknown_image(api: Served) -> None:
    before = api.cluster.barriers
    await expect_error(api.client, "GET", "/v2/web/manifests/1", 404, "NAME_UNKNOWN")
    assert api.cluster.barriers == before + 1
    api.cluster.injected_error = Unavailable("no leader")
    await expect_error(api.client, "GET", "/v2/web/manifests/1", 404, "NAME_UNKNOWN")


async def test_image_used_by_a_job_cannot_be_deleted(api: Served) -> None:
    pushed = image(LAYER_1)
    await push(api.client, "web", "1", pushed)
    await expect_error(api.client, "DELETE", "/v2/web/manifests/2", 404, "MANIFEST_UNKNOWN")
    tree = {
        "name": "shop",
        "type": "service",
        "groups": {"web": {"image": "web:1"}},
    }
    async with api.client.post("/v1/jobs", json=tree) as answer:
        assert answer.status == 201, await answer.text()
    path = f"/v2/web/manifests/{pushed.digest}"
    assert "shop" in await expect_error(api.client, "DELETE", path, 409, "DENIED")


# Blobs


async def test_local_blob_is_served_with_sendfile(
    api: Served, blobs: FakeBlobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = bytes(range(256)) * 40_000  # this blob is large enough to be sent in three parts
    digest = await blobs.put(data)
    file = tmp_path / "blob"
    file.write_bytes(data)
    blobs.paths[digest] = str(file)
    monkeypatch.setattr(FakeBlobs, "read", None)
    path = f"/v2/web/blobs/{digest}"
    _, whole = await fetch(api.client, "GET", path)
    assert whole == data
    got, part = await fetch(api.client, "GET", path, headers={"Range": "bytes=5-8"})
    assert (got.status, part) == (206, data[5:9])
    monkeypatch.undo()
    file.unlink()
    _, whole = await fetch(api.client, "GET", path)
    assert whole == data


async def test_blob_is_still_served_when_sendfile_fails(
    api: Served, blobs: FakeBlobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuses(*_: object) -> int:
        raise OSError(errno.EINVAL, "not on this file system")

    data = bytes(range(256)) * 10_000
    digest = await blobs.put(data)
    (tmp_path / "blob").write_bytes(data)
    blobs.paths[digest] = str(tmp_path / "blob")
    monkeypatch.setattr(os, "sendfile", refuses)
    monkeypatch.setattr(FakeBlobs, "read", None)
    assert (await fetch(api.client, "GET", f"/v2/web/blobs/{digest}"))[1] == data


async def test_push_fails_when_its_token_is_removed_while_the_image_is_being_replicated(
    guarded: Served, blobs: FakeBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow(_: object) -> Secured:
        guarded.world.do(c.RemoveToken(IDS["deployer"]))
        return Secured(2)

    monkeypatch.setattr(blobs, "secure", slow)
    response = await push(guarded.client, "web", "1", image(LAYER_1), **bearer(IDS["deployer"]))
    assert response.status == 401
    assert not guarded.world.state.repositories


async def test_truncated_blob_file_aborts_the_response(
    api: Served, blobs: FakeBlobs, tmp_path: Path
) -> None:
    digest = await blobs.put(b"x" * 100)
    (tmp_path / "blob").write_bytes(b"x" * 50)
    blobs.paths[digest] = str(tmp_path / "blob")
    with pytest.raises(ClientPayloadError):
        await fetch(api.client, "GET", f"/v2/web/blobs/{digest}")


@pytest.mark.parametrize(
    ("header", "found"),
    [
        ("", None), ("bytes=0-", (0, 10)), ("bytes=2-3", (2, 4)), ("bytes=2-99", (2, 10)),
        ("bytes=-3", (7, 10)), ("bytes=-99", (0, 10)), ("bytes=-", None), ("bytes=1-2,4-5", None),
        ("lines=1-2", None), ("bytes=9-9", (9, 10)),
    ],
)  # fmt: skip
def test_range_header_is_parsed_into_byte_offsets(
    header: str, found: tuple[int, int] | None
) -> None:
    assert byte_range(header, 10) == found


@pytest.mark.parametrize("header", ["bytes=10-", "bytes=5-4", "bytes=-0"])
def test_unsatisfiable_byte_range_returns_416(header: str) -> None:
    with pytest.raises(Refusal) as found:
        byte_range(header, 10)
    assert (found.value.status, found.value.headers["Content-Range"]) == (416, "bytes */10")


async def test_uploaded_blob_is_written_in_fixed_size_chunks(api: Served, blobs: FakeBlobs) -> None:
    data = b"0123456789" * 300_000

    async def drops() -> AsyncIterator[bytes]:
        for at in range(0, len(data), 70_001):
            yield data[at : at + 70_001]

    path = f"/v2/web/blobs/uploads/?digest={digest_of(data)}"
    response, _ = await fetch(api.client, "POST", path, data=drops())
    assert response.status == 201
    assert blobs.kept[digest_of(data)] == data
    assert blobs.largest_piece == PIECE_BYTES


async def test_upload_with_wrong_digest_is_rejected(api: Served, blobs: FakeBlobs) -> None:
    path = f"/v2/web/blobs/uploads/?digest={digest_of(b'other')}"
    await expect_error(api.client, "POST", path, 400, "DIGEST_INVALID", data=b"one")
    assert (blobs.kept, blobs.uploads) == ({}, {})


async def test_stalled_upload_times_out_and_keeps_received_data(blobs: FakeBlobs) -> None:
    async def stops() -> AsyncIterator[bytes]:
        yield b"x" * PIECE_BYTES
        await asyncio.sleep(60)

    impatient = msgspec.structs.replace(SETTINGS, body_timeout_ms=3_000)
    async with served(blobs=blobs, settings=impatient) as api:
        started, _ = await fetch(api.client, "POST", "/v2/web/blobs/uploads/")
        url = started.headers["Location"]
        await expect_error(api.client, "PATCH", url, 408, "BLOB_UPLOAD_INVALID", data=stops())
        status, _ = await fetch(api.client, "GET", url)
        assert status.headers["Range"] == f"0-{PIECE_BYTES - 1}"


async def test_concurrent_write_to_the_same_upload_is_rejected(
    api: Served, blobs: FakeBlobs
) -> None:
    started, _ = await fetch(api.client, "POST", "/v2/web/blobs/uploads/")
    upload_url, go = started.headers["Location"], asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield b"a"
        await go.wait()
        yield b"b"

    first = asyncio.create_task(fetch(api.client, "PATCH", upload_url, data=slow()))
    await until(lambda: bool(api.shared.pushes.uploads))
    assert api.shared.shares.taken(Lane.IMAGES) == 1
    await expect_error(api.client, "PATCH", upload_url, 416, "BLOB_UPLOAD_INVALID", data=b"c")
    go.set()
    assert (await first)[0].status == 202
    assert list(blobs.uploads.values()) == [b"ab"]


# Authorization


@pytest.fixture
async def guarded(blobs: FakeBlobs) -> AsyncIterator[Served]:
    async with served(access=forwarding_access(), blobs=blobs) as found:
        for role in TokenRole:
            found.world.do(create_token(role))
        yield found


@pytest.fixture
async def local(guarded: Served) -> AsyncIterator[Client]:
    """Yield a client for the node's loopback registry port."""
    app = make_local_app(guarded.server.app, ENGINE_PASSWORD)
    async with TestClient(PlainServer(app)) as client:
        yield client


def basic(id_: str, user: str = "me") -> dict[str, str]:
    token = bearer(id_)["Authorization"].removeprefix("Bearer ")
    return {"Authorization": f"Basic {b64encode(f'{user}:{token}'.encode()).decode()}"}


async def test_registry_accepts_token_as_basic_auth_password(guarded: Served) -> None:
    client = guarded.client
    for sent in (basic(IDS["deployer"]), basic(IDS["deployer"], ""), bearer(IDS["deployer"])):
        response = await push(client, "web", "1", image(LAYER_1), **sent)
        assert response.status == 201
    assert (await fetch(client, "GET", "/v2/web/manifests/1", headers=basic(IDS["viewer"])))[0].ok
    viewer = basic(IDS["viewer"])
    await expect_error(client, "POST", "/v2/web/blobs/uploads/", 403, "DENIED", headers=viewer)
    for headers in (
        {},
        basic("0000000e"),
        {"Authorization": "Basic !"},
        {"Authorization": "Basic YQ=="},
    ):
        for path in ("/v2/", "/v2/web/manifests/1"):
            message = await expect_error(client, "GET", path, 401, "UNAUTHORIZED", headers=headers)
            assert "docker login 127.0.0.1" in message
            answer, _ = await fetch(client, "GET", path, headers=headers)
            assert answer.headers["WWW-Authenticate"] == 'Basic realm="cube"'
    # Other routes reject Basic auth, because browsers send it automatically.
    assert (await fetch(client, "GET", "/v1/nodes", headers=basic(IDS["viewer"])))[0].status == 401


READ_PATHS = (
    "/v2/",
    "/v2/_catalog",
    "/v2/web/manifests/1",
    "/v2/web/tags/list",
    f"/v2/web/blobs/{digest_of(LAYER_1)}",
    f"/v2/web/referrers/{digest_of(LAYER_1)}",
)


def engine_login(password: str = ENGINE_PASSWORD) -> dict[str, str]:
    return {"Authorization": f"Basic {b64encode(f'engine:{password}'.encode()).decode()}"}


async def test_loopback_registry_rejects_reads_without_valid_login(
    guarded: Served, local: Client
) -> None:
    await push(guarded.client, "web", "1", image(LAYER_1), **bearer(IDS["operator"]))
    wrong = (engine_login(password) for password in ("", "é", ENGINE_PASSWORD[:-1]))
    for headers in ({}, {"Authorization": "Bearer anonymous"}, basic("0000000e"), *wrong):
        for path in READ_PATHS:
            await expect_error(local, "GET", path, 401, "UNAUTHORIZED", headers=headers)
            assert (await fetch(local, "HEAD", path, headers=headers))[0].status in (401, 405)
    assert (await push(local, "web", "2", image(LAYER_2), **basic(IDS["deployer"]))).status == 201
    for path in ("/v1/nodes", "/v1/livez", "/ui/", "/", "/metrics"):
        assert (await fetch(local, "GET", path))[0].status == 404


async def test_container_engine_password_grants_only_read_access_on_the_loopback_registry_port(
    guarded: Served, local: Client
) -> None:
    await push(guarded.client, "web", "1", image(LAYER_1), **bearer(IDS["operator"]))
    login = engine_login()
    for path in READ_PATHS:
        assert (await fetch(local, "GET", path, headers=login))[0].status == 200
        for headers in (login, engine_login("")):
            await expect_error(guarded.client, "GET", path, 401, "UNAUTHORIZED", headers=headers)
    for method, path in (
        ("POST", "blobs/uploads/"),
        ("PUT", "manifests/1"),
        ("DELETE", "manifests/1"),
    ):
        await expect_error(local, method, f"/v2/web/{path}", 403, "DENIED", headers=login)


async def test_loopback_registry_rejects_host_and_origin_headers_that_name_another_site(
    local: Client,
) -> None:
    for headers, status in (
        ({"Host": "evil.example"}, 421),
        ({"Origin": "http://evil.example"}, 403),
    ):
        sent = {"headers": headers}
        await expect_error(local, "GET", "/v2/_catalog", status, "DENIED", **sent)


async def test_upload_is_aborted_when_its_token_is_removed(
    guarded: Served, blobs: FakeBlobs, tmp_path: Path
) -> None:
    sent, id_ = bearer(IDS["deployer"]), IDS["deployer"]
    started, _ = await fetch(guarded.client, "POST", "/v2/web/blobs/uploads/", headers=sent)

    async def goes_on() -> AsyncIterator[bytes]:
        yield b"x" * PIECE_BYTES
        await until(lambda: any(len(blob) for blob in blobs.uploads.values()))
        guarded.world.do(c.RemoveToken(id_))
        yield b"x" * PIECE_BYTES

    upload_url = started.headers["Location"]
    await expect_error(
        guarded.client, "PATCH", upload_url, 401, "UNAUTHORIZED", data=goes_on(), headers=sent
    )
    assert [len(blob) for blob in blobs.uploads.values()] == [PIECE_BYTES]


async def test_image_transfers_have_a_separate_concurrency_limit(blobs: FakeBlobs) -> None:
    few = msgspec.structs.replace(SETTINGS, streams_max=2, requests_max=1)
    async with served(blobs=blobs, settings=few) as api:
        taken = [api.shared.shares.take(Lane.IMAGES, "", is_operator=True) for _ in range(2)]
        assert taken == [None, None]
        path = f"/v2/web/blobs/{digest_of(b'')}"
        await expect_error(api.client, "GET", path, 429, "TOOMANYREQUESTS")
        assert (await fetch(api.client, "GET", "/v2/"))[0].status == 200


async def test_node_without_a_blob_store_returns_503_with_an_explanation() -> None:
    async with served() as api:
        message = await expect_error(api.client, "GET", "/v2/web/manifests/1", 503, "UNAVAILABLE")
        assert message == "this node does not store images"


async def test_registry_returns_unsupported_error_for_unknown_paths_and_methods(
    api: Served,
) -> None:
    await expect_error(api.client, "GET", "/v2/web/nothing", 404, "UNSUPPORTED")
    await expect_error(api.client, "POST", "/v2/_catalog", 405, "UNSUPPORTED")
    plain = image(LAYER_1)
    docker = Image(plain.data.replace(plain.type.encode(), DOCKER_IMAGE.encode()), DOCKER_IMAGE)
    docker.blobs = plain.blobs
    assert (await push(api.client, "web", "1", docker)).status == 201
    got, _ = await fetch(api.client, "GET", "/v2/web/manifests/1")
    assert got.headers["Content-Type"] == DOCKER_IMAGE
