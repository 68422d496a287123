"""Tests for parsing W3C Trace Context headers and propagating them to other nodes."""

import pytest
from multidict import CIMultiDict

from cube.api.tracing import STATE_CHARS_MAX, context_of, trace_of
from tests.fakes.served import served
from tests.support.api.auth import IDS, bearer
from tests.support.api.request_forwarding import two_guarded
from tests.support.builders import job_spec

TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
GOOD = f"00-{TRACE}-{PARENT}-01"


@pytest.mark.parametrize(
    ("header", "goes_on"),
    [
        (GOOD, GOOD),
        (f"00-{TRACE}-{PARENT}-00", f"00-{TRACE}-{PARENT}-00"),
        # the header has a future version, so only the known fields are kept
        (f"cc-{TRACE}-{PARENT}-03", GOOD),
        (f"cc-{TRACE}-{PARENT}-01-what-the-future-will-be-like", GOOD),
        (f"cc-{TRACE}-{PARENT}-01.what", None),
        (f"00-{TRACE}-{PARENT}-01-more", None),
        (f"ff-{TRACE}-{PARENT}-01", None),
        (f"00-{'0' * 32}-{PARENT}-01", None),
        (f"00-{TRACE}-{'0' * 16}-01", None),
        (GOOD.upper(), None),
        (GOOD[:-1], None),
        (f"{GOOD}\n", None),
        ("", None),
    ],
)
def test_traceparent_is_accepted_or_ignored_as_the_standard_requires(
    header: str, goes_on: str | None
) -> None:
    trace = trace_of(CIMultiDict(traceparent=header))
    assert (None if trace is None else trace.parent) == goes_on


def test_duplicate_traceparent_headers_are_ignored_and_tracestate_headers_are_joined() -> None:
    assert trace_of(CIMultiDict([("traceparent", GOOD), ("traceparent", GOOD)])) is None
    headers = [("Traceparent", GOOD), ("tracestate", "a=1"), ("tracestate", "b=2")]
    trace = trace_of(CIMultiDict(headers))
    assert trace is not None and trace.state == "a=1,b=2"
    long = trace_of(CIMultiDict(traceparent=GOOD, tracestate="x" * (STATE_CHARS_MAX + 1)))
    assert long is not None and long.state == ""


def test_request_id_is_taken_from_the_header_or_the_trace_id_before_one_is_generated() -> None:
    assert context_of(CIMultiDict(), "ours").request_id == "ours"
    assert context_of(CIMultiDict(traceparent=GOOD), "ours").request_id == TRACE
    both = CIMultiDict({"traceparent": GOOD, "X-Request-Id": "theirs"})
    assert context_of(both, "ours").headers() == {"X-Request-Id": "theirs", "traceparent": GOOD}
    assert context_of(CIMultiDict({"X-Request-Id": "no\tid"}), "ours").request_id == "ours"


async def test_error_response_uses_trace_id_as_request_id() -> None:
    async with served() as api:
        problem = await api.problem("GET", "/v1/jobs/none", 404, headers={"traceparent": GOOD})
        assert problem["request_id"] == TRACE


async def test_forwarded_request_keeps_trace_headers_and_request_id() -> None:
    async with two_guarded() as (first, _, received):
        [task] = first.world.running(job_spec(), "n2")
        sent = {**bearer(IDS["viewer"]), "traceparent": GOOD, "tracestate": "a=1"}
        async with first.client.get(f"/v1/tasks/{task.id}/stats", headers=sent) as response:
            assert response.headers["X-Request-Id"] == TRACE
        assert {name: received[0][name] for name in ("traceparent", "tracestate", "X-Request-Id")} == {
            "traceparent": GOOD, "tracestate": "a=1", "X-Request-Id": TRACE,
        }  # fmt: skip
