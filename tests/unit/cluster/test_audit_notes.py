"""Tests for rate limiting of audit records.

In a burst of writes, the first few are recorded individually and the rest are only counted.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from cube.cluster import audit_notes
from cube.cluster.audit_notes import (
    ACTORS_MAX,
    NOTES_MAX,
    NOTES_PER_ACTOR_MAX,
    REFUSED_MAX,
    REFUSED_PER_ACTOR_MAX,
    WINDOW_MS,
    AuditNotes,
)
from cube.model.commands import NoteTokenUse
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.events import AuditEvent
from cube.model.ids import NodeId
from cube.model.security.audit import AuditNote
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.support.builders import World
from tests.support.waiting import until


@contextlib.asynccontextmanager
async def running_notes(
    monkeypatch: pytest.MonkeyPatch, clock: FakeClock
) -> AsyncIterator[tuple[AuditNotes, FakeCluster]]:
    monkeypatch.setattr(audit_notes, "TOGETHER_S", 0.0)
    monkeypatch.setattr(audit_notes, "FLUSH_INTERVAL_S", 0.01)
    cluster, ids = FakeCluster(World()), iter(range(1_000_000))
    notes = AuditNotes(NodeId("n"), clock, lambda: str(next(ids)))
    running = asyncio.create_task(notes.run(cluster.propose))
    try:
        yield notes, cluster
    finally:
        running.cancel()


def audit_events(cluster: FakeCluster) -> list[AuditEvent]:
    events = [event for entry in cluster.world.published for event in entry.events]
    return [event for event in events if isinstance(event, AuditEvent)]


async def test_token_that_is_used_all_the_time_is_reported_once_in_ten_minutes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = FakeClock()
    async with running_notes(monkeypatch, clock) as (notes, cluster):
        for scrape in range(41):
            notes.note_use("scraper")
            notes.note_use(f"once-{scrape}")
            await until(lambda scrape=scrape: len(cluster.proposed) > scrape)  # type: ignore[misc]
            clock.advance(15_000)
        uses = [body for body in cluster.proposed if isinstance(body, NoteTokenUse)]
        assert [number for number, use in enumerate(uses) if "scraper" in use.ids] == [0, 40]


async def test_flood_of_writes_produces_a_few_audit_records_and_a_count_of_the_rest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = FakeClock()
    async with running_notes(monkeypatch, clock) as (notes, cluster):
        accepted = [notes.note(AuditNote(target=f"{at}", actor="anonymous")) for at in range(1_000)]
        assert sum(accepted) == NOTES_PER_ACTOR_MAX
        # the rate limit does not affect other callers
        assert notes.note(AuditNote(action="stop job", actor="token:a"))
        await until(lambda: len(audit_events(cluster)) == NOTES_PER_ACTOR_MAX + 1)
        assert len(cluster.proposed) == 1
        clock.advance(WINDOW_MS)
        await until(lambda: len(audit_events(cluster)) == NOTES_PER_ACTOR_MAX + 2)
    number = audit_events(cluster)[-1]
    assert (number.actor, number.kind, number.more) == (
        "anonymous",
        "counted",
        1_000 - NOTES_PER_ACTOR_MAX,
    )


def test_flood_of_rejected_writes_cannot_hide_a_successful_write() -> None:
    notes = AuditNotes(NodeId("n"), FakeClock(), lambda: "x")

    def flood(actor: str) -> int:
        refused = AuditNote(action="stop job", actor=actor, outcome="refused")
        return sum(notes.note(replace(refused, target=f"{at}")) for at in range(100))

    assert flood("token:a") == REFUSED_PER_ACTOR_MAX
    assert sum(map(flood, "bcdefgh")) == REFUSED_MAX - REFUSED_PER_ACTOR_MAX
    assert notes.note(AuditNote(action="remove volume", actor="token:a", outcome="done"))
    assert notes._waiting[-1].more == 100 - REFUSED_PER_ACTOR_MAX


async def test_next_audit_record_for_a_caller_says_how_many_of_its_records_were_suppressed() -> (
    None
):
    clock = FakeClock()
    notes = AuditNotes(NodeId("n"), clock, lambda: "x")
    for number in range(NOTES_PER_ACTOR_MAX + 5):
        notes.note(AuditNote(actor="a", target=f"{number}"))
    clock.advance(WINDOW_MS)
    assert notes.note(AuditNote(actor="a"))
    assert notes._waiting[-1].more == 5


async def test_repeated_identical_requests_are_merged_into_one_audit_record() -> None:
    notes = AuditNotes(NodeId("n"), FakeClock(), lambda: "x")
    accepted = [notes.note(AuditNote(actor="a", request_id=f"{at}")) for at in range(40)]
    assert sum(accepted) == 1 and notes._waiting == [AuditNote(actor="a", request_id="0", more=39)]


async def test_number_of_pending_audit_records_is_bounded_while_there_is_no_leader() -> None:
    clock = FakeClock()
    notes = AuditNotes(NodeId("n"), clock, lambda: "x")
    for _ in range(5):
        for number in range(2 * ACTORS_MAX):
            notes.note(AuditNote(actor=f"token:{number}"))
        clock.advance(WINDOW_MS)
    assert len(notes._waiting) == NOTES_MAX and len(notes._suppressed) <= ACTORS_MAX


async def test_audit_record_is_retried_after_a_failure_and_stored_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_notes(monkeypatch, FakeClock()) as (notes, cluster):
        cluster.injected_error = Unavailable("no leader")
        notes.note(AuditNote(actor="a"))
        await until(lambda: cluster.proposed)
        assert audit_events(cluster) == []
        cluster.injected_error = OutcomeUnknown("lost")
        await until(lambda: audit_events(cluster))
        cluster.injected_error = None
        tried = len(cluster.proposed)
        await until(lambda: len(cluster.proposed) > tried)
        assert len(audit_events(cluster)) == 1
