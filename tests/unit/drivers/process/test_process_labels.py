"""Tests for finding a task's processes by scanning the environments in /proc for the task id."""

import subprocess

import pytest

from cube.drivers.process import host


def test_process_that_a_scan_misses_while_it_calls_exec_is_killed_after_the_next_scan(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leftover = subprocess.Popen(["sleep", "1000"], env={"CUBE_TASK_ID": "t-1"})
    scans, read_text = 0, host.read_text

    def as_during_an_exec(path: str) -> str:
        nonlocal scans
        if path == f"/proc/{leftover.pid}/environ":
            scans += 1
            if scans == 1:
                return ""
        return read_text(path)

    monkeypatch.setattr(host, "read_text", as_during_an_exec)
    try:
        host.kill_marked("t-1")
        assert leftover.wait(timeout=10) == -9
    finally:
        leftover.kill()
        leftover.wait()


def test_killing_by_task_id_returns_when_no_process_matches() -> None:
    assert host.marked_pids("t-nobody") == set()
    host.kill_marked("t-nobody")
