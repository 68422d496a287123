"""The cluster as a registry: images in and out, and what is refused in the specification's words."""

from __future__ import annotations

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
from cube.client.registry import may_pass
from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.images.manifests import DOCKER_IMAGE, MANIFEST_BYTES_MAX
from cube.model.images.repository import digest_of
from cube.model.security.trust import TokenRole
from cube.ports.blob_parts import DiskFailed
from cube.ports.blobs import PIECE_BYTES, FoundBlob, Secured
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import SETTINGS, PlainServer, Served, served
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
from tests.unit.api.passing import create_token, passed_on_access
from tests.unit.api.test_api_auth import IDS, bearer

LAYER_1, LAYER_2 = b"layer one", b"layer two"


@pytest.fixture
def blobs() -> FakeBlobs:
    return FakeBlobs()


@pytest.fixture
async def api(blobs: FakeBlobs) -> AsyncIterator[Served]:
    async with served(blobs=blobs) as found:
        yield found


async def ask(client: Client, method: str, path: str, **sent: Any) -> tuple[ClientResponse, bytes]:
    async with client.request(method, path, **sent) as answer:
        return answer, await answer.read()


async def refusal(
    client: Client, method: str, path: str, status: int, word: str, **sent: Any
) -> str:
    """The message of the answer, which has this status and code."""
    answer, body = await ask(client, method, path, **sent)
    assert answer.status == status, (answer.status, body)
    assert answer.content_type == "application/json"
    [error] = json.loads(body)["errors"]
    assert (error["code"], sorted(error)) == (word, ["code", "detail", "message"])
    assert error["message"]
    return str(error["message"])


# Images


async def test_an_image_goes_in_and_comes_out(api: Served, blobs: FakeBlobs) -> None:
    pushed = image(LAYER_1, LAYER_2)
    made = await push(api.client, "shop/web", "1", pushed)
    assert made.status == 201
    assert made.headers["Docker-Content-Digest"] == pushed.digest
    for reference in ("1", pushed.digest):
        path = f"/v2/shop/web/manifests/{reference}"
        got, data = await ask(api.client, "GET", path)
        head, nothing = await ask(api.client, "HEAD", path)
        assert (data, nothing) == (pushed.data, b"")
        for answer in (got, head):
            assert answer.status == 200
            assert answer.headers["Content-Type"] == pushed.type
            assert answer.headers["Docker-Content-Digest"] == pushed.digest
            assert answer.headers["Content-Length"] == str(len(pushed.data))
    _, layer = await ask(api.client, "GET", f"/v2/shop/web/blobs/{digest_of(LAYER_2)}")
    assert layer == LAYER_2
    [kept] = api.world.state.repositories["shop/web"].images
    assert kept.platforms == ("linux/amd64",)
    assert {one.digest for one in kept.blobs} == set(blobs.kept)
    assert blobs.asked_to_secure == [kept.blobs]


async def test_one_copy_is_said_in_a_warning(api: Served, blobs: FakeBlobs) -> None:
    made = await push(api.client, "web", "1", image(LAYER_1))
    warning = '299 - "the image is on one node only: the cluster has one node"'
    assert made.headers["Warning"] == warning
    blobs.secured = Secured(2)
    assert "Warning" not in (await push(api.client, "web", "2", image(LAYER_2))).headers


async def test_nothing_is_pushed_that_is_not_safe(api: Served, blobs: FakeBlobs) -> None:
    pushed = image(LAYER_1)
    for blob in pushed.blobs:
        await push_blob(api.client, "web", blob)
    blobs.trouble = Unavailable("n2 and n3 are not responding")
    answer = await put_manifest(api.client, "web", "1", pushed)
    assert answer.status == 503
    assert not api.world.state.repositories


async def test_an_image_whose_manifest_is_lost_can_be_pushed_again(
    api: Served, blobs: FakeBlobs
) -> None:
    """As after a cluster was made again from a saved state. Engines send no manifest that HEAD finds."""
    pushed = image(LAYER_1)
    await push(api.client, "web", "1", pushed)
    blobs.kept.clear()
    for reference in ("1", pushed.digest):
        answer, _ = await ask(api.client, "HEAD", f"/v2/web/manifests/{reference}")
        assert answer.status == 404
    assert (await push(api.client, "web", "1", pushed)).status == 201
    answer, _ = await ask(api.client, "HEAD", "/v2/web/manifests/1")
    assert answer.status == 200


async def test_a_full_disk_is_no_passing_trouble(api: Served, blobs: FakeBlobs) -> None:
    """Who pushes is not to try it for a minute."""
    pushed = image(LAYER_1)
    for blob in pushed.blobs:
        await push_blob(api.client, "web", blob)
    blobs.trouble = DiskFailed("no room for images")
    answer = await put_manifest(api.client, "web", "1", pushed)
    assert (answer.status, may_pass(answer.status)) == (507, False)
    [error] = (await answer.json())["errors"]
    assert (error["code"], error["message"]) == ("UNAVAILABLE", "no room for images")


async def test_an_image_for_several_platforms(api: Served) -> None:
    whole = index(image(LAYER_1), image(LAYER_1, LAYER_2, arch="arm64"))
    assert (await push(api.client, "web", "1", whole)).status == 201
    kept = api.world.state.repositories["web"].image("1")
    assert kept is not None
    assert kept.platforms == ("linux/amd64", "linux/arm64")
    assert len(kept.blobs) == 1 + 2 + 2 + 2  # it, its manifests, their configurations, layers


async def test_a_part_of_an_index_is_served_when_it_is_no_image_of_its_own(api: Served) -> None:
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
        got, _ = await ask(api.client, method, f"/v2/web/manifests/{part.digest}")
        assert (got.status, got.headers["Content-Type"]) == (200, part.type)
        assert got.headers["Content-Length"] == str(len(part.data))
    await refusal(
        api.client, "GET", f"/v2/web/manifests/{digest_of(LAYER_1)}", 404, "MANIFEST_UNKNOWN"
    )


async def test_images_that_are_seldom(api: Served, blobs: FakeBlobs) -> None:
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
    kept = api.world.state.repositories["web"].image("foreign")
    assert kept is not None
    assert foreign["digest"] not in {one.digest for one in kept.blobs}


async def test_a_layer_over_4_gib_is_a_number_like_others(
    api: Served, blobs: FakeBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = (4 << 30) + 1
    layer = {"mediaType": LAYER, "digest": f"sha256:{'e' * 64}", "size": size}
    real = blobs.find

    async def find(digest: str) -> FoundBlob | None:
        return FoundBlob(size) if digest == layer["digest"] else await real(digest)

    monkeypatch.setattr(blobs, "find", find)
    assert (await push(api.client, "web", "1", image(layers=[layer]))).status == 201
    head, _ = await ask(api.client, "HEAD", f"/v2/web/blobs/{layer['digest']}")
    assert head.headers["Content-Length"] == str(size)


async def test_a_manifest_that_names_what_is_not_there_or_lies(
    api: Served, blobs: FakeBlobs
) -> None:
    path, headers = "/v2/web/manifests/1", {"Content-Type": image().type}

    async def refused(pushed: Image, status: int, word: str) -> str:
        sent = {"data": pushed.data, "headers": {"Content-Type": pushed.type}}
        return await refusal(api.client, "PUT", path, status, word, **sent)

    await push_blob(api.client, "web", image().blobs[0])
    assert digest_of(LAYER_1) in await refused(image(LAYER_1), 404, "MANIFEST_BLOB_UNKNOWN")
    await refused(index(image()), 404, "MANIFEST_BLOB_UNKNOWN")
    await push_blob(api.client, "web", LAYER_1)
    lie = image(layers=[{**descriptor(LAYER_1, LAYER), "size": 5}])
    assert "has 9 bytes, not 5" in await refused(lie, 400, "MANIFEST_INVALID")
    deep = image()
    for _ in range(4):
        blobs.kept[deep.digest] = deep.data
        deep = index(deep)
    assert "nested" in await refused(deep, 400, "MANIFEST_INVALID")
    old = {"data": b'{"schemaVersion":1}', "headers": {"Content-Type": "application/json"}}
    assert "schema 1" in await refusal(api.client, "PUT", path, 400, "MANIFEST_INVALID", **old)
    large = BytesIO(b" " * (5 << 20))
    await refusal(api.client, "PUT", path, 413, "MANIFEST_INVALID", data=large, headers=headers)
    other = f"/v2/web/manifests/sha256:{'a' * 64}"
    sent = {"data": image().data, "headers": headers}
    assert "what was sent is" in await refusal(
        api.client, "PUT", other, 400, "DIGEST_INVALID", **sent
    )
    assert not api.world.state.repositories


async def test_a_manifest_of_4_mib_is_taken(api: Served) -> None:
    pushed = image()
    pushed.data += b" " * (MANIFEST_BYTES_MAX - len(pushed.data))
    assert (await push(api.client, "web", "1", pushed)).status == 201
    _, data = await ask(api.client, "GET", "/v2/web/manifests/1")
    assert data == pushed.data


@pytest.mark.parametrize(
    "name", ["..", "a/../b", "Shop", "a" * 300, "a//b", "a/", "-a", "a%2e%2e", "a b", "%2e%2e/a"]
)
async def test_names_that_are_none(api: Served, name: str) -> None:
    for method, rest in (
        ("GET", "manifests/1"), ("PUT", "manifests/1"), ("POST", "blobs/uploads/"), ("GET", "tags/list"),
        ("GET", f"blobs/sha256:{'a' * 64}"),
    ):  # fmt: skip
        path = URL(f"http://{api.address}/v2/{name.replace(' ', '%20')}/{rest}", encoded=True)
        async with api.client.session.request(method, path) as answer:
            [error] = (await answer.json())["errors"]
            assert (answer.status, error["code"]) == (400, "NAME_INVALID"), (method, rest)


async def test_digests_and_tags_that_are_none(api: Served) -> None:
    for digest in ("sha256:x", f"sha256:{'A' * 64}", f"sha512:{'a' * 128}", "sha256:.."):
        for path in (f"blobs/{digest}", f"manifests/{digest}", f"referrers/{digest}"):
            await refusal(api.client, "GET", f"/v2/web/{path}", 400, "DIGEST_INVALID")
    for tag in ("-a", "a" * 129, "%C3%BC"):
        await refusal(api.client, "GET", f"/v2/web/manifests/{tag}", 400, "MANIFEST_INVALID")


async def test_what_is_new_elsewhere_is_waited_for(api: Served) -> None:
    before = api.cluster.barriers
    await refusal(api.client, "GET", "/v2/web/manifests/1", 404, "NAME_UNKNOWN")
    assert api.cluster.barriers == before + 1
    api.cluster.weather = Unavailable("no leader")
    await refusal(api.client, "GET", "/v2/web/manifests/1", 404, "NAME_UNKNOWN")


async def test_an_image_that_a_job_needs_stays(api: Served) -> None:
    pushed = image(LAYER_1)
    await push(api.client, "web", "1", pushed)
    await refusal(api.client, "DELETE", "/v2/web/manifests/2", 404, "MANIFEST_UNKNOWN")
    tree = {
        "name": "shop",
        "type": "service",
        "groups": {"web": {"image": "web:1"}},
    }
    async with api.client.post("/v1/jobs", json=tree) as answer:
        assert answer.status == 201, await answer.text()
    path = f"/v2/web/manifests/{pushed.digest}"
    assert "shop" in await refusal(api.client, "DELETE", path, 409, "DENIED")


# Blobs


async def test_a_file_of_this_disk_is_sent_by_the_kernel(
    api: Served, blobs: FakeBlobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = bytes(range(256)) * 40_000  # three slices
    digest = await blobs.put(data)
    file = tmp_path / "blob"
    file.write_bytes(data)
    blobs.paths[digest] = str(file)
    monkeypatch.setattr(FakeBlobs, "read", None)
    path = f"/v2/web/blobs/{digest}"
    _, whole = await ask(api.client, "GET", path)
    assert whole == data
    got, part = await ask(api.client, "GET", path, headers={"Range": "bytes=5-8"})
    assert (got.status, part) == (206, data[5:9])
    monkeypatch.undo()
    file.unlink()
    _, whole = await ask(api.client, "GET", path)
    assert whole == data


async def test_a_file_that_the_kernel_cannot_send(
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
    assert (await ask(api.client, "GET", f"/v2/web/blobs/{digest}"))[1] == data


async def test_a_token_that_ends_while_copies_are_made_pushes_nothing(
    guarded: Served, blobs: FakeBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow(_: object) -> Secured:
        guarded.world.do(c.RemoveToken(IDS["deployer"]))
        return Secured(2)

    monkeypatch.setattr(blobs, "secure", slow)
    made = await push(guarded.client, "web", "1", image(LAYER_1), **bearer(IDS["deployer"]))
    assert made.status == 401
    assert not guarded.world.state.repositories


async def test_a_file_that_is_too_short_is_no_whole_answer(
    api: Served, blobs: FakeBlobs, tmp_path: Path
) -> None:
    digest = await blobs.put(b"x" * 100)
    (tmp_path / "blob").write_bytes(b"x" * 50)
    blobs.paths[digest] = str(tmp_path / "blob")
    with pytest.raises(ClientPayloadError):
        await ask(api.client, "GET", f"/v2/web/blobs/{digest}")


@pytest.mark.parametrize(
    ("header", "found"),
    [
        ("", None), ("bytes=0-", (0, 10)), ("bytes=2-3", (2, 4)), ("bytes=2-99", (2, 10)),
        ("bytes=-3", (7, 10)), ("bytes=-99", (0, 10)), ("bytes=-", None), ("bytes=1-2,4-5", None),
        ("lines=1-2", None), ("bytes=9-9", (9, 10)),
    ],
)  # fmt: skip
def test_ranges(header: str, found: tuple[int, int] | None) -> None:
    assert byte_range(header, 10) == found


@pytest.mark.parametrize("header", ["bytes=10-", "bytes=5-4", "bytes=-0"])
def test_ranges_that_are_not_there(header: str) -> None:
    with pytest.raises(Refusal) as found:
        byte_range(header, 10)
    assert (found.value.status, found.value.headers["Content-Range"]) == (416, "bytes */10")


async def test_an_upload_comes_in_whole_pieces(api: Served, blobs: FakeBlobs) -> None:
    data = b"0123456789" * 300_000

    async def drops() -> AsyncIterator[bytes]:
        for at in range(0, len(data), 70_001):
            yield data[at : at + 70_001]

    path = f"/v2/web/blobs/uploads/?digest={digest_of(data)}"
    made, _ = await ask(api.client, "POST", path, data=drops())
    assert made.status == 201
    assert blobs.kept[digest_of(data)] == data
    assert blobs.largest_piece == PIECE_BYTES


async def test_what_was_sent_is_not_what_was_said(api: Served, blobs: FakeBlobs) -> None:
    path = f"/v2/web/blobs/uploads/?digest={digest_of(b'other')}"
    await refusal(api.client, "POST", path, 400, "DIGEST_INVALID", data=b"one")
    assert (blobs.kept, blobs.uploads) == ({}, {})


async def test_a_silent_sender_is_dropped_and_what_came_stays(
    api: Served, blobs: FakeBlobs
) -> None:
    begun, _ = await ask(api.client, "POST", "/v2/web/blobs/uploads/")

    async def stops() -> AsyncIterator[bytes]:
        yield b"x" * PIECE_BYTES
        await asyncio.sleep(60)

    place = begun.headers["Location"]
    await refusal(api.client, "PATCH", place, 408, "BLOB_UPLOAD_INVALID", data=stops())
    status, _ = await ask(api.client, "GET", place)
    assert status.headers["Range"] == f"0-{PIECE_BYTES - 1}"


async def test_two_who_send_to_one_upload(api: Served, blobs: FakeBlobs) -> None:
    begun, _ = await ask(api.client, "POST", "/v2/web/blobs/uploads/")
    place, go = begun.headers["Location"], asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield b"a"
        await go.wait()
        yield b"b"

    first = asyncio.create_task(ask(api.client, "PATCH", place, data=slow()))
    await until(lambda: bool(api.shared.uploads))
    assert api.shared.shares.taken(Lane.IMAGES) == 1
    await refusal(api.client, "PATCH", place, 416, "BLOB_UPLOAD_INVALID", data=b"c")
    go.set()
    assert (await first)[0].status == 202
    assert list(blobs.uploads.values()) == [b"ab"]


# Who may


@pytest.fixture
async def guarded(blobs: FakeBlobs) -> AsyncIterator[Served]:
    async with served(access=passed_on_access(), blobs=blobs) as found:
        for role in TokenRole:
            found.world.do(create_token(role))
        yield found


@pytest.fixture
async def local(guarded: Served) -> AsyncIterator[Client]:
    """This host's own port of that node."""
    app = make_local_app(guarded.server.app)
    async with TestClient(PlainServer(app)) as client:
        yield client


def basic(id_: str, user: str = "me") -> dict[str, str]:
    token = bearer(id_)["Authorization"].removeprefix("Bearer ")
    return {"Authorization": f"Basic {b64encode(f'{user}:{token}'.encode()).decode()}"}


async def test_a_token_is_a_password(guarded: Served) -> None:
    client = guarded.client
    for sent in (basic(IDS["deployer"]), basic(IDS["deployer"], ""), bearer(IDS["deployer"])):
        made = await push(client, "web", "1", image(LAYER_1), **sent)
        assert made.status == 201
    assert (await ask(client, "GET", "/v2/web/manifests/1", headers=basic(IDS["viewer"])))[0].ok
    viewer = basic(IDS["viewer"])
    await refusal(client, "POST", "/v2/web/blobs/uploads/", 403, "DENIED", headers=viewer)
    for headers in (
        {},
        basic("0000000e"),
        {"Authorization": "Basic !"},
        {"Authorization": "Basic YQ=="},
    ):
        for path in ("/v2/", "/v2/web/manifests/1"):
            message = await refusal(client, "GET", path, 401, "UNAUTHORIZED", headers=headers)
            assert "docker login 127.0.0.1" in message
            answer, _ = await ask(client, "GET", path, headers=headers)
            assert answer.headers["WWW-Authenticate"] == 'Basic realm="cube"'
    # Elsewhere a password stays one: browsers add it by themselves.
    assert (await ask(client, "GET", "/v1/nodes", headers=basic(IDS["viewer"])))[0].status == 401


async def test_on_loopback_nobody_reads_and_a_token_writes(guarded: Served, local: Client) -> None:
    await push(guarded.client, "web", "1", image(LAYER_1), **bearer(IDS["operator"]))
    for headers in ({}, {"Authorization": "Bearer anonymous"}, basic("0000000e")):
        for path in ("manifests/1", f"blobs/{digest_of(LAYER_1)}", "tags/list"):
            answer, _ = await ask(local, "GET", f"/v2/web/{path}", headers=headers)
            assert answer.status == 200
        for method, path in (
            ("POST", "blobs/uploads/"), ("PUT", "manifests/1"), ("DELETE", "manifests/1"),
        ):  # fmt: skip
            sent = {"headers": headers}
            await refusal(local, method, f"/v2/web/{path}", 401, "UNAUTHORIZED", **sent)
    assert (await push(local, "web", "2", image(LAYER_2), **basic(IDS["deployer"]))).status == 201
    for path in ("/v1/nodes", "/v1/livez", "/ui/", "/", "/metrics"):
        assert (await ask(local, "GET", path))[0].status == 404


async def test_an_engine_is_told_to_ask_for_a_token_which_is_the_users_own(local: Client) -> None:
    answer, _ = await ask(local, "GET", "/v2/")
    host = f"{local.host}:{local.port}"
    wanted = f'Bearer realm="http://{host}/v2/token",service="cube"'
    assert (answer.status, answer.headers["WWW-Authenticate"]) == (401, wanted)
    _, body = await ask(local, "GET", "/v2/token?scope=repository:web:pull&service=cube")
    assert json.loads(body)["token"] == "anonymous"
    _, body = await ask(local, "GET", "/v2/token", headers=basic(IDS["viewer"]))
    token = json.loads(body)["token"]
    assert f"Bearer {token}" == bearer(IDS["viewer"])["Authorization"]
    headers = {"Authorization": f"Bearer {token}"}
    assert (await ask(local, "GET", "/v2/", headers=headers))[0].status == 200
    sent = {"headers": basic("0000000e")}
    await refusal(local, "GET", "/v2/token", 401, "UNAUTHORIZED", **sent)


async def test_nobody_on_loopback_takes_all_places(
    guarded: Served, local: Client, blobs: FakeBlobs
) -> None:
    path = f"/v2/web/blobs/{await blobs.put(LAYER_1)}"
    for _ in range(SETTINGS.streams_max // 2):
        assert guarded.shared.shares.take(Lane.IMAGES, "", is_operator=False) is None
    await refusal(local, "GET", path, 429, "TOOMANYREQUESTS")
    sent = {"headers": bearer(IDS["viewer"])}
    assert (await ask(guarded.client, "GET", path, **sent))[0].status == 200


async def test_pages_of_others_reach_no_port(local: Client) -> None:
    for headers, status in (
        ({"Host": "evil.example"}, 421),
        ({"Origin": "http://evil.example"}, 403),
    ):
        sent = {"headers": headers}
        await refusal(local, "GET", "/v2/_catalog", status, "DENIED", **sent)


async def test_a_removed_token_ends_its_transfer(
    guarded: Served, blobs: FakeBlobs, tmp_path: Path
) -> None:
    sent, id_ = bearer(IDS["deployer"]), IDS["deployer"]
    begun, _ = await ask(guarded.client, "POST", "/v2/web/blobs/uploads/", headers=sent)

    async def goes_on() -> AsyncIterator[bytes]:
        yield b"x" * PIECE_BYTES
        await until(lambda: any(len(one) for one in blobs.uploads.values()))
        guarded.world.do(c.RemoveToken(id_))
        yield b"x" * PIECE_BYTES

    place = begun.headers["Location"]
    await refusal(guarded.client, "PATCH", place, 401, "UNAUTHORIZED", data=goes_on(), headers=sent)
    assert [len(one) for one in blobs.uploads.values()] == [PIECE_BYTES]


async def test_transfers_have_places_of_their_own(blobs: FakeBlobs) -> None:
    few = msgspec.structs.replace(SETTINGS, streams_max=2, requests_max=1)
    async with served(blobs=blobs, settings=few) as api:
        taken = [api.shared.shares.take(Lane.IMAGES, "", is_operator=True) for _ in range(2)]
        assert taken == [None, None]
        path = f"/v2/web/blobs/{digest_of(b'')}"
        await refusal(api.client, "GET", path, 429, "TOOMANYREQUESTS")
        assert (await ask(api.client, "GET", "/v2/"))[0].status == 200


async def test_without_blobs_there_is_a_sentence() -> None:
    async with served() as api:
        message = await refusal(api.client, "GET", "/v2/web/manifests/1", 503, "UNAVAILABLE")
        assert message == "this node does not store images"


async def test_what_is_no_route_and_what_is_docker_s_own_image_type(api: Served) -> None:
    await refusal(api.client, "GET", "/v2/web/nothing", 404, "UNSUPPORTED")
    await refusal(api.client, "POST", "/v2/_catalog", 405, "UNSUPPORTED")
    plain = image(LAYER_1)
    docker = Image(plain.data.replace(plain.type.encode(), DOCKER_IMAGE.encode()), DOCKER_IMAGE)
    docker.blobs = plain.blobs
    assert (await push(api.client, "web", "1", docker)).status == 201
    got, _ = await ask(api.client, "GET", "/v2/web/manifests/1")
    assert got.headers["Content-Type"] == DOCKER_IMAGE
