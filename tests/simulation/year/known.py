"""The faults that Cube is known to have. Remove an entry when its fault is fixed."""

from __future__ import annotations

import re

# The violations that each fault causes.
KNOWN = {
    "returning-volume-stops-the-database": (
        "(?s)add a volume: a command fails .*(are on different nodes|was lost with node).*"
    ),
}


def name_of_known(violation: str) -> str | None:
    return next((name for name, pattern in KNOWN.items() if re.fullmatch(pattern, violation)), None)
