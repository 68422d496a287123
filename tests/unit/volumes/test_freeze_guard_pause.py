"""Tests for freezing a container whose processes are slow to stop, or whose engine is gone."""

import threading
from pathlib import Path
from unittest.mock import Mock

import docker.errors
import pytest

from cube.volumes.adapters.freeze_guard import (
    NOT_FROZEN,
    PAUSE_TRIES_MAX,
    Order,
    guard,
    pause,
    wait_for_execs,
)

BUSY = "Cannot pause container db: OCI runtime pause failed: unable to freeze: unknown"


def test_pause_is_repeated_until_runc_can_freeze_the_container() -> None:
    client = Mock(pause=Mock(side_effect=[docker.errors.APIError(BUSY)] * 2 + [None]))
    pause(client, "db", threading.Event())
    assert client.pause.call_count == 3


@pytest.mark.parametrize(
    ("message", "is_released", "tries"),
    [(BUSY, False, PAUSE_TRIES_MAX), (BUSY, True, 1), ("container db is not running", False, 1)],
)
def test_pause_fails_when_another_try_cannot_help(
    message: str, is_released: bool, tries: int
) -> None:
    client, release = (
        Mock(pause=Mock(side_effect=docker.errors.APIError(message))),
        threading.Event(),
    )
    if is_released:
        release.set()
    with pytest.raises(docker.errors.APIError):
        pause(client, "db", release)
    assert client.pause.call_count == tries


@pytest.mark.parametrize(
    "states",
    [[(True, 7)], [(False, 0), (True, 0), (True, 0), (True, 7)], [(False, 0), (False, 0)]],
    ids=["running", "starting", "refused"],
)
def test_guard_waits_only_while_an_exec_is_starting(states: list[tuple[bool, int]]) -> None:
    client = Mock()
    client.inspect_container.return_value = {"ExecIDs": ["check"]}
    client.exec_inspect.side_effect = [
        {"ID": "check", "Running": is_running, "Pid": pid} for is_running, pid in states
    ]
    wait_for_execs(client, ("db",))
    assert client.exec_inspect.call_count == len(states)


def test_guard_answers_instead_of_crashing_when_the_engine_is_gone(
    tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    guard(Order(f"{tmp_path}/docker.sock", ("db",), 1_000), lambda: b"\n")
    assert capfdbinary.readouterr() == (NOT_FROZEN, b"")
