"""Who computes, and for how long."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

import pytest

from cube.asyncutil.switch_interval import (
    TURN_S,
    UNDISTURBED_S,
    long_switch_interval,
    use_short_switch_interval,
)


@pytest.fixture(autouse=True)
def _restored() -> Iterator[None]:
    before = sys.getswitchinterval()
    yield
    sys.setswitchinterval(before)


def test_turns_are_as_long_as_was_asked_for_and_only_then() -> None:
    before = sys.getswitchinterval()
    undo = use_short_switch_interval()
    assert sys.getswitchinterval() == pytest.approx(TURN_S)
    with contextlib.suppress(RuntimeError), long_switch_interval():
        assert sys.getswitchinterval() == pytest.approx(UNDISTURBED_S)
        raise RuntimeError
    assert sys.getswitchinterval() == pytest.approx(TURN_S)
    undo()
    assert sys.getswitchinterval() == pytest.approx(before)
