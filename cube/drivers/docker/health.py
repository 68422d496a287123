"""What the engine says of an image's own check, which the engine makes. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from cube.model.launch import Observation, RunState
from cube.model.lifecycle import Health

ASKED_CHARS_MAX = 80  # of a check's command in its message: enough to know it
SAID_CHARS_MAX = 200  # of its output

Standing = tuple[bool, Health]  # a container runs, and is healthy or not

_WORDS = {"starting": Health.UNKNOWN, "healthy": Health.HEALTHY, "unhealthy": Health.UNHEALTHY}
# Of GET /containers/json: `Up 5 minutes (healthy)`, `(unhealthy)`, `(health: starting)`.
_LISTED = re.compile(r"\((?:health: )?(healthy|unhealthy|starting)\)")


def standing_of(seen: Observation) -> Standing:
    return seen.state is RunState.RUNNING, seen.health


def listed_health(listed: Mapping[str, Any]) -> Health:
    found = _LISTED.search(listed.get("Status") or "")
    return _WORDS[found[1]] if found else Health.NONE


def health_of(inspected: Mapping[str, Any]) -> tuple[Health, str]:
    """And what the check said, if it failed the last time: `curl -f localhost → exit code 7`."""
    seen = inspected["State"].get("Health") or {}
    health = _WORDS.get(seen.get("Status", ""), Health.NONE)
    last = (seen.get("Log") or [{}])[-1]
    code = last.get("ExitCode", 0)
    if health is Health.NONE or not code:
        return health, ""
    test = ((inspected["Config"].get("Healthcheck") or {}).get("Test") or [""])[1:]
    output = " ".join((last.get("Output") or "").split())[:SAID_CHARS_MAX]
    # Below zero: the engine could not ask, or gave up, and says so in place of the output.
    said = f"exit code {code}" if code > 0 else ""
    return health, f"{' '.join(test)[:ASKED_CHARS_MAX]} → {': '.join(filter(None, (said, output)))}"
