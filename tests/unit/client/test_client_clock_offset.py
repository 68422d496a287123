"""Tests that the client uses cluster time to compute ages when the local clock is wrong."""

import datetime

import pytest

from cube.client import clustertime

NOW = datetime.datetime(2026, 12, 23, 12, tzinfo=datetime.UTC)


@pytest.mark.parametrize(
    ("off_s", "applied_s"), [(7_200, 7_200), (-7_200, -7_200), (1, 0), (-1, 0)]
)
def test_client_uses_the_cluster_time_from_responses_unless_it_is_very_close_to_local_time(
    off_s: int, applied_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clustertime, "_local_now", lambda: NOW)
    monkeypatch.setattr(clustertime, "_offset", [datetime.timedelta()])
    clustertime.update_clock_offset(str(round((NOW.timestamp() + off_s) * 1000)))
    for nonsense in ("", "-5", "soon", "9" * 40, "²"):
        clustertime.update_clock_offset(nonsense)
    assert clustertime.now() == NOW + datetime.timedelta(seconds=applied_s)
