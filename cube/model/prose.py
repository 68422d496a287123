"""The type of the state's fields that hold text for people to read."""

from typing import Annotated

# Releases may word such a field differently, so no rule may depend on it, and it counts towards
# neither the state's digest nor its limits.
Prose = Annotated[str, "prose"]
