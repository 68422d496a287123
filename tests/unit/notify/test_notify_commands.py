"""Tests of `cube notify` and its routes."""

from typing import Any

import pytest

from cube.model import commands as c
from cube.model.cluster_warnings import WarningText
from cube.model.job import SecretRef
from cube.model.notifications import SendError, SendFailure
from cube.model.outcome import Rejected
from cube.model.storage.stored_values import StoredKind
from cube.statemachine import snapshot
from tests.fakes.scheduler_cluster import web
from tests.fakes.sender import FakeSender
from tests.fakes.served import served
from tests.support.command_line import cube

URL = "jsons://example.com/canary77"


async def test_target_is_added_tested_listed_and_removed_without_showing_its_url() -> None:
    async with served() as api:
        sender = api.shared.sender = FakeSender()
        assert (await cube(api, "notify add ops", stdin=f"{URL}\n")).code == 0
        assert "already exists" in (await cube(api, f"notify add ops {URL}2")).err
        assert (await cube(api, "notify test ops")).code == 0
        mistyped = await cube(api, "notify test op")
        assert "no notification target op\n  try: did you mean ops?" in mistyped.err
        assert [to for to, _ in sender.sent] == ["ops"]
        failure = sender.failures["ops"] = SendFailure(SendError.REJECTED, 403)
        refused = await cube(api, "notify test ops")
        assert refused.code == 1 and "status 403" in refused.err
        api.world.do(c.RecordDelivery("ops", failure=failure))
        listed = (await cube(api, "notify ls")).out
        assert "failing" in listed and "status 403" in listed
        seen = f"{listed} {api.cluster.proposed} {[step.events for step in api.world.steps]}"
        assert "canary77" not in seen and b"canary77" not in snapshot.dump(api.world.state)
        assert (await cube(api, "notify rm ops --yes")).code == 0
        assert not api.world.state.stored and not api.world.state.notifications.targets


@pytest.mark.parametrize(
    "arguments",
    [
        ("ops", "canary77"),
        ("ops", "nix://canary77"),
        ("ops", f"{URL} {URL}"),
        ("ops", URL + "x" * 3_000),
        ("ops", URL, "--heartbeat"),
        ("ops", "https://[canary77", "--heartbeat"),
        (URL, "ops"),
    ],
)
async def test_bad_target_is_refused_without_quoting_the_url(arguments: tuple[str, ...]) -> None:
    async with served() as api:
        sender = api.shared.sender = FakeSender()
        sender.failures["nix://canary77"] = SendFailure(SendError.INVALID)
        done = await cube(api, "notify", "add", *arguments)
        assert done.code and done.err.startswith("error: ") and "canary77" not in done.err
        assert not api.cluster.proposed


async def test_url_cannot_be_used_by_a_job_or_changed_as_a_secret() -> None:
    async with served() as api:
        await cube(api, f"notify add ops {URL}")
        for body in (
            c.RemoveStored(StoredKind.SECRET, "notify/ops"),
            c.StoreVersion(StoredKind.SECRET, "notify/ops", bytes(60), 10, bytes(32)),
        ):
            assert isinstance(api.world.do(body), Rejected)
        outcome = api.world.submit(web(1, env={"URL": SecretRef("notify/ops")}))
        assert isinstance(outcome, Rejected) and "notification target" in outcome.message


async def test_attention_lists_a_lost_quorum_before_warnings() -> None:
    async with served() as api:
        api.cluster.leader = None
        api.cluster.warning_messages = (WarningText("a; b broke", "mend it"),)
        found: Any = await api.get("/v1/attention")
        assert [(one["key"], one["summary"]) for one in found["items"]] == [
            ("no_quorum/n1", "no quorum, as seen from n1"),
            ("warning/agents", "a; b broke"),
        ]
