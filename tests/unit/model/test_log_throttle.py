from cube.model.diagnostics.log_throttle import LOG_INTERVAL_MS, LogThrottle


def test_log_throttle_reports_the_first_event_immediately_and_later_events_in_batches() -> None:
    throttle = LogThrottle()
    assert throttle.note(5) == 1
    assert [throttle.note(5 + at) for at in (0, 1, LOG_INTERVAL_MS - 1)] == [0, 0, 0]
    assert throttle.note(5 + LOG_INTERVAL_MS) == 4
    assert throttle.note(6 + LOG_INTERVAL_MS) == 0
    assert throttle.note(10 * LOG_INTERVAL_MS) == 2
