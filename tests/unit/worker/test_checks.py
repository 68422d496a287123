"""Tests for health check messages, which show both the request and the response."""

import asyncio
from typing import Any, cast

import msgspec
import pytest

from cube.model.diagnostics.checks import DESCRIPTION_CHARS_MAX
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.job import CheckSpec, CheckType
from cube.model.launch import ExecResult
from cube.ports.cluster import CheckAnswer
from cube.ports.driver import Driver
from cube.ports.prober import Probed
from cube.worker import checks
from cube.worker.checks import CheckAnswers, named, run_check
from cube.worker.core.inputs import ProbeResult
from cube.worker.core.instructions import Probe
from tests.fakes.clock import FakeClock
from tests.support.builders import World, job_spec

H, T, X = CheckType.HTTP, CheckType.TCP, CheckType.EXEC


class Answer:
    """A fake prober and driver that always return the same result."""

    def __init__(self, answer: Any) -> None:
        self.answer = answer

    async def http(self, *_: object) -> Probed:
        return cast("Probed", self.answer)

    async def redirect(self, *_: object) -> None:
        return None

    async def tcp(self, *_: object) -> Probed:
        return cast("Probed", self.answer)

    async def execute(self, *_: object) -> ExecResult:
        if isinstance(self.answer, DriverFailed):
            raise self.answer
        return cast("ExecResult", self.answer)


CASES: list[tuple[CheckSpec, Any, str]] = [
    (CheckSpec("c", H, path="/healthz"), Probed(False, "404"), "GET :8000/healthz → 404"),
    (
        CheckSpec("c", H, path="/v1/health-check/"),
        Probed(False, "404"),
        "GET :8000/v1/health-check/ → 404",
    ),
    (CheckSpec("c", H, path="/up?key=hunter"), Probed(False, "404"), "GET :8000/up… → 404"),
    (CheckSpec("c", H, path="/up/Xk29fm1/db"), Probed(False, "403"), "GET :8000/up… → 403"),
    (CheckSpec("c", H, path="/Xk29fm1"), Probed(False, "404"), "GET :8000/… → 404"),
    (
        CheckSpec("c", T),
        Probed(False, "connection refused"),
        "tcp :8000 → connection refused",
    ),
    (
        CheckSpec("c", X, command=("pg_isready", "-U", "shop")),
        ExecResult(2, b"no response\n"),
        "exit code 2: no response",
    ),
    (
        CheckSpec("c", X, command=("sh", "-c", "curl -f\n localhost || exit 1")),
        ExecResult(1, b""),
        "exit code 1",
    ),
    (
        CheckSpec("c", X, command=("slow",), timeout_ms=2000),
        ExecResult(None, b""),
        "no response within 2s",
    ),
    (
        CheckSpec("c", X, command=("nothing",)),
        DriverFailed("command_not_found", "there is no nothing", transient=False),
        "there is no nothing",
    ),
]


@pytest.mark.parametrize(("check", "answer", "expected"), CASES, ids=[case[2] for case in CASES])
def test_failing_check_message_shows_the_request_and_the_result(
    check: CheckSpec, answer: Any, expected: str
) -> None:
    fake = Answer(answer)
    probe = Probe(1, "fake", TaskId("t"), 1, check, "10.0.0.1", 20_001, 8000)
    result = named(probe, asyncio.run(run_check(probe, cast("Driver", fake), fake)))
    assert (result.is_healthy, result.message) == (False, expected)


def test_long_check_path_is_truncated_to_leave_space_for_the_result() -> None:
    fake = Answer(Probed(False, "404"))
    check = CheckSpec("c", H, path="/long" * 200)
    probe = Probe(1, "fake", TaskId("t"), 1, check, "10.0.0.1", 0)
    message = named(probe, asyncio.run(run_check(probe, cast("Driver", fake), fake))).message
    assert len(message) == DESCRIPTION_CHARS_MAX + len(" → 404")


MESSAGE_CASES = [
    (H, ProbeResult(1, True, "200"), "200 OK in 4ms"),
    (H, ProbeResult(1, False, "404"), "404 Not Found"),
    (H, ProbeResult(1, False, "599"), "599"),
    (T, ProbeResult(1, True, "connected"), "connected in 4ms"),
    (X, ProbeResult(1, True), "exit code 0 in 4ms"),
    (X, ProbeResult(1, None, "the engine hangs"), "the engine hangs"),
]


@pytest.mark.parametrize(
    ("kind", "result", "expected"), MESSAGE_CASES, ids=[case[2] for case in MESSAGE_CASES]
)
def test_latest_check_result_is_remembered(
    kind: CheckType, result: ProbeResult, expected: str
) -> None:
    clock, [task] = FakeClock(), World().running(job_spec())
    answers = CheckAnswers(clock)
    probe = Probe(1, "fake", task.id, task.attempt, CheckSpec("c", kind), "", 1)
    answers.note(probe, ProbeResult(1, False, "older"), 1)
    answers.note(probe, result, 4)
    assert answers.of(task, "c") == CheckAnswer(result.is_healthy, expected, clock.now_ms())
    assert answers.of(task, "other") is None
    # Results from an earlier attempt do not apply to the current one.
    assert answers.of(msgspec.structs.replace(task, attempt=2), "c") is None


def test_least_recently_updated_check_result_is_evicted_at_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checks, "ANSWERS_MAX", 2)
    [one, two, three] = World().running(job_spec(web={"count": 3}))
    answers = CheckAnswers(FakeClock())
    for task in (one, two, one, three):
        probe = Probe(1, "fake", task.id, task.attempt, CheckSpec("c", T), "", 1)
        answers.note(probe, ProbeResult(1, True), 1)
    assert answers.of(two, "c") is None and answers.of(one, "c") and answers.of(three, "c")
