"""Judge Cube's forecast and alarms by what a client and a webhook receiver saw.

The outage campaigns, with real hosts and in the simulator, each record a `Round` and pass it to
`judge`. Times are in seconds, on the observer's clock.
"""

import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

OUTAGE_S = 60  # a longer outage must be reported
REPORT_S = 75  # by this time from its start
TAIL_S = 10  # the probes this close to the end of a fault show how the fault left a service
GAP_S_MAX = 20  # a service that stays up may fail until its dead tasks have left the rotation
LATENESS_S_MAX = 20  # the allowed error of a promised time, for a busy machine
_RESOLVED = "resolved: "


class Probe(NamedTuple):
    """One request. `started_s` is the start of the process that answered, or None if none did."""

    at_s: float
    started_s: float | None


class Outage(NamedTuple):
    began_s: float
    ended_s: float

    @property
    def length_s(self) -> float:
        return self.ended_s - self.began_s


@dataclass
class Service:
    """A group, the nodes that it has run on, and the client's requests to it in order."""

    job: str
    group: str
    nodes: set[str] = field(default_factory=set)
    probes: list[Probe] = field(default_factory=list)

    def outages(self) -> list[Outage]:
        """Return the periods from the first to the last of consecutive failed requests."""
        runs = itertools.groupby(list(self.probes), lambda probe: probe.started_s is None)
        failures = (list(probes) for has_failed, probes in runs if has_failed)
        return [Outage(probes[0].at_s, probes[-1].at_s) for probes in failures]

    def is_named_in(self, text: str) -> bool:
        names = "|".join(map(re.escape, [self.job, *self.nodes]))
        return re.search(rf"(?<![\w-])({names})(?![a-z0-9-])", text) is not None


@dataclass
class Round:
    """The observations of one round.

    `messages` holds the bodies of notifications, and `statuses` the output of `cube status`, each
    with its time. `forecast` is the lost host's entry in `cube plan lose -o json`, and is None
    after any other fault.
    """

    services: list[Service]
    is_harmless: bool = False
    fault_s: float = 0.0
    healed_s: float = 0.0
    forecast: dict[str, Any] | None = None
    messages: list[tuple[float, str]] = field(default_factory=list)
    statuses: list[tuple[float, str]] = field(default_factory=list)

    def alarms(self) -> list[tuple[float, str]]:
        """Return the announced problems, with their times."""
        return [one for one in self._paragraphs() if not one[1].startswith(_RESOLVED)]

    def unresolved(self) -> set[str]:
        """Return the headlines of the problems that have had no all-clear since their last alarm."""
        headlines: set[str] = set()
        for _, text in self._paragraphs():
            headline = text.splitlines()[0].rpartition(" (")[0]
            if headline.startswith(_RESOLVED):
                headlines.discard(headline.removeprefix(_RESOLVED))
            elif not headline.endswith(" failed over"):  # an event, which has no all-clear
                headlines.add(headline)
        return headlines

    def problem_lines(self) -> list[tuple[float, str]]:
        lines = ((at_s, line) for at_s, text in self.statuses for line in text.splitlines())
        return [one for one in lines if one[1].startswith(("! ", "    "))]

    def _paragraphs(self) -> list[tuple[float, str]]:
        return [(at_s, text) for at_s, body in self.messages for text in body.split("\n\n")]


def judge(seen: Round) -> tuple[list[str], Counter[str]]:
    """Return the promises that Cube broke in the round, and counts of what was checked."""
    counts = Counter({"alarms": len(seen.alarms())})
    broken = [f"no all-clear for: {headline}" for headline in sorted(seen.unresolved())]
    broken += [
        f"false alarm: {text}"
        for at_s, text in seen.alarms()
        if seen.is_harmless or at_s < seen.fault_s
    ]
    for service in seen.services:
        name = f"{service.job}.{service.group}"
        for outage in service.outages():
            if outage.length_s > OUTAGE_S:
                counts["long outages"] += 1
                broken += [f"{name}: {text}" for text in _check_reports(seen, service, outage)]
        if seen.forecast is not None:
            promise = _promise(seen.forecast, service)
            counts[promise["outcome"]] += 1
            broken += [f"{name}: {text}" for text in _check_promise(seen, service, promise)]
    return broken, counts


def _check_reports(seen: Round, service: Service, outage: Outage) -> Iterator[str]:
    def names_it(reports: Iterable[tuple[float, str]], since_s: float) -> bool:
        until_s = outage.began_s + REPORT_S
        return any(since_s <= at <= until_s and service.is_named_in(text) for at, text in reports)

    what = f"an outage of {outage.length_s:.0f} s"
    if not names_it(seen.alarms(), seen.fault_s):
        yield f"{what} was not notified within {REPORT_S} s"
    if not names_it(seen.problem_lines(), outage.began_s):
        yield f"{what} was not in cube status within {REPORT_S} s"


def _promise(forecast: dict[str, Any], service: Service) -> dict[str, Any]:
    groups = (
        group for job in forecast["jobs"] if job["job"] == service.job for group in job["groups"]
    )
    return next((one for one in groups if one["group"] == service.group), {"outcome": "nothing"})


def _check_promise(seen: Round, service: Service, promise: dict[str, Any]) -> Iterator[str]:
    tail = [one for one in service.probes if 0 <= seen.healed_s - one.at_s <= TAIL_S]
    outages = [one for one in service.outages() if seen.fault_s <= one.ended_s <= seen.healed_s]
    outcome = _outcome(tail, seen.fault_s)
    if outcome != promise["outcome"]:
        yield f"the forecast was {promise['outcome']}, but the client saw {outcome}"
    elif outcome == "stays_up":
        if (gap_s := max((one.length_s for one in outages), default=0)) > GAP_S_MAX:
            yield f"it was to stay up, but failed for {gap_s:.0f} s"
        if failed := sum(one.started_s is None for one in tail):
            yield f"it was to stay up, but {failed} of the last {len(tail)} requests failed"
    elif outcome == "comes_back":
        back_s = max((one.ended_s for one in outages), default=seen.fault_s) - seen.fault_s
        promised_s = promise["back_after_ms"] / 1000
        if back_s > promised_s + LATENESS_S_MAX:
            yield f"it was to be back after {promised_s:.0f} s, but took {back_s:.0f} s"


def _outcome(tail: Sequence[Probe], fault_s: float) -> str:
    starts = [one.started_s for one in tail if one.started_s is not None]
    if not starts:
        return "stays_down"
    return "stays_up" if min(starts) < fault_s else "comes_back"
