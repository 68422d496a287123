"""Exit codes, and the `error:` / `why:` / `try:` format shared by all error messages."""

import re
import sys

OK = 0
FAILED = 1  # the operation failed, or `cube plan` found changes
USAGE = 2  # invalid arguments or an invalid file
UNPLACED = 3
NOT_FOUND = 4
CONFLICT = 5
FORBIDDEN = 6
NO_CLUSTER = 7  # no agent is reachable, or there is no leader
TIMED_OUT = 8
INTERRUPTED = 130

CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class CommandError(Exception):
    """An error that ends a command with the exit code given by `code`.

    Empty parts of the message are not printed.
    """

    def __init__(self, code: int, what: str, why: str = "", hint: str = "") -> None:
        super().__init__(what)
        self.code = code
        self.what = what
        self.why = why
        self.hint = hint


def print_error(what: str, why: str = "", hint: str = "") -> None:
    """Print an error to stderr in the standard format."""
    from cube.model.errors import format_complaint

    sys.stderr.write(clean(format_complaint(what, why, hint)))


def clean(text: str) -> str:
    """Replace control characters, so that text from tasks or files cannot control the terminal."""
    return CONTROL.sub("?", text)
