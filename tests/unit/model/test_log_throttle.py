from __future__ import annotations

from cube.model.diagnostics.log_throttle import TELL_EVERY_MS, LogThrottle


def test_the_first_is_told_at_once_and_the_others_together() -> None:
    throttle = LogThrottle()
    assert throttle.note(5) == 1
    assert [throttle.note(5 + at) for at in (0, 1, TELL_EVERY_MS - 1)] == [0, 0, 0]
    assert throttle.note(5 + TELL_EVERY_MS) == 4
    assert throttle.note(6 + TELL_EVERY_MS) == 0
    assert throttle.note(10 * TELL_EVERY_MS) == 2
