"""Tests for the registry's conformance to the OCI distribution specification.

They follow the specification's order: pull, push, content discovery and content management. They
cover its endpoints end-1 to end-14. The numbers in comments (code-N) are its error codes.

Source: opencontainers/distribution-spec v1.1.1, spec.md and conformance/.
"""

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
    """Yield a client of a registry that has IMAGE under the tag `tagtest0`."""
    async with served(blobs=FakeBlobs()) as found:
        assert (await push(found.client, NAME, "tagtest0", IMAGE)).status == 201
        yield found.client


async def send_request(
    client: Client, method: str, path: str, **sent: Any
) -> tuple[ClientResponse, bytes]:
    where = path if path.startswith("/") else f"/v2/{NAME}/{path}"
    async with client.request(method, where, **sent) as response:
        return response, await response.read()


async def status(client: Client, method: str, path: str, **sent: Any) -> int:
    return (await send_request(client, method, path, **sent))[0].status


def codes(body: bytes) -> list[str]:
    return [error["code"] for error in json.loads(body)["errors"]]


# 1. Pull


async def test_api_version_check_identifies_server_as_registry(registry: Client) -> None:
    assert await status(registry, "GET", "/v2/") == 200


async def test_blob_is_pulled_by_digest(registry: Client) -> None:
    present, missing = f"blobs/{digest_of(LAYER)}", f"blobs/{MISSING}"
    assert await status(registry, "HEAD", missing) == 404
    head, _ = await send_request(registry, "HEAD", present)
    assert (head.status, head.headers["Content-Length"]) == (200, str(len(LAYER)))
    assert head.headers["Docker-Content-Digest"] == digest_of(LAYER)
    response, body = await send_request(registry, "GET", missing)
    assert (response.status, codes(body)) == (404, ["BLOB_UNKNOWN"])  # OCI error code-1
    response, body = await send_request(registry, "GET", present)
    assert (response.status, body) == (200, LAYER)
    assert response.headers["Docker-Content-Digest"] == digest_of(LAYER)


async def test_range_request_returns_part_of_blob(registry: Client) -> None:
    present = f"blobs/{digest_of(LAYER)}"
    response, body = await send_request(registry, "GET", present, headers={"Range": "bytes=2-5"})
    assert (response.status, body) == (206, LAYER[2:6])
    assert response.headers["Content-Range"] == f"bytes 2-5/{len(LAYER)}"
    assert await status(registry, "GET", present, headers={"Range": "bytes=999-"}) == 416


async def test_manifest_is_pulled_by_tag_or_digest(registry: Client) -> None:
    for method in ("HEAD", "GET"):
        assert await status(registry, method, "manifests/.INVALID_MANIFEST_NAME") in (400, 404)
        assert await status(registry, method, f"manifests/{MISSING}") == 404
        for reference in ("tagtest0", IMAGE.digest):
            response, body = await send_request(registry, method, f"manifests/{reference}")
            assert (response.status, response.headers["Docker-Content-Digest"]) == (
                200,
                IMAGE.digest,
            )
            assert response.headers["Content-Length"] == str(len(IMAGE.data))
            assert body == (IMAGE.data if method == "GET" else b"")
    _, body = await send_request(registry, "GET", "manifests/unknown")
    assert codes(body) == ["MANIFEST_UNKNOWN"]  # OCI error code-7
    _, body = await send_request(registry, "GET", "/v2/unknown/manifests/1")
    assert codes(body) == ["NAME_UNKNOWN"]  # OCI error code-9


async def test_body_of_http_400_response_contains_oci_error_code(registry: Client) -> None:
    wrong = f"manifests/sha256:{'b' * 64}"
    sent = {"data": b"blablabla", "headers": {"Content-Type": IMAGE.type}}
    response, body = await send_request(registry, "PUT", wrong, **sent)
    assert (response.status, codes(body)) == (400, ["DIGEST_INVALID"])  # OCI error code-4
    response, body = await send_request(registry, "PUT", "manifests/1", **sent)
    assert (response.status, codes(body)) == (400, ["MANIFEST_INVALID"])  # OCI error code-6
    response, body = await send_request(registry, "GET", "/v2/NAME/manifests/1")
    assert (response.status, codes(body)) == (400, ["NAME_INVALID"])  # OCI error code-8


# 2. Push


async def start_upload(client: Client, query: str = "") -> str:
    response, _ = await send_request(
        client, "POST", f"blobs/uploads/{query}", headers={"Content-Length": "0"}
    )
    assert response.status == 202
    return response.headers["Location"]


async def test_streamed_blob_upload_succeeds(registry: Client) -> None:
    location = await start_upload(registry)
    response, _ = await send_request(registry, "PATCH", location, data=BLOB, headers=BYTES)
    assert response.status == 202
    location = f"{response.headers['Location']}?digest={digest_of(BLOB)}"
    created, _ = await send_request(registry, "PUT", location, headers=BYTES)
    assert created.status == 201
    assert (await send_request(registry, "GET", created.headers["Location"]))[1] == BLOB


async def test_blob_can_be_uploaded_with_post_followed_by_single_put(registry: Client) -> None:
    assert await status(registry, "GET", f"blobs/{digest_of(BLOB)}") == 404
    location = f"{await start_upload(registry)}?digest={digest_of(BLOB)}"
    created, _ = await send_request(registry, "PUT", location, data=BLOB, headers=BYTES)
    assert created.status == 201
    assert (await send_request(registry, "GET", created.headers["Location"]))[1] == BLOB


async def test_blob_upload_in_single_post_succeeds(registry: Client) -> None:
    path = f"blobs/uploads/?digest={digest_of(BLOB)}"
    created, _ = await send_request(registry, "POST", path, data=BLOB, headers=BYTES)
    assert created.status == 201
    assert (await send_request(registry, "GET", created.headers["Location"]))[1] == BLOB


async def test_upload_with_unsupported_digest_algorithm_is_rejected(registry: Client) -> None:
    assert await status(registry, "POST", "blobs/uploads/?digest-algorithm=sha512") == 400


async def send_chunk(client: Client, location: str, number: int) -> ClientResponse:
    first = 0 if number == 0 else len(CHUNKS[0])
    range_ = f"{first}-{first + len(CHUNKS[number]) - 1}"
    headers = {**BYTES, "Content-Range": range_}
    return (await send_request(client, "PATCH", location, data=CHUNKS[number], headers=headers))[0]


async def test_chunked_upload_accepts_chunks_only_in_order(
    registry: Client,
) -> None:
    location = await start_upload(registry)
    # this chunk is sent out of order
    assert (await send_chunk(registry, location, 1)).status == 416
    first = await send_chunk(registry, location, 0)
    after_first = f"0-{len(CHUNKS[0]) - 1}"
    assert (first.status, first.headers["Range"]) == (202, after_first)
    # this chunk has already been sent
    assert (await send_chunk(registry, location, 0)).status == 416
    where, _ = await send_request(registry, "GET", location)
    assert (where.status, where.headers["Range"]) == (204, after_first)
    second = await send_chunk(registry, where.headers["Location"], 1)
    assert (second.status, second.headers["Range"]) == (202, f"0-{len(BLOB) - 1}")
    location = f"{second.headers['Location']}?digest={digest_of(BLOB)}"
    assert await status(registry, "PUT", location) == 201
    assert (await send_request(registry, "GET", f"blobs/{digest_of(BLOB)}"))[1] == BLOB


async def test_final_request_of_upload_may_include_last_chunk(registry: Client) -> None:
    location = await start_upload(registry)
    await send_chunk(registry, location, 0)
    end = f"{location}?digest={digest_of(BLOB)}"
    headers = {**BYTES, "Content-Range": "0-13"}
    assert await status(registry, "PUT", end, data=CHUNKS[1], headers=headers) == 416
    headers["Content-Range"] = f"{len(CHUNKS[0])}-{len(BLOB) - 1}"
    assert await status(registry, "PUT", end, data=CHUNKS[1], headers=headers) == 201


async def test_blob_upload_can_be_cancelled(registry: Client) -> None:
    location = await start_upload(registry)
    assert await status(registry, "DELETE", location) == 204
    response, body = await send_request(registry, "GET", location)
    assert (response.status, codes(body)) == (404, ["BLOB_UPLOAD_UNKNOWN"])  # OCI error code-3


async def test_blob_can_be_mounted_from_another_repository(registry: Client) -> None:
    uploads = f"/v2/{OTHER}/blobs/uploads/"
    assert await status(registry, "POST", f"{uploads}?mount={MISSING}") == 202
    assert await status(registry, "POST", f"{uploads}?mount={MISSING}&from={NAME}") == 202
    for source in ("", f"&from={NAME}"):
        created, _ = await send_request(
            registry, "POST", f"{uploads}?mount={digest_of(LAYER)}{source}"
        )
        assert created.status == 201
        assert created.headers["Location"] == f"/v2/{OTHER}/blobs/{digest_of(LAYER)}"
        assert (await send_request(registry, "GET", created.headers["Location"]))[1] == LAYER


async def test_manifest_push_succeeds_only_if_its_blobs_exist(
    registry: Client,
) -> None:
    for number in range(4):
        response = await put_manifest(registry, NAME, f"test{number}", IMAGE)
        assert response.status == 201
        assert await status(registry, "GET", response.headers["Location"]) == 200
    bare = image()
    await push_blob(registry, NAME, bare.blobs[0])
    assert (await put_manifest(registry, NAME, bare.digest, bare)).status == 201
    partial = image(b"nobody has this")
    sent = {"data": partial.data, "headers": {"Content-Type": partial.type}}
    response, body = await send_request(registry, "PUT", "manifests/partial", **sent)
    assert (response.status, codes(body)) == (404, ["MANIFEST_BLOB_UNKNOWN"])  # OCI error code-5


# 3. Content discovery


async def tags(client: Client, query: str = "") -> tuple[list[str], str]:
    """Return one page of tags and the Link header that points to the next page."""
    response, body = await send_request(client, "GET", f"tags/list{query}")
    assert response.status == 200
    found = json.loads(body)
    assert found["name"] == NAME
    return found["tags"], response.headers.get("Link", "")


async def test_tag_list_is_sorted_and_paginated(registry: Client) -> None:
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
    _, body = await send_request(registry, "GET", "/v2/_catalog?n=1")
    assert json.loads(body) == {"repositories": [NAME]}


async def referrers(client: Client, subject: str, query: str = "") -> tuple[Any, ClientResponse]:
    response, body = await send_request(client, "GET", f"referrers/{subject}{query}")
    assert (response.status, response.headers["Content-Type"]) == (200, OCI_INDEX)
    return json.loads(body)["manifests"], response


def about(subject: Image, **more: Any) -> dict[str, Any]:
    return {"subject": subject.descriptor(), **more}


async def test_referrers_of_manifest_are_listed_and_filtered(registry: Client) -> None:
    assert (await referrers(registry, MISSING))[0] == []
    later = image(b"pushed after what is about it")
    signature = image(**about(IMAGE, artifactType="a/signature", annotations={"by": "me"}))
    plain, whole = image(**about(IMAGE)), index(**about(IMAGE))
    early = image(**about(later))
    for number, pushed in enumerate((signature, plain, whole, early)):
        response = await push(registry, NAME, f"r{number}", pushed)
        subject = later if pushed is early else IMAGE
        assert (response.status, response.headers["OCI-Subject"]) == (201, subject.digest)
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
    found, response = await referrers(registry, IMAGE.digest, "?artifactType=a/signature")
    assert [entry["digest"] for entry in found] == [signature.digest]
    assert response.headers["OCI-Filters-Applied"] == "artifactType"
    assert [entry["digest"] for entry in (await referrers(registry, later.digest))[0]] == [
        early.digest
    ]
    assert await status(registry, "GET", "referrers/sha256:x") == 400


async def test_long_referrers_list_is_paginated(
    registry: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.api.registry.manifests.REFERRERS_MAX", 2)
    pushed = {
        image(**about(IMAGE, artifactType=f"a/{number}")).digest: number for number in range(5)
    }
    for number in range(5):
        await push(registry, NAME, f"r{number}", image(**about(IMAGE, artifactType=f"a/{number}")))
    digests: list[str] = []
    path = f"referrers/{IMAGE.digest}"
    while path:
        response, body = await send_request(registry, "GET", path)
        digests += [entry["digest"] for entry in json.loads(body)["manifests"]]
        path = response.headers.get("Link", "").partition(">")[0].removeprefix("<")
    assert digests == sorted(pushed)


# 4. Content management


async def test_deleting_tag_keeps_manifest(registry: Client) -> None:
    await put_manifest(registry, NAME, "another", IMAGE)
    assert await status(registry, "DELETE", "manifests/another") == 202
    assert await status(registry, "GET", "manifests/another") == 404
    assert await status(registry, "GET", f"manifests/{IMAGE.digest}") == 200
    assert (await tags(registry))[0] == ["tagtest0"]


async def test_deleting_manifest_deletes_its_tags(registry: Client) -> None:
    await push(registry, NAME, "stays", image(b"another layer"))
    assert await status(registry, "DELETE", f"manifests/{IMAGE.digest}") == 202
    for reference in (IMAGE.digest, "tagtest0"):
        assert await status(registry, "GET", f"manifests/{reference}") == 404
    assert (await tags(registry))[0] == ["stays"]
    assert await status(registry, "DELETE", f"manifests/{IMAGE.digest}") == 404


async def test_blob_deletion_is_unsupported(registry: Client) -> None:
    response, body = await send_request(registry, "DELETE", f"blobs/{digest_of(LAYER)}")
    assert (response.status, codes(body)) == (405, ["UNSUPPORTED"])  # OCI error code-13
