"""The registry of attacks, shared by the tests and scripts/campaigns/attack."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.security.rig import Target

Attempt = Callable[[Target], str]


@dataclass(frozen=True)
class Attack:
    """An attack, with a description of the attacker and the goal.

    `attempt` runs the attack and returns a short description of the result. It raises
    AssertionError if the attack succeeds.
    """

    who: str
    wants: str
    attempt: Attempt

    @property
    def name(self) -> str:
        return self.attempt.__name__


ATTACKS: list[Attack] = []


def attack(who: str, wants: str) -> Callable[[Attempt], Attempt]:
    """Return a decorator that registers a function as an attack."""

    def add(attempt: Attempt) -> Attempt:
        ATTACKS.append(Attack(who, wants, attempt))
        return attempt

    return add


def markdown(results: dict[str, str]) -> str:
    """Return a Markdown table with one row per attack. `results` maps attack names to results."""
    rows = [
        f"| {entry.who} | {entry.wants} | {results[entry.name]} |"
        for entry in ATTACKS
        if entry.name in results
    ]
    return "\n".join(["| attacker | goal | result |", "|---|---|---|", *rows])
