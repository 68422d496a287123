"""The faults that Cube is known to have. Remove an entry when its fault is fixed."""

import re

# The violations that each fault causes.
KNOWN: dict[str, str] = {}


def name_of_known(violation: str) -> str | None:
    return next((name for name, pattern in KNOWN.items() if re.fullmatch(pattern, violation)), None)
