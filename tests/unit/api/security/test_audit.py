"""Tests that every API write is audited with its actor, address, action and outcome."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from cube.api.call import Kind
from cube.api.routes import ROUTES
from cube.api.security.audit import ACTIONS, ID_CHARS
from cube.api.security.auth import FORWARDED
from cube.model import commands as c
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.events import AuditEvent
from cube.model.ids import CommandId
from cube.model.outcome import Rejected, RejectReason
from cube.model.security.audit import AuditNote
from cube.model.security.trust import TokenRole
from cube.ports.cluster import Proposed
from cube.statemachine.apply import apply
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.builders import Machine, World, job_spec
from tests.unit.api.passing import create_token, forwarding_access

DEPLOYER, VIEWER = bearer(IDS["deployer"]), bearer(IDS["viewer"])


def events(world: Machine) -> list[AuditEvent]:
    """Return the audit events that /v1/events publishes on every node."""
    found = (event for published in world.published for event in published.events)
    return [event for event in found if isinstance(event, AuditEvent)]


@contextlib.asynccontextmanager
async def guarded() -> AsyncIterator[tuple[Served, list[AuditNote]]]:
    """Yield an API that requires tokens, and the list of audit records that its node creates."""
    notes: list[AuditNote] = []
    async with served(access=forwarding_access()) as api:
        for role in TokenRole:
            api.world.do(create_token(role))
        api.clock.wall_ms = api.world.state.now_ms

        def note(one: AuditNote) -> bool:
            notes.append(one)
            return True

        api.shared.note = note
        yield api, notes


def test_every_write_route_has_an_audit_action() -> None:
    """A new write route needs an entry in cube.api.security.audit.ACTIONS.

    The entry is empty if the route changes nothing by itself.
    """
    writes = {
        (route.method, route.path.replace(":.+}", "}"))
        for route in ROUTES
        if route.kind is Kind.WRITE and route.method != "GET"
    }
    streams = (
        "/v1/raft/snapshot",
        "/v1/volumes/{volume}/export",
        "/v1/volumes/{volume}/salvage",
        "/v1/volume-operations/{operation}/archive",
    )
    assert writes | {("POST", path) for path in streams} == set(ACTIONS)


async def test_retried_write_produces_one_audit_event() -> None:
    async with guarded() as (api, notes):
        api.world.running(job_spec())
        for _ in range(2):  # the client retries because it never received the response
            async with api.client.post(
                "/v1/jobs/shop/scale",
                json={"group": "web", "count": 2},
                headers={**DEPLOYER, "Idempotency-Key": "k", "X-Request-Id": "mine"},
            ) as response:
                assert response.status == 200
        [event] = events(api.world)
    assert notes == []
    assert event == AuditEvent(
        kind="done",
        action="scale job",
        name="shop",
        actor=f"token:{IDS['deployer']}",
        role="deployer",
        token="",
        remote="127.0.0.1",
        through="n1",
        request_id="mine",
        reason="",
        more=0,
        message=f"scale job, by token:{IDS['deployer']} (deployer) from 127.0.0.1",
    )


@pytest.mark.parametrize(
    ("method", "path", "body", "action", "name"),
    [
        ("POST", "/v1/jobs", {"name": "blog", "type": "service", "groups": {"g": {"count": 0, "driver":
         "process", "command": ["true"]}}}, "run job", "blog"),
        ("PUT", "/v1/nodes/n2/drain", {"deadline": "1h"}, "drain node", "n2"),
        ("PUT", "/v1/nodes/n2/drain", None, "undrain node", "n2"),
        ("PUT", "/v1/nodes/n2/eligibility", {"eligible": False}, "cordon node", "n2"),
        ("PUT", "/v1/nodes/n2/eligibility", {"eligible": True}, "uncordon node", "n2"),
        ("DELETE", "/v1/jobs/shop", None, "remove job", "shop"),
    ],
)  # fmt: skip
async def test_audit_event_names_the_action_and_its_target(
    method: str, path: str, body: Any, action: str, name: str
) -> None:
    async with guarded() as (api, _):
        api.world.submit(job_spec())
        headers = {**bearer(IDS["operator"]), "Content-Type": "application/json"}
        data = b"" if method == "DELETE" else msgspec.json.encode(body)
        async with api.client.request(method, path, data=data, headers=headers) as response:
            assert response.status < 300, await response.text()
        [event] = events(api.world)
    assert (event.kind, event.action, event.name, event.role) == ("done", action, name, "operator")


async def test_command_rejected_by_state_machine_is_audited_through_raft_log() -> None:
    async with guarded() as (api, notes):
        api.world.submit(job_spec())
        async with api.client.post("/v1/jobs/shop/run", headers=DEPLOYER) as response:
            assert response.status == 409
        [event] = events(api.world)
    assert notes == [] and event.kind == "refused" and "shop" in event.reason


async def test_command_that_never_reaches_raft_log_is_audited_by_the_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The command is rejected before it is written to the Raft log.

    This happens, for example, when a node is too old to support the command.
    """

    async def reject(*_: object, **__: object) -> Proposed:
        return Proposed(Rejected(RejectReason.REFUSED, "n3 runs an older version"), 0)

    async with guarded() as (api, notes):
        monkeypatch.setattr(api.cluster, "propose", reject)
        async with api.client.post("/v1/rebalance", headers=bearer(IDS["operator"])) as response:
            assert response.status == 409
    [note] = notes
    assert (note.action, note.outcome, note.reason) == (
        "rebalance", "refused", "n3 runs an older version",
    )  # fmt: skip


async def test_successful_write_is_logged_locally_when_its_audit_record_is_rate_limited(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO")
    async with guarded() as (api, _):
        api.shared.note = lambda _: False
        [task] = api.world.running(job_spec())
        path = f"/v1/tasks/{task.id}/signal"
        for headers, status in ((DEPLOYER, 200), (VIEWER, 403)):
            async with api.client.post(path, json={"signal": "HUP"}, headers=headers) as response:
                assert response.status == status
    write_lines = [line for line in caplog.messages if line.startswith("write ")]
    assert len(write_lines) == 1 and "outcome=done" in write_lines[0]


async def test_requests_rejected_before_reaching_the_raft_log_are_audited_by_the_node() -> None:
    async with guarded() as (api, notes):
        requests: list[tuple[str, dict[str, str], bytes | None, int]] = [
            ("/v1/jobs/shop/stop", VIEWER, None, 403),
            ("/v1/jobs/shop/stop", {}, None, 401),
            ("/v1/tasks/nothing/signal", DEPLOYER, b'{"signal": "HUP"}', 404),
            ("/v1/jobs", {**DEPLOYER, "Content-Type": "application/toml"}, b"x = hunter2", 400),
        ]
        for path, headers, data, status in requests:
            headers = {"Content-Type": "application/json", **headers}
            async with api.client.post(path, headers=headers, data=data) as response:
                assert response.status == status, await response.text()
        assert events(api.world) == []
    assert {note.outcome for note in notes} == {"refused"}
    deployer = f"token:{IDS['deployer']}"
    assert [note.actor for note in notes] == [
        f"token:{IDS['viewer']}", "anonymous", deployer, deployer,
    ]  # fmt: skip
    assert "deployer's token" in notes[0].reason and notes[1].actor == "anonymous"
    assert "hunter2" not in str(notes)


async def test_api_token_mistakenly_sent_as_a_token_id_does_not_leak_into_the_audit_trail() -> None:
    async with guarded() as (api, notes):
        operator = bearer(IDS["operator"])
        token = operator["Authorization"].removeprefix("Bearer ")
        for path in ("tokens", "cluster/join-tokens"):
            # with an idempotency key, the request reaches the Raft log
            for key in ({}, {"Idempotency-Key": path}):
                url = f"/v1/{path}/{token}"
                async with api.client.delete(url, headers={**operator, **key}) as response:
                    assert response.status == 404
        assert len(notes) + len(events(api.world)) == 4
        assert token[ID_CHARS:] not in f"{notes} {events(api.world)}"


async def test_task_signal_is_audited_only_by_the_node_that_received_it() -> None:
    async with guarded() as (api, notes):
        [task] = api.world.running(job_spec())
        path, body = f"/v1/tasks/{task.id}/signal", {"signal": "HUP"}
        async with api.client.post(path, json=body, headers=DEPLOYER) as response:
            assert response.status == 200
        assert [(note.action, note.outcome) for note in notes] == [("signal task", "done")]


async def test_forged_forwarding_header_does_not_bypass_auditing() -> None:
    async with served() as api:  # With --insecure, any client that claims to be a node is trusted.
        notes: list[AuditNote] = []
        api.shared.note = lambda note: bool(notes.append(note))  # type: ignore[func-returns-value]
        async with api.client.post("/v1/jobs/no/stop", headers={FORWARDED: "n2"}) as response:
            assert response.status == 404
        assert notes == []
    async with guarded() as (api, notes):
        node = {FORWARDED: "a node without a ticket", **VIEWER}
        async with api.client.post("/v1/jobs/no/stop", headers=node) as response:
            assert response.status == 403
        assert len(notes) == 1


@pytest.mark.parametrize(
    ("injected_error", "expected"),
    [(Unavailable("no leader"), []), (OutcomeUnknown("lost"), ["done"])],
)
async def test_write_with_transient_error_is_audited_only_if_it_was_committed(
    injected_error: Unavailable | OutcomeUnknown, expected: list[str]
) -> None:
    async with guarded() as (api, notes):
        api.world.submit(job_spec())
        api.cluster.injected_error = injected_error
        async with api.client.post("/v1/jobs/shop/stop", headers=DEPLOYER) as response:
            assert response.status in (503, 504)
        assert notes == [] and [event.kind for event in events(api.world)] == expected


def test_committed_audit_records_are_published_as_human_readable_events() -> None:
    world = World()
    [task] = world.running(job_spec())
    world.do(
        msgspec.structs.replace(create_token(TokenRole.DEPLOYER), description="for CI"),
    )
    note = AuditNote(
        action="signal task",
        target=task.id,
        remote="10.0.0.9",
        node_id=task.node_id,
        actor=f"token:{IDS['deployer']}",
        outcome="done",
        more=3,
    )
    index = world.state.index + 1

    def entry(*notes: AuditNote) -> c.Entry:
        return c.Entry(index, 1, 0, c.Command(CommandId("x"), c.Noop(), "node", notes=notes))

    step = apply(world.state, entry(note, AuditNote(actor="anonymous", outcome="counted", more=9)))
    assert step.state == apply(world.state, entry()).state
    signalled, counted = (event for event in step.events if isinstance(event, AuditEvent))
    assert (signalled.name, signalled.through, signalled.token, signalled.role) == (
        "shop.web.0",
        "n1",
        "for CI",
        "deployer",
    )
    assert signalled.message.endswith(
        "(deployer, for CI) from 10.0.0.9; 3 more writes not logged individually"
    )
    assert (counted.kind, counted.message) == (
        "counted",
        "9 more writes not logged individually, by anonymous",
    )
