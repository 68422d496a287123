"""Tests for changing the interpreter's thread switch interval."""

import contextlib
import sys
from collections.abc import Iterator

import pytest

from cube.asyncutil.switch_interval import (
    LONG_INTERVAL_S,
    SHORT_INTERVAL_S,
    long_switch_interval,
    use_short_switch_interval,
)


@pytest.fixture(autouse=True)
def _restored() -> Iterator[None]:
    before = sys.getswitchinterval()
    yield
    sys.setswitchinterval(before)


def test_thread_switch_interval_is_set_and_restored() -> None:
    before = sys.getswitchinterval()
    undo = use_short_switch_interval()
    assert sys.getswitchinterval() == pytest.approx(SHORT_INTERVAL_S)
    with contextlib.suppress(RuntimeError), long_switch_interval():
        assert sys.getswitchinterval() == pytest.approx(LONG_INTERVAL_S)
        raise RuntimeError
    assert sys.getswitchinterval() == pytest.approx(SHORT_INTERVAL_S)
    undo()
    assert sys.getswitchinterval() == pytest.approx(before)
