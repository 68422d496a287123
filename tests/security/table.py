"""The attacks, and what is said of each: one list for the tests, for scripts/campaigns/attack
and for SECURITY.md."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tests.security.rig import Target

Attempt = Callable[[Target], str]


@dataclass(frozen=True)
class Attack:
    """`attempt` does its worst and returns in a few words what came; it raises AssertionError when it got
    what it wanted."""

    who: str
    wants: str
    attempt: Attempt

    @property
    def name(self) -> str:
        return self.attempt.__name__


ATTACKS: list[Attack] = []


def attack(who: str, wants: str) -> Callable[[Attempt], Attempt]:
    """Puts the function into the table."""

    def add(attempt: Attempt) -> Attempt:
        ATTACKS.append(Attack(who, wants, attempt))
        return attempt

    return add


def markdown(came: dict[str, str]) -> str:
    """A row an attack; `came` by its name."""
    rows = [
        f"| {one.who} | {one.wants} | {came[one.name]} |" for one in ATTACKS if one.name in came
    ]
    return "\n".join(["| who | wants | what came |", "|---|---|---|", *rows])
