"""Phrases that one part of Cube writes and another has to recognize.

The text is stored in the replicated state or sent to clients, and no code accompanies it. Earlier
releases write and match the same words, so they must not change. Use a code or a field for
anything new.
"""

from __future__ import annotations

from cube.model.reasons import IMAGE_CHECK

# Parts of a task's message.
STOPPED = "stopped"
CHECK = "check"  # a check's name follows
EXIT_CODE = "exit code"
EXITED_WITH = "exited with code"
KILLED_BY = "killed by signal"
OUT_OF_MEMORY = "out of memory"

# Parts of a deployment's message.
TASK_FAILED = " failed: "  # between a task's name and its message
ROLLED_BACK_TO = "rolled back to v"  # the display form of version_is_back()

# Parts of the API's responses.
TOKEN_REQUIRED = "this cluster requires an API token"
TRY_AGAIN = "nothing was changed; try again"
ON_ONE_NODE = "the image is on one node only: "
MOVE_VOLUME = "cube volume move"


def check_failed(name: str, answer: str) -> str:
    """Format a task's message such as `check http: status 500`."""
    return f"{CHECK} {name}: {answer}"


IMAGE_CHECK_FAILED = check_failed(IMAGE_CHECK, "")


def version_is_back(version: int) -> str:
    """Return the suffix that a failed deployment's message gets when its rollback has succeeded."""
    return f"; rolled back to v{version}"


def listing_hint(collection: str) -> str:
    """Return the API's hint for a name that is not in a collection, such as `jobs`."""
    return f"GET /v1/{collection} lists them"
