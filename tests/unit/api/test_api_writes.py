"""Tests for API writes: status codes, preconditions, idempotency, outages and bad requests."""

import asyncio
import contextlib
import http.client
import io
from typing import Any

import msgspec
import pytest

from cube.jobfile.render import render
from cube.model import commands as c
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.lifecycle import Desired, NodeStatus
from tests.fakes.served import SETTINGS, Served, read, served
from tests.support.builders import TERM, World, job_spec

Json = Any

HELLO = b"""
name = "hello"
type = "service"
[groups.web]
count = 2
driver = "process"
command = ["true"]
[groups.web.ports.http]
"""
TREE: Json = {
    "name": "hello",
    "type": "service",
    "groups": {
        "web": {"count": 2, "driver": "process", "command": ["true"], "ports": {"http": {}}}
    },
}
TOML = {"Content-Type": "application/toml"}


async def submit(api: Served, status: int, data: bytes = HELLO, **headers: str) -> Json:
    sent = {**TOML, **{name.replace("_", "-"): value for name, value in headers.items()}}
    async with api.client.post("/v1/jobs", data=data, headers=sent) as response:
        return await read(response, status)


async def test_submitting_a_job_creates_it_and_resubmitting_updates_it_only_if_changed() -> None:
    async with served() as api:
        created = await submit(api, 201)
        assert created == {
            "name": "hello", "version": 1, "changed": True, "deployment_id": "hello.v1",
            "index": api.world.state.index, "warnings": [], "operation_id": None, "known_notes": [],
            "data_advice": "",
        }  # fmt: skip
        again = await submit(api, 200)
        assert (again["version"], again["changed"]) == (1, False)
        async with api.client.post("/v1/jobs", json=TREE) as response:
            same: Json = await read(response, 200)
        assert same["changed"] is False
        changed = await submit(api, 200, HELLO.replace(b"count = 2", b"count = 3"))
        assert (changed["version"], changed["changed"]) == (2, True)
        versions: Json = await api.get("/v1/jobs/hello/versions")
        assert [v["version"] for v in versions["items"]] == [1, 2]
        assert versions["items"][1]["spec"]["groups"]["web"]["count"] == 3


async def test_unsupported_job_setting_returns_a_warning() -> None:
    async with served() as api:
        port = b"target = 8080\n"
        answer = await submit(api, 201, HELLO + port)
        assert len(answer["warnings"]) == 1
        assert "groups.web.ports.http.target" in answer["warnings"][0]


async def test_validating_a_job_does_not_change_state() -> None:
    async with served() as api:
        before = api.world.state
        async with api.client.post("/v1/jobs/validate", data=HELLO, headers=TOML) as response:
            found: Json = await read(response)
        assert found["valid"] is True and found["name"] == "hello"
        assert found["spec"]["groups"]["web"]["restart"]["policy"] == "always"
        assert api.world.state is before
        await api.problem("POST", "/v1/jobs/validate", 422, json={"name": "x"})


async def test_write_is_rejected_when_its_etag_precondition_fails() -> None:
    async with served() as api:
        await submit(api, 412, If_Match='"1"')
        await submit(api, 201, If_None_Match="*")
        await submit(api, 412, If_None_Match="*")
        async with api.client.get("/v1/jobs/hello") as response:
            etag = response.headers["ETag"]
        await submit(api, 412, HELLO.replace(b"2", b"4"), If_Match='"7"')
        await submit(api, 200, HELLO.replace(b"2", b"4"), If_Match=etag)
        body = {"group": "web", "count": 1}
        path = "/v1/jobs/hello/scale"
        await api.problem("POST", path, 412, json=body, headers={"If-Match": '"1"'})
        async with api.client.post(path, json=body, headers={"If-Match": '"2"'}) as response:
            assert response.status == 200
        for bad in ({"If-Match": "3"}, {"If-None-Match": '"3"'}, {"If-Match": '"0"'}):
            await api.problem("POST", path, 400, json=body, headers=bad)
        await api.problem("DELETE", "/v1/jobs/hello", 400, headers={"If-Match": '"3"'})


async def test_idempotency_key_deduplicates_retries_and_rejects_a_different_body() -> None:
    async with served() as api:
        first = await submit(api, 201, Idempotency_Key="k1")
        again = await submit(api, 201, Idempotency_Key="k1")
        assert again == first
        problem = await submit(api, 409, HELLO.replace(b"2", b"3"), Idempotency_Key="k1")
        assert problem["code"] == "key_reused"
        body = {"group": "web", "count": 7}
        # reusing the idempotency key on another path counts as a separate request
        headers = {"Idempotency-Key": "k1"}
        async with api.client.post("/v1/jobs/hello/scale", json=body, headers=headers) as response:
            assert response.status == 200
        async with api.client.delete("/v1/jobs/hello", headers=headers) as response:
            assert response.status == 202
        async with api.client.delete("/v1/jobs/hello", headers=headers) as response:
            assert response.status == 202
        await api.problem("DELETE", "/v1/jobs/hello", 404)
        bad = {"Idempotency-Key": "k" * 129}
        await api.problem("POST", "/v1/jobs", 400, data=HELLO, headers={**TOML, **bad})


async def test_retried_delete_with_idempotency_key_returns_original_response() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec(), "n2")
        headers = {"Idempotency-Key": "a"}
        async with api.client.delete(f"/v1/tasks/{task.id}", headers=headers) as response:
            first: Json = await read(response, 202)
        assert first["changed"] is True
        node_id = api.world.state.node_names["n2"]
        api.world.do(c.SetNodeStatus(TERM, node_id, NodeStatus.DOWN))
        async with api.client.delete(f"/v1/nodes/{node_id}", headers=headers) as response:
            await read(response, 200)
        assert task.id not in api.world.state.tasks
        for path, status in ((f"/v1/nodes/{node_id}", 200), (f"/v1/tasks/{task.id}", 202)):
            async with api.client.delete(path, headers=headers) as response:
                again: Json = await read(response, status)
            assert again["changed"] is True
            await api.problem("DELETE", path, 404)


async def test_job_can_be_stopped_started_and_scaled() -> None:
    async with served() as api:
        api.world.running(job_spec(web={"count": 2}))
        async with api.client.post("/v1/jobs/shop/stop") as response:
            stopped: Json = await read(response)
        assert (stopped["name"], stopped["changed"], stopped["version"]) == ("shop", True, 1)
        job: Json = await api.get("/v1/jobs/shop")
        assert job["status"] == "stopping"
        async with api.client.post("/v1/jobs/shop/stop", json={}) as response:
            assert (await response.json())["changed"] is False
        async with api.client.post("/v1/jobs/shop/start") as response:
            assert (await response.json())["changed"] is True
        async with api.client.post("/v1/jobs/shop/scale", json={"group": "web", "count": 5}) as r:
            scaled: Json = await read(r)
        assert (scaled["version"], scaled["changed"], scaled["deployment_id"]) == (
            2, True, "shop.v2",
        )  # fmt: skip
        for verb in ("stop", "start"):
            await api.problem("POST", f"/v1/jobs/none/{verb}", 404)
        for body, status in (
            ({"group": "api", "count": 1}, 404),
            ({"group": "web", "count": -1}, 422),
            ({"group": "web", "count": 10**9}, 422),
            ({"group": "web", "count": "3"}, 422),
            ({"group": "web"}, 422),
            ({"group": "web", "count": 1, "cuont": 2}, 422),
        ):
            await api.problem("POST", "/v1/jobs/shop/scale", status, json=body)


async def test_deleting_a_task_stops_it_but_deleting_an_unplaced_task_returns_409() -> None:
    async with served() as api:
        [task] = api.world.running(job_spec(web={"count": 1}))
        async with api.client.delete("/v1/tasks/shop.web.0") as response:
            stopped: Json = await read(response, 202)
        assert (stopped["id"], stopped["changed"]) == (task.id, True)
        assert api.world.state.tasks[task.id].desired is Desired.STOP
        api.world.submit(job_spec("other"))
        problem = await api.problem("DELETE", "/v1/tasks/other.web.0", 409)
        assert "is not assigned to a node yet" in str(problem["detail"])


async def test_node_can_be_drained_cordoned_and_labelled() -> None:
    async with served() as api:
        for path, body in (
            ("drain", {"deadline": "5m"}),
            ("eligibility", {"eligible": False}),
            ("labels", {"zone": "a", "rack/row": "7"}),
        ):
            async with api.client.put(f"/v1/nodes/n2/{path}", json=body) as response:
                changed: Json = await read(response)
            assert (changed["name"], changed["changed"]) == ("n2", True)
        node: Json = await api.get("/v1/nodes/n2")
        assert node["draining"] and not node["eligible"]
        assert node["labels"] == {"zone": "a", "rack/row": "7"}
        async with api.client.put(
            "/v1/nodes/n2/drain", data=b"null", headers={"Content-Type": "application/json"}
        ) as response:
            await read(response)
        node = await api.get("/v1/nodes/n2")
        assert not node["draining"]
        problem = await api.problem("DELETE", "/v1/nodes/n2", 409)
        assert problem["code"] == "refused"
        for path, bad in (
            ("drain", {"deadline": None}),
            ("drain", {"deadline": "soon"}),
            ("drain", {"dead": 1}),
            ("eligibility", {}),
            ("eligibility", {"eligible": 1}),
            ("labels", {"zone": 3}),
            ("labels", {"a b": "x"}),
            ("labels", {"a": "x" * 300}),
            ("labels", {f"k{n}": "" for n in range(65)}),
            ("labels", ["zone"]),
        ):
            await api.problem("PUT", f"/v1/nodes/n2/{path}", 422, json=bad)


async def test_transient_cluster_errors_return_503_or_504() -> None:
    async with served() as api:
        api.cluster.injected_error = Unavailable("no leader")
        problem = await submit(api, 503)
        assert problem["code"] == "unavailable" and problem["detail"] == "no leader"
        async with api.client.post("/v1/jobs", data=HELLO, headers=TOML) as response:
            assert response.headers["Retry-After"] == "1"
        await api.problem("GET", "/v1/jobs?consistent=1", 503)
        api.cluster.injected_error = OutcomeUnknown("the leader went away")
        problem = await submit(api, 504)
        assert problem["code"] == "outcome_unknown" and "Idempotency-Key" in problem["hint"]


BAD_JOBS: list[tuple[str, Json, str]] = [
    ("unknown key", {"groups": {"web": {"ports": {"http": {"hst": 1}}}}}, "/groups/web/ports/http/hst"),
    ("wrong type", {"groups": {"web": {"count": "three"}}}, "/groups/web/count"),
    ("duplicate port", {"groups": {"web": {"ports": {"a": {"host": 80}, "b": {"host": 80}}}}},
     "/groups/web/ports/b/host"),
    ("impossible count", {"groups": {"web": {"count": 10**7}}}, "/groups/web/count"),
    ("negative count", {"groups": {"web": {"count": -1}}}, "/groups/web/count"),
    ("escaping name", {"name": "../../etc/passwd"}, "/name"),
    ("escaping name", {"name": "a/b"}, "/name"),
    ("empty name", {"name": ""}, "/name"),
    ("unknown type", {"type": "servise"}, "/type"),
    ("no groups", {"groups": {}}, "/groups"),
]  # fmt: skip


def merged(tree: Json, patch: Json) -> Json:
    if not isinstance(tree, dict) or not isinstance(patch, dict) or not patch:
        return patch
    return {**tree, **{key: merged(tree.get(key), value) for key, value in patch.items()}}


@pytest.mark.parametrize(("what", "patch", "pointer"), BAD_JOBS)
async def test_error_for_invalid_job_points_to_the_invalid_field(
    what: str, patch: Json, pointer: str
) -> None:
    async with served() as api:
        problem: Json = await api.problem("POST", "/v1/jobs", 422, json=merged(TREE, patch))
        assert problem["code"] == "invalid_job"
        assert pointer in [error["pointer"] for error in problem["errors"]], problem["errors"]


async def test_all_job_validation_errors_are_returned_together_with_hints() -> None:
    async with served() as api:
        tree = merged(TREE, {"typ": 1, "priority": 1000, "groups": {"web": {"imgae": "x"}}})
        problem: Json = await api.problem("POST", "/v1/jobs", 422, json=tree)
        assert len(problem["errors"]) == 3
        by_path = {error["path"]: error for error in problem["errors"]}
        assert "image" in by_path["groups.web.imgae"]["hint"]


BAD_REQUESTS: list[tuple[str, str, int, dict[str, Any], str]] = [
    ("POST", "/v1/jobs", 400, {"data": b'{"name": "x", "gro', "json": ...}, "bad_body"),
    ("POST", "/v1/jobs", 400, {"data": b"name = ", "toml": ...}, "bad_body"),
    ("POST", "/v1/jobs", 400, {"data": b"", "json": ...}, "bad_body"),
    ("POST", "/v1/jobs", 400, {"data": b"\xff\xfe", "json": ...}, "bad_body"),
    ("POST", "/v1/jobs", 400, {"data": b"[" * 100_000, "json": ...}, "bad_body"),
    ("POST", "/v1/jobs", 422, {"data": b"[]", "json": ...}, "invalid_job"),
    ("POST", "/v1/jobs", 422, {"data": b"", "toml": ...}, "invalid_job"),
    ("POST", "/v1/jobs", 413, {"data": b"#" * 600_000, "toml": ...}, "too_large"),
    ("POST", "/v1/jobs", 413, {"data": io.BytesIO(b" " * 10_000_000), "json": ...}, "too_large"),
    ("POST", "/v1/jobs", 415, {"data": HELLO}, "unsupported_media_type"),
    ("POST", "/v1/jobs", 415, {"data": HELLO, "headers": {"Content-Type": "text/plain"}},
     "unsupported_media_type"),
    ("POST", "/v1/jobs", 422, {"data": b"a: b", "headers": {"Content-Type": "application/yaml"}},
     "invalid_job"),
    ("POST", "/v1/jobs", 422, {"data": b"a: [", "headers": {"Content-Type": "text/yaml"}},
     "invalid_job"),
    ("POST", "/v1/jobs/plan", 413,
     {"data": b"#" * 600_000, "headers": {"Content-Type": "application/x-yaml"}}, "too_large"),
    ("POST", "/v1/jobs", 415,
     {"data": b"x", "headers": {**TOML, "Content-Encoding": "br"}}, "unsupported_encoding"),
    ("POST", "/v1/jobs/hello/scale", 415, {"data": b"{}"}, "unsupported_media_type"),
    ("POST", "/v1/jobs/hello/scale", 400, {"data": b"{", "json": ...}, "bad_body"),
    ("POST", "/v1/jobs/hello/stop", 422, {"data": b'{"now": true}', "json": ...}, "invalid"),
    ("PUT", "/v1/jobs", 405, {}, "method_not_allowed"),
    ("DELETE", "/v1/status", 405, {}, "method_not_allowed"),
    ("PATCH", "/v1/jobs/hello", 405, {}, "method_not_allowed"),
    ("PROPFIND", "/v1/jobs/hello", 405, {}, "method_not_allowed"),
    ("GET", "/v1/nothing", 404, {}, "no_route"),
    ("GET", "/v3/jobs", 404, {}, "no_route"),
    ("GET", "/v1/jobs/none", 404, {}, "not_found"),
    ("GET", "/v1/jobs/..%2f..%2fetc%2fpasswd", 404, {}, "not_found"),
    ("GET", "/v1/jobs/%00%ff", 404, {}, "not_found"),
    ("GET", "/v1/tasks/0123456789abcdef", 404, {}, "not_found"),
    ("GET", "/v1/tasks/hello.web.-1", 404, {}, "not_found"),
    ("GET", "/v1/tasks/hello.web.99999999999999999999", 404, {}, "not_found"),
    ("GET", "/v1/tasks/" + "x" * 5_000, 404, {}, "not_found"),
    ("GET", "/v1/nodes/none", 404, {}, "not_found"),
    ("GET", "/v1/tasks?node=none", 404, {}, "not_found"),
    ("GET", "/v1/tasks?jbo=hello", 400, {}, "unknown_parameter"),
    ("GET", "/v1/tasks?job=a&job=b", 400, {}, "bad_parameter"),
    ("GET", "/v1/tasks?state=runing", 400, {}, "bad_parameter"),
    ("GET", "/v1/tasks?limit=0", 400, {}, "bad_parameter"),
    ("GET", "/v1/tasks?limit=1001", 400, {}, "bad_parameter"),
    ("GET", "/v1/tasks?limit=ten", 400, {}, "bad_parameter"),
    ("GET", "/v1/tasks?limit=%D9%A3", 400, {}, "bad_parameter"),
    ("GET", "/v1/tasks?cursor=AAAA", 400, {}, "bad_parameter"),
    ("GET", "/v1/tasks?cursor=%C3%A9", 400, {}, "bad_parameter"),
    ("GET", "/v1/jobs?cursor=" + "A" * 2_000, 400, {}, "bad_parameter"),
    ("GET", "/v1/jobs?consistent=perhaps", 400, {}, "bad_parameter"),
    ("GET", "/v1/jobs?index=-1", 400, {}, "bad_parameter"),
    ("GET", "/v1/jobs?index=1&wait=soon", 400, {}, "bad_parameter"),
    ("GET", "/v1/jobs?wait=5s", 400, {}, "bad_parameter"),
    ("GET", "/v1/events?topic=weather", 400, {}, "bad_parameter"),
    ("GET", "/v1/events?since=yesterday", 400, {}, "bad_parameter"),
    ("GET", "/v1/livez?index=1", 400, {}, "unknown_parameter"),
    ("POST", "/v1/jobs/hello/rollback", 422, {"json": {"version": 0}}, "invalid"),
    ("POST", "/v1/jobs/hello/rollback", 422, {"json": {"version": "x"}}, "invalid"),
    ("GET", "/v1/deployments/hello.v7", 404, {}, "not_found"),
    ("GET", "/v1/deployments/helo.v1", 404, {}, "not_found"),
    ("GET", "/v1/tasks/x/exec", 400, {}, "bad_request"),
]  # fmt: skip


@pytest.mark.parametrize(("method", "path", "status", "sent", "code"), BAD_REQUESTS)
async def test_bad_request_returns_problem_details_and_changes_nothing(
    method: str, path: str, status: int, sent: dict[str, Any], code: str
) -> None:
    sent = dict(sent)
    for marker, content_type in (("json", "application/json"), ("toml", "application/toml")):
        if sent.get(marker) is ...:
            del sent[marker]
            sent["headers"] = {"Content-Type": content_type}
    world = World()
    world.submit(job_spec("hello"))
    async with served(world) as api:
        problem = await api.problem(method, path, status, **sent)
        assert problem["code"] == code and problem["detail"] and problem["request_id"]
        assert api.cluster.proposed == []
        await api.get("/v1/status")  # the node still serves requests


async def test_unknown_query_parameter_gets_a_spelling_suggestion() -> None:
    async with served() as api:
        problem = await api.problem("GET", "/v1/tasks?stat=running", 400)
        assert "stat" in str(problem["detail"]) and problem["hint"] == "did you mean state?"


async def test_wrong_http_method_response_lists_allowed_methods() -> None:
    async with served() as api, api.client.put("/v1/jobs") as response:
        assert response.headers["Allow"] == "GET, POST"
        assert response.content_type == "application/problem+json"


async def test_ten_megabyte_body_is_rejected_without_being_buffered() -> None:
    """The response must arrive even though http.client sends the whole body before it reads."""
    async with served() as api:

        def post(chunked: bool) -> tuple[int, bytes]:
            connection = http.client.HTTPConnection("127.0.0.1", api.server.port or 0, timeout=10)
            body: Any = b"x" * 10_000_000
            if chunked:
                body = iter([body[:1_000_000]] * 10)
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                connection.request("POST", "/v1/jobs", body, TOML, encode_chunked=chunked)
            response = connection.getresponse()
            found = response.status, response.read()
            connection.close()
            return found

        for chunked in (False, True):
            status, body = await asyncio.to_thread(post, chunked)
            assert status == 413 and b"too_large" in body


async def test_request_with_stalled_body_times_out() -> None:
    async with served(settings=msgspec.structs.replace(SETTINGS, body_timeout_ms=50)) as api:
        before = api.world.state
        reader, writer = await asyncio.open_connection("127.0.0.1", api.server.port)
        writer.write(
            b"POST /v1/jobs HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/toml\r\n"
            b"Content-Length: 500\r\n\r\n" + HELLO[:40]
        )
        answer = await asyncio.wait_for(reader.read(4096), 10)
        assert b" 408 " in answer.splitlines()[0] and b"body_timeout" in answer
        writer.close()
        await writer.wait_closed()
        assert api.world.state is before


async def test_disconnect_during_request_body_changes_nothing() -> None:
    async with served() as api:
        before = api.world.state
        _, writer = await asyncio.open_connection("127.0.0.1", api.server.port)
        writer.write(
            b"POST /v1/jobs HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/toml\r\n"
            b"Content-Length: 500\r\n\r\n" + HELLO
        )
        await writer.drain()
        writer.close()
        await writer.wait_closed()
        await api.get("/v1/status")
        assert api.world.state is before and api.cluster.proposed == []


async def test_internal_error_response_hides_exception_details(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with served() as api:
        api.cluster.explain = None  # type: ignore[assignment, method-assign]
        api.world.submit(job_spec())
        problem = await api.problem("GET", "/v1/jobs/shop/why", 500)
        assert problem["code"] == "internal" and "NoneType" not in str(problem)
        assert "request_failed" in caplog.text and str(problem["request_id"]) in caplog.text


async def test_client_request_id_is_used_only_when_valid() -> None:
    async with served() as api:
        for given, is_accepted in (("abc-1", True), ("x y", False), ("a" * 65, False)):
            async with api.client.get("/v1/jobs/none", headers={"X-Request-Id": given}) as response:
                body = await response.json()
                assert (response.headers["X-Request-Id"] == given) is is_accepted
                assert body["request_id"] == response.headers["X-Request-Id"]


async def test_missing_dependency_gives_a_warning_and_dependency_cycle_is_rejected() -> None:
    async with served() as api:
        template = (
            b'name = "%s"\ntype = "service"\n[groups.g]\ndriver = "process"\ncommand = ["true"]\n'
        )
        template += b'depends_on = ["%s/g"]\n'
        answer = await submit(api, 201, template % (b"a", b"b"))
        assert answer["warnings"] == [
            "groups.g.depends_on: there is no job b yet; the tasks wait for it to be created"
        ]
        problem = await submit(api, 409, template % (b"b", b"a"))
        assert problem["code"] == "refused"
        assert problem["detail"] == "depends_on would create a cycle: b/g → a/g → b/g"
        assert api.world.state.job_named("b") is None


async def test_editing_a_job_preserves_the_metadata_about_which_files_it_was_created_from() -> None:
    async with served() as api:
        job = render(job_spec("shop", "service", web={}))

        async def send(query: str, status: int, **headers: str) -> Json:
            async with api.client.post(f"/v1/jobs?{query}", json=job, headers=headers) as response:
                return await read(response, status)

        assert "origin" in (await send("origin=somewhere", 400))["detail"]
        assert (await send("edit=1", 404))["code"] == "not_found"
        await send("origin=files%20shop&format=compose", 201)
        groups: Json = job["groups"]
        groups["web"]["count"] = 2
        assert (await send("edit=1", 412, **{"If-Match": '"7"'}))["code"] == "conflict"
        assert (await send("edit=1", 200))["version"] == 2
        found: Json = await api.get("/v1/jobs/shop")
        provenance = (found["origin"], found["format"], found["edits"])
        assert provenance == ("files shop", "compose", ["groups.web.count"])
        groups["web"]["count"] = 3
        [warning] = (await send("", 200))["warnings"]
        assert warning.startswith("groups.web.count: was set to 2 by cube update")
        found = await api.get("/v1/jobs/shop")
        assert found["origin"] == "api"
