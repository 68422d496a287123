"""Tests that `cube logs` prints each line of a task exactly once.

This includes lines with the same timestamp, even if the stream is interrupted between them.
"""

from collections.abc import Iterator
from unittest.mock import Mock

import msgspec
import pytest

from cube.client import logs
from cube.client.errors import StreamBroken
from cube.client.streams import RECONNECTS_MAX
from cube.client.transport import Request
from cube.model.views.tasks import LogLine


class Agent:
    """A fake agent that cuts off every response except the last.

    Log lines are written in a short notation: `a1x` means that task `a` printed "x" at time 1.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *responses: str) -> None:
        self._responses = list(responses)
        self.queries: list[dict[str, str]] = []
        monkeypatch.setattr(logs, "RECONNECT_DELAY_S", 0.0)
        monkeypatch.setattr(logs, "read_output", self._respond)

    def _respond(self, _: object, request: Request, follow: bool) -> Iterator[bytes]:
        self.queries.append(dict(request.query))
        for task, at, text in map(tuple, self._responses.pop(0).split()):
            data = msgspec.json.encode(LogLine(at, task, task, "n1", "stdout", text))
            yield from (data[:9], data[9:] + b"\n", b"\n")
        if self._responses:
            raise StreamBroken("gone")


def printed(follow: bool = True) -> str:
    request = Request("GET", "/v1/jobs/shop/logs", {"task_tail": "5", "group": "web"})
    batches = logs.read_log_lines(Mock(), request, follow)
    return "".join(line.text for lines in batches for line in lines)


@pytest.mark.parametrize("follow", [False, True])
def test_log_lines_with_the_same_timestamp_are_all_printed(
    monkeypatch: pytest.MonkeyPatch, follow: bool
) -> None:
    Agent(monkeypatch, "a1a a1b a1c a2d a2e")
    assert printed(follow) == "abcde"


def test_reconnected_log_stream_neither_skips_nor_repeats_lines(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    Agent(monkeypatch, "a1a a2b a2c", "a2b", "a2b a2c a2d", "a2b a2c a2d a2e a3f")
    assert printed() == "abcdef"


def test_reconnected_log_stream_resumes_at_the_task_that_is_furthest_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    agent = Agent(monkeypatch, "a1a b2b b5c", "a1a b2b a3d b5c b6e")
    assert printed() == "abcde"
    assert agent.queries[1] == {"group": "web", "since": "1"}


@pytest.mark.parametrize(("follow", "requests"), [(False, 1), (True, RECONNECTS_MAX)])
def test_broken_log_stream_is_retried_a_limited_number_of_times(
    monkeypatch: pytest.MonkeyPatch, follow: bool, requests: int
) -> None:
    agent = Agent(monkeypatch, *[""] * 100)
    with pytest.raises(StreamBroken):
        printed(follow)
    assert len(agent.queries) == requests
