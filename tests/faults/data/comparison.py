"""Judge what a client and an operator saw of one ordinary event, with Docker Compose as the oracle."""

import itertools
import re
import statistics
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

EXCESS_S_MAX = 5  # how much longer an outage may be under Cube
# The client sees these events, but they are too ordinary to wake anyone.
UNANNOUNCED = ("clean_exit", "host_pause")


@dataclass(frozen=True)
class Outages:
    """The lengths of one service's outages on each side."""

    compose_s: Sequence[float] = ()
    cube_s: Sequence[float] = ()

    @property
    def excess_s(self) -> float:
        """Return the most by which an outage was longer under Cube, pairing them by length."""
        ranked = (sorted(side, reverse=True) for side in (self.cube_s, self.compose_s))
        pairs = itertools.zip_longest(*ranked, fillvalue=0.0)
        return max((cube_s - compose_s for cube_s, compose_s in pairs), default=0.0)


@dataclass(frozen=True)
class Observed:
    """The observations of one event in the project `job`.

    `outages` has an entry for every service. `crashed` names the services that have crashed under
    Cube, during this event or an earlier one. `problems` are those that `cube status` showed, and
    `undone` lists what Cube refused or failed to do without a person's help.
    """

    event: str
    job: str
    outages: Mapping[str, Outages]
    crashed: Collection[str] = ()
    notifications: Collection[str] = ()
    problems: Collection[str] = ()
    lost_files: Collection[str] = ()
    undone: Collection[str] = ()


def judge(seen: Observed) -> list[str]:
    """Return the ways in which Cube was worse than Docker Compose."""
    broken = [
        f"longer outage: {name} was down for {_listed(outages.cube_s)} under Cube, "
        f"and for {_listed(outages.compose_s)} under Compose"
        for name, outages in seen.outages.items()
        if outages.excess_s > EXCESS_S_MAX
    ]
    broken += [f"lost file: {name}" for name in seen.lost_files]
    broken += [f"manual command needed: {text}" for text in seen.undone]
    broken += [
        f"false notification: {text}"
        for text in seen.notifications
        if not _has_cause(seen, text, counts_outages=seen.event not in UNANNOUNCED)
    ]
    broken += [
        f"false problem in cube status: {text}"
        for text in seen.problems
        if not _has_cause(seen, text, counts_outages=True)
    ]
    return broken


def _has_cause(seen: Observed, alarm: str, *, counts_outages: bool) -> bool:
    """Return True if an outage or a crash explains the alarm. A crash explains none about a node."""
    words = set(re.findall(r"\w+", alarm.partition("\n")[0]))
    names = words & seen.outages.keys() or seen.outages.keys()
    if seen.job in words and any(name in seen.crashed for name in names):
        return True
    return counts_outages and any(seen.outages[name].cube_s for name in names)


def _listed(lengths_s: Sequence[float]) -> str:
    return " + ".join(f"{length_s:.1f}" for length_s in lengths_s or [0]) + " s"


def summary(observations: Sequence[Observed]) -> Iterator[str]:
    """Yield a table of the services' longest outages, in seconds, for each kind of event.

    `n` counts the services that were down on either side, and `of` all that were watched.
    """
    row = "{:16}{:>7}{:>5}{:>5}{:>16}{:>7}{:>13}{:>7}{:>14}{:>8}".format
    sides = ("Compose median", "worst", "Cube median", "worst")
    yield row("event", "events", "n", "of", *sides, "worst excess", "failed")
    for event in sorted({seen.event for seen in observations}):
        events = [seen for seen in observations if seen.event == event]
        watched = [outages for seen in events for outages in seen.outages.values()]
        down = [outages for outages in watched if outages.compose_s or outages.cube_s]
        compose_s = [max(outages.compose_s, default=0) for outages in down] or [0]
        cube_s = [max(outages.cube_s, default=0) for outages in down] or [0]
        figures_s = [
            pick(side) for side in (compose_s, cube_s) for pick in (statistics.median, max)
        ]
        figures_s.append(max((outages.excess_s for outages in down), default=0))
        figures = (f"{figure_s:.1f}" for figure_s in figures_s)
        failed = sum(bool(judge(seen)) for seen in events)
        yield row(event, len(events), len(down), len(watched), *figures, failed)
