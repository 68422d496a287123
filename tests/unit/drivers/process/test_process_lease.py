"""Tests for the lease file and its timer, with clocks that the tests set."""

from dataclasses import dataclass
from pathlib import Path

import pytest

from cube.drivers.process import lease
from cube.drivers.process.host import boot_id
from cube.drivers.process.lease import LeaseWatch, Suspensions, read_lease, write_lease


@dataclass
class Host:
    path: str
    now_ms: int = 100_000
    suspended_ms: int = 5_000

    def watch(self, hooks_ms: int = 0) -> LeaseWatch:
        """Return a timer for a lease that ends at 130 s, and whose task must be gone at 140 s."""
        fields = {
            "lease_file": self.path,
            "leased_from_ms": 100_000,
            "lost_after_ms": 30_000,
            "stop_timeout_ms": 10_000,
            "hooks_ms": hooks_ms,
        }
        return LeaseWatch({key: [str(value).encode()] for key, value in fields.items()})


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(str(tmp_path / "lease"))
    monkeypatch.setattr(lease, "suspended_ms", lambda: host.suspended_ms)
    monkeypatch.setattr(lease, "monotonic_ms", lambda: host.now_ms)
    return host


@pytest.mark.parametrize(("hooks_ms", "stop_ms"), [(0, 131_000), (5_000, 136_000)])
def test_hooks_delay_the_stop_signal_but_not_the_kill(
    host: Host, hooks_ms: int, stop_ms: int
) -> None:
    watch = host.watch(hooks_ms)
    actions = [watch.due_action(at_ms) for at_ms in (stop_ms - 1, stop_ms, 139_999, 140_000)]
    assert actions == ["", "stop", "", "kill"]


def test_lease_expires_during_a_suspension_even_if_it_is_renewed_on_resume(host: Host) -> None:
    watch = host.watch()
    host.suspended_ms += 60_000
    write_lease(host.path, 100_010)
    assert [watch.due_action(100_020), watch.due_action(100_020)] == ["stop", "kill"]


def test_short_suspension_does_not_stop_a_task_whose_lease_is_renewed(host: Host) -> None:
    watch = host.watch()
    host.suspended_ms += 20_000
    assert watch.due_action(100_020) == ""
    write_lease(host.path, 101_000)
    assert watch.due_action(125_000) == ""


def test_heartbeat_sent_before_a_suspension_counts_from_before_it(host: Host) -> None:
    suspensions = Suspensions()
    host.suspended_ms += 60_000
    write_lease(host.path, 99_990, suspensions)
    assert read_lease(host.path) == 39_990
    write_lease(host.path, 101_000, suspensions)
    assert read_lease(host.path) == 101_000


def test_lease_file_without_its_second_line_is_read(host: Host) -> None:
    Path(host.path).write_text(f"{boot_id()} {42:020d}\n")
    assert read_lease(host.path) == 42
