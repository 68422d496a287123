"""Tests for the form in which findings are stored."""

import msgspec
import pytest

from cube.model import findings as f
from cube.model.finding_records import FindingCode, FindingRecord
from cube.model.levels import LEVEL, SINCE
from cube.model.notifications import NO_NOTIFICATIONS, Notifications
from cube.notify.core.damping import CLEAR_MS_MAX, Damper

# Each finding with the key, name and number of its record.
CASES = [
    (f.NodeDown("n1", was_last_spare=True), "node/n1", "", 1),
    (f.JobDown("shop", "web", is_stuck=True, cause="node/n1"), "job_down/shop", "web", 1),
    (f.EngineDown("n1", "shop", detail="why"), "engine_down/n1", "shop", 0),
    (f.TasksDown("shop", "", 2), "tasks_down/shop#2", "", 2),
    (f.TasksFailing("shop", "shop.web.0", 1), "failing/shop", "shop.web.0", 1),
    (f.RolloutFailed("shop", 3), "rollout_failed/shop.v3", "", 3),
    (f.RunFailed("tidy", 7), "run_failed/tidy", "", 7),
    (f.FailoverPossible("db@n1", "f1"), "failover_possible/db@n1", "f1", 0),
    (f.FilesAbandoned("db", "shop", 3), "files_abandoned/db", "shop", 3),
    (f.FailedOver("db", "f1", is_dismissible=True), "failed_over/db.f1", "f1", 1),
    (f.FailedOver("db", "f1", False, project="shop"), "failed_over/db.f1", "f1", 0),
    (f.NodeDown("n1", replacement="n4"), "node/n1", "n4", 0),
    (f.StandbyBehind("db", is_out_of_sync=True), "standby_behind/db", "", 1),
    (f.BackupLate("db"), "backup/db", "", 0),
    (f.SiteDown("shop", "a.org", 2), "site_down/shop", "a.org", 2),
    (f.CertificateFailed("a.org", "shop"), "certificate/a.org", "shop", 0),
    (f.TooFewAddressHolders("10.0.0.9", "n1"), "floating_address/10.0.0.9", "n1", 0),
    (f.DnsForeign("org", "a.org, b.org", "a.org b.org", 2), "dns_foreign/org", "a.org b.org", 2),
    (f.ClusterWarning("network", "n2 is cut off", 1), "warning/network", "", 1),
]


@pytest.mark.parametrize(("finding", "key", "name", "number"), CASES)
def test_finding_keeps_its_key_and_arguments_in_the_log(
    finding: f.Finding, key: str, name: str, number: int
) -> None:
    record = msgspec.json.decode(msgspec.json.encode(finding.record()), type=FindingRecord)
    assert (record.key, record.name, record.number) == (key, name, number)
    assert f.from_record(record) == finding


@pytest.mark.parametrize("code", FindingCode)
def test_record_with_any_code_can_be_described(code: FindingCode) -> None:
    record = FindingRecord(code, "shop", "name", 1, "detail")
    finding = f.from_record(record)
    assert f.describe(finding).summary
    assert finding.record().key == record.key


def assert_stays_open(record: FindingRecord, finding: f.Finding) -> None:
    damper = Damper()
    known = Notifications(open={record.key: record})
    for now_ms in (0, CLEAR_MS_MAX):
        assert damper.step(known, [finding], now_ms, now_ms, {}) is None


def test_new_code_is_announced_as_a_warning_during_an_upgrade_and_not_again_afterwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(SINCE, "FindingCode.ROLLOUT_PAUSED", LEVEL + 1)
    paused = f.RolloutPaused("shop", 3, detail="it is slow")
    change = Damper().step(NO_NOTIFICATIONS, [paused], 0, 0, {}, level=LEVEL)
    assert change is not None
    [record] = change.opened
    assert record.code is FindingCode.WARNING
    words = f.describe(f.from_record(record))
    assert (words.summary, words.detail) == ("shop v3 is paused", "it is slow")
    assert_stays_open(record, paused)


@pytest.mark.parametrize(("level", "summary"), [(7, "volume db"), (8, "shop")])
def test_project_is_recorded_only_once_every_node_can_read_it(level: int, summary: str) -> None:
    finding = f.FailedOver("db", "f1", is_dismissible=False, project="shop")
    change = Damper().step(NO_NOTIFICATIONS, [finding], 0, 0, {}, level=level)
    assert change is not None
    assert f.from_record(change.opened[0]).summary() == f"{summary} failed over"
    assert_stays_open(change.opened[0], finding)


def test_hidden_finding_is_neither_announced_nor_resolved() -> None:
    hidden = f.SiteDown("shop", is_hidden=True)
    assert Damper().step(NO_NOTIFICATIONS, [hidden], 0, 0, {}) is None
    assert_stays_open(hidden.record(), hidden)
