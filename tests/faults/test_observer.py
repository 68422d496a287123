"""The outside observer's verdict on rounds whose outcome is known."""

import pytest

from tests.faults.observer import Probe, Round, Service, judge

FAULT_S, HEALED_S = 100, 200
ALARM = (130.0, "n1 is down (noon)\n  try: cube node show n1")
ALL_CLEAR = (210.0, "resolved: n1 is down (later)")
STATUS = (160.0, "shop  service  v1\n! n1 is down")
BACK_AFTER_S = {"stays_up": 0, "comes_back": 30, "stays_down": HEALED_S - FAULT_S + 1}


def round_with(down_s: int) -> Round:
    """Return a round in which the task on n1 dies, and another serves `down_s` later."""
    back_s = FAULT_S + down_s if down_s else 0
    probes = [
        Probe(at_s, 0 if at_s < FAULT_S else None if at_s < back_s else back_s)
        for at_s in range(220)
    ]
    services = [Service("shop", "web", {"n1"}, probes)]
    return Round(services, False, FAULT_S, HEALED_S, None, [ALARM, ALL_CLEAR], [STATUS])


def forecast(outcome: str, back_after_s: int = 30) -> dict[str, object]:
    group = {"group": "web", "outcome": outcome, "back_after_ms": back_after_s * 1000}
    return {"jobs": [{"job": "shop", "groups": [group]}]}


@pytest.mark.parametrize("promised", BACK_AFTER_S)
@pytest.mark.parametrize("actual", BACK_AFTER_S)
def test_forecast_must_be_right_in_both_directions(promised: str, actual: str) -> None:
    seen = round_with(BACK_AFTER_S[actual])
    seen.forecast = forecast(promised)
    wrong = f"shop.web: the forecast was {promised}, but the client saw {actual}"
    assert judge(seen)[0] == ([] if promised == actual else [wrong])


def test_service_that_comes_back_much_later_than_promised_fails_the_round() -> None:
    seen = round_with(50)
    seen.forecast = forecast("comes_back", 10)
    assert judge(seen)[0] == ["shop.web: it was to be back after 10 s, but took 49 s"]


@pytest.mark.parametrize(
    ("field", "value", "broken"),
    [
        ("messages", [], "was not notified"),
        ("messages", [(190.0, ALARM[1]), ALL_CLEAR], "was not notified"),
        (
            "messages",
            [(at_s, text.replace("n1", "n12")) for at_s, text in (ALARM, ALL_CLEAR)],
            "not notified",
        ),
        ("messages", [ALARM], "no all-clear"),
        ("messages", [(50.0, ALARM[1]), ALARM, ALL_CLEAR], "false alarm"),
        ("statuses", [(160.0, "shop  service  v1")], "was not in cube status"),
        ("is_harmless", True, "false alarm"),
    ],
)
def test_missing_or_false_report_fails_the_round(field: str, value: object, broken: str) -> None:
    seen = round_with(90)
    setattr(seen, field, value)
    [found] = judge(seen)[0]
    assert broken in found
