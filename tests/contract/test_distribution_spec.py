"""What the distribution specification asks of a registry, in its order: pull, push, content discovery,
content management. The numbers are those of its endpoints and error codes.

Source: opencontainers/distribution-spec v1.1.1, spec.md and conformance/.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import ClientResponse

from cube.model.images.manifests import OCI_INDEX
from cube.model.images.repository import digest_of
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import served
from tests.support.pushing import Client, Image, image, index, push, push_blob, put_manifest

NAME, OTHER = "conformance/repo1", "conformance/repo2"
LAYER = b"a layer of the tests"
CHUNKS = (b"the first chunk", b"the second one")
BLOB = b"".join(CHUNKS)
MISSING = f"sha256:{'0' * 64}"
IMAGE = image(LAYER)
BYTES = {"Content-Type": "application/octet-stream"}


@pytest.fixture
async def registry() -> AsyncIterator[Client]:
    """It has IMAGE, as `tagtest0`."""
    async with served(blobs=FakeBlobs()) as found:
        assert (await push(found.client, NAME, "tagtest0", IMAGE)).status == 201
        yield found.client


async def ask(client: Client, method: str, path: str, **sent: Any) -> tuple[ClientResponse, bytes]:
    where = path if path.startswith("/") else f"/v2/{NAME}/{path}"
    async with client.request(method, where, **sent) as answer:
        return answer, await answer.read()


async def status(client: Client, method: str, path: str, **sent: Any) -> int:
    return (await ask(client, method, path, **sent))[0].status


def codes(body: bytes) -> list[str]:
    return [error["code"] for error in json.loads(body)["errors"]]


# 1. Pull


async def test_end_1_says_that_this_is_a_registry(registry: Client) -> None:
    assert await status(registry, "GET", "/v2/") == 200


async def test_end_2_blobs(registry: Client) -> None:
    there, missing = f"blobs/{digest_of(LAYER)}", f"blobs/{MISSING}"
    assert await status(registry, "HEAD", missing) == 404
    head, _ = await ask(registry, "HEAD", there)
    assert (head.status, head.headers["Content-Length"]) == (200, str(len(LAYER)))
    assert head.headers["Docker-Content-Digest"] == digest_of(LAYER)
    answer, body = await ask(registry, "GET", missing)
    assert (answer.status, codes(body)) == (404, ["BLOB_UNKNOWN"])  # code-1
    answer, body = await ask(registry, "GET", there)
    assert (answer.status, body) == (200, LAYER)
    assert answer.headers["Docker-Content-Digest"] == digest_of(LAYER)


async def test_end_2_a_part_of_a_blob(registry: Client) -> None:
    there = f"blobs/{digest_of(LAYER)}"
    answer, body = await ask(registry, "GET", there, headers={"Range": "bytes=2-5"})
    assert (answer.status, body) == (206, LAYER[2:6])
    assert answer.headers["Content-Range"] == f"bytes 2-5/{len(LAYER)}"
    assert await status(registry, "GET", there, headers={"Range": "bytes=999-"}) == 416


async def test_end_3_manifests(registry: Client) -> None:
    for method in ("HEAD", "GET"):
        assert await status(registry, method, "manifests/.INVALID_MANIFEST_NAME") in (400, 404)
        assert await status(registry, method, f"manifests/{MISSING}") == 404
        for reference in ("tagtest0", IMAGE.digest):
            answer, body = await ask(registry, method, f"manifests/{reference}")
            assert (answer.status, answer.headers["Docker-Content-Digest"]) == (200, IMAGE.digest)
            assert answer.headers["Content-Length"] == str(len(IMAGE.data))
            assert body == (IMAGE.data if method == "GET" else b"")
    _, body = await ask(registry, "GET", "manifests/unknown")
    assert codes(body) == ["MANIFEST_UNKNOWN"]  # code-7
    _, body = await ask(registry, "GET", "/v2/unknown/manifests/1")
    assert codes(body) == ["NAME_UNKNOWN"]  # code-9


async def test_400_has_a_body_as_the_specification_words_it(registry: Client) -> None:
    wrong = f"manifests/sha256:{'b' * 64}"
    sent = {"data": b"blablabla", "headers": {"Content-Type": IMAGE.type}}
    answer, body = await ask(registry, "PUT", wrong, **sent)
    assert (answer.status, codes(body)) == (400, ["DIGEST_INVALID"])  # code-4
    answer, body = await ask(registry, "PUT", "manifests/1", **sent)
    assert (answer.status, codes(body)) == (400, ["MANIFEST_INVALID"])  # code-6
    answer, body = await ask(registry, "GET", "/v2/NAME/manifests/1")
    assert (answer.status, codes(body)) == (400, ["NAME_INVALID"])  # code-8


# 2. Push


async def begin(client: Client, query: str = "") -> str:
    answer, _ = await ask(client, "POST", f"blobs/uploads/{query}", headers={"Content-Length": "0"})
    assert answer.status == 202
    return answer.headers["Location"]


async def test_end_4a_5_6_a_streamed_upload(registry: Client) -> None:
    place = await begin(registry)
    answer, _ = await ask(registry, "PATCH", place, data=BLOB, headers=BYTES)
    assert answer.status == 202
    place = f"{answer.headers['Location']}?digest={digest_of(BLOB)}"
    made, _ = await ask(registry, "PUT", place, headers=BYTES)
    assert made.status == 201
    assert (await ask(registry, "GET", made.headers["Location"]))[1] == BLOB


async def test_end_4a_6_a_monolithic_upload(registry: Client) -> None:
    assert await status(registry, "GET", f"blobs/{digest_of(BLOB)}") == 404
    place = f"{await begin(registry)}?digest={digest_of(BLOB)}"
    made, _ = await ask(registry, "PUT", place, data=BLOB, headers=BYTES)
    assert made.status == 201
    assert (await ask(registry, "GET", made.headers["Location"]))[1] == BLOB


async def test_end_4b_an_upload_in_one_request(registry: Client) -> None:
    path = f"blobs/uploads/?digest={digest_of(BLOB)}"
    made, _ = await ask(registry, "POST", path, data=BLOB, headers=BYTES)
    assert made.status == 201
    assert (await ask(registry, "GET", made.headers["Location"]))[1] == BLOB


async def test_end_4c_another_algorithm_is_refused(registry: Client) -> None:
    assert await status(registry, "POST", "blobs/uploads/?digest-algorithm=sha512") == 400


async def send_chunk(client: Client, place: str, number: int) -> ClientResponse:
    first = 0 if number == 0 else len(CHUNKS[0])
    range_ = f"{first}-{first + len(CHUNKS[number]) - 1}"
    headers = {**BYTES, "Content-Range": range_}
    return (await ask(client, "PATCH", place, data=CHUNKS[number], headers=headers))[0]


async def test_end_5_13_an_upload_in_chunks(registry: Client) -> None:
    place = await begin(registry)
    assert (await send_chunk(registry, place, 1)).status == 416  # out of order
    first = await send_chunk(registry, place, 0)
    after_first = f"0-{len(CHUNKS[0]) - 1}"
    assert (first.status, first.headers["Range"]) == (202, after_first)
    assert (await send_chunk(registry, place, 0)).status == 416  # once more
    where, _ = await ask(registry, "GET", place)
    assert (where.status, where.headers["Range"]) == (204, after_first)
    second = await send_chunk(registry, where.headers["Location"], 1)
    assert (second.status, second.headers["Range"]) == (202, f"0-{len(BLOB) - 1}")
    place = f"{second.headers['Location']}?digest={digest_of(BLOB)}"
    assert await status(registry, "PUT", place) == 201
    assert (await ask(registry, "GET", f"blobs/{digest_of(BLOB)}"))[1] == BLOB


async def test_end_6_the_last_chunk_may_come_with_the_end(registry: Client) -> None:
    place = await begin(registry)
    await send_chunk(registry, place, 0)
    end = f"{place}?digest={digest_of(BLOB)}"
    headers = {**BYTES, "Content-Range": "0-13"}
    assert await status(registry, "PUT", end, data=CHUNKS[1], headers=headers) == 416
    headers["Content-Range"] = f"{len(CHUNKS[0])}-{len(BLOB) - 1}"
    assert await status(registry, "PUT", end, data=CHUNKS[1], headers=headers) == 201


async def test_end_14_an_upload_is_cancelled(registry: Client) -> None:
    place = await begin(registry)
    assert await status(registry, "DELETE", place) == 204
    answer, body = await ask(registry, "GET", place)
    assert (answer.status, codes(body)) == (404, ["BLOB_UPLOAD_UNKNOWN"])  # code-3


async def test_end_11_a_blob_of_another_repository(registry: Client) -> None:
    uploads = f"/v2/{OTHER}/blobs/uploads/"
    assert await status(registry, "POST", f"{uploads}?mount={MISSING}") == 202
    assert await status(registry, "POST", f"{uploads}?mount={MISSING}&from={NAME}") == 202
    for source in ("", f"&from={NAME}"):
        made, _ = await ask(registry, "POST", f"{uploads}?mount={digest_of(LAYER)}{source}")
        assert made.status == 201
        assert made.headers["Location"] == f"/v2/{OTHER}/blobs/{digest_of(LAYER)}"
        assert (await ask(registry, "GET", made.headers["Location"]))[1] == LAYER


async def test_end_7a_manifests(registry: Client) -> None:
    for number in range(4):
        answer = await put_manifest(registry, NAME, f"test{number}", IMAGE)
        assert answer.status == 201
        assert await status(registry, "GET", answer.headers["Location"]) == 200
    bare = image()
    await push_blob(registry, NAME, bare.blobs[0])
    assert (await put_manifest(registry, NAME, bare.digest, bare)).status == 201
    partial = image(b"nobody has this")
    sent = {"data": partial.data, "headers": {"Content-Type": partial.type}}
    answer, body = await ask(registry, "PUT", "manifests/partial", **sent)
    assert (answer.status, codes(body)) == (404, ["MANIFEST_BLOB_UNKNOWN"])  # code-5


# 3. Content discovery


async def tags(client: Client, query: str = "") -> tuple[list[str], str]:
    """And the way to more."""
    answer, body = await ask(client, "GET", f"tags/list{query}")
    assert answer.status == 200
    found = json.loads(body)
    assert found["name"] == NAME
    return found["tags"], answer.headers.get("Link", "")


async def test_end_8a_8b_tags(registry: Client) -> None:
    for tag in ("b", "B", "a", "1"):
        await put_manifest(registry, NAME, tag, IMAGE)
    everything = ["1", "B", "a", "b", "tagtest0"]
    assert await tags(registry) == (everything, "")
    page, link = await tags(registry, "?n=2")
    assert page == everything[:2]
    assert link == f'</v2/{NAME}/tags/list?n=2&last=B>; rel="next"'
    assert await tags(registry, "?n=3&last=B") == (everything[2:], "")
    assert await tags(registry, "?last=b") == (["tagtest0"], "")
    assert await tags(registry, "?n=0") == ([], "")
    assert await status(registry, "GET", "tags/list?n=x") == 400
    assert await status(registry, "GET", "/v2/unknown/tags/list") == 404
    _, body = await ask(registry, "GET", "/v2/_catalog?n=1")
    assert json.loads(body) == {"repositories": [NAME]}


async def referrers(client: Client, subject: str, query: str = "") -> tuple[Any, ClientResponse]:
    answer, body = await ask(client, "GET", f"referrers/{subject}{query}")
    assert (answer.status, answer.headers["Content-Type"]) == (200, OCI_INDEX)
    return json.loads(body)["manifests"], answer


def about(subject: Image, **more: Any) -> dict[str, Any]:
    return {"subject": subject.descriptor(), **more}


async def test_end_12a_12b_referrers(registry: Client) -> None:
    assert (await referrers(registry, MISSING))[0] == []
    later = image(b"pushed after what is about it")
    signature = image(**about(IMAGE, artifactType="a/signature", annotations={"by": "me"}))
    plain, whole = image(**about(IMAGE)), index(**about(IMAGE))
    early = image(**about(later))
    for number, pushed in enumerate((signature, plain, whole, early)):
        answer = await push(registry, NAME, f"r{number}", pushed)
        subject = later if pushed is early else IMAGE
        assert (answer.status, answer.headers["OCI-Subject"]) == (201, subject.digest)
    found, _ = await referrers(registry, IMAGE.digest)
    config = "application/vnd.oci.image.config.v1+json"
    assert sorted(found, key=str) == sorted(
        [
            signature.descriptor(artifactType="a/signature", annotations={"by": "me"}),
            plain.descriptor(artifactType=config),
            whole.descriptor(),
        ],
        key=str,
    )
    found, answer = await referrers(registry, IMAGE.digest, "?artifactType=a/signature")
    assert [one["digest"] for one in found] == [signature.digest]
    assert answer.headers["OCI-Filters-Applied"] == "artifactType"
    assert [one["digest"] for one in (await referrers(registry, later.digest))[0]] == [early.digest]
    assert await status(registry, "GET", "referrers/sha256:x") == 400


async def test_end_12a_more_referrers_than_one_answer_has(
    registry: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.api.registry.manifests.REFERRERS_MAX", 2)
    pushed = {
        image(**about(IMAGE, artifactType=f"a/{number}")).digest: number for number in range(5)
    }
    for number in range(5):
        await push(registry, NAME, f"r{number}", image(**about(IMAGE, artifactType=f"a/{number}")))
    seen: list[str] = []
    path = f"referrers/{IMAGE.digest}"
    while path:
        answer, body = await ask(registry, "GET", path)
        seen += [one["digest"] for one in json.loads(body)["manifests"]]
        path = answer.headers.get("Link", "").partition(">")[0].removeprefix("<")
    assert seen == sorted(pushed)


# 4. Content management


async def test_end_9_a_tag_is_deleted(registry: Client) -> None:
    await put_manifest(registry, NAME, "another", IMAGE)
    assert await status(registry, "DELETE", "manifests/another") == 202
    assert await status(registry, "GET", "manifests/another") == 404
    assert await status(registry, "GET", f"manifests/{IMAGE.digest}") == 200
    assert (await tags(registry))[0] == ["tagtest0"]


async def test_end_9_a_manifest_is_deleted_with_its_tags(registry: Client) -> None:
    await push(registry, NAME, "stays", image(b"another layer"))
    assert await status(registry, "DELETE", f"manifests/{IMAGE.digest}") == 202
    for reference in (IMAGE.digest, "tagtest0"):
        assert await status(registry, "GET", f"manifests/{reference}") == 404
    assert (await tags(registry))[0] == ["stays"]
    assert await status(registry, "DELETE", f"manifests/{IMAGE.digest}") == 404


async def test_end_10_blobs_are_not_deleted_on_request(registry: Client) -> None:
    answer, body = await ask(registry, "DELETE", f"blobs/{digest_of(LAYER)}")
    assert (answer.status, codes(body)) == (405, ["UNSUPPORTED"])  # code-13
