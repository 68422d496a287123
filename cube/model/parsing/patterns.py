"""The regular expressions of `matches`, as RE2 runs them: in a time that grows with the text, whatever the
pattern. The one place that evaluates patterns of users: Python's `re` may take years for thirty
characters, and holds up every thread meanwhile.
"""

from __future__ import annotations

import functools
from typing import Protocol

PATTERN_CHARS_MAX = 256
VALUE_CHARS_MAX = 256  # of an attribute, as given to a pattern: names and labels are shorter
# Of one compiled pattern: some 600 steps, where ordinary ones have 5 to 100. What fits takes up to 0.3 ms
# for the id of a node; with RE2's own 8 MiB it could be 5.
PATTERN_BYTES_MAX = 8 << 10
STEPS_MAX = (
    500  # of all patterns of a job: a leader that meets them has 300 nodes to look at, on its loop
)
PATTERNS_KEPT = 1024  # compiled
ANSWERS_KEPT = 16_384  # a pattern is tried once on each value, however often it is planned by

_NOT_SUPPORTED = "lookahead, lookbehind and backreferences are not supported"
_FOREIGN = (
    "invalid perl operator",
    "invalid escape sequence: \\",
)  # RE2's words for these, among others


class _Pattern(Protocol):
    @property
    def programsize(self) -> int: ...
    def search(self, text: str) -> object | None: ...


@functools.lru_cache(maxsize=ANSWERS_KEPT)
def found_in(pattern: str, value: str) -> bool:
    """Whether some part of the value matches. A pattern that is refused is found nowhere."""
    compiled = _compiled(pattern)
    return not isinstance(compiled, str) and compiled.search(value[:VALUE_CHARS_MAX]) is not None


def refusal(pattern: str) -> str:
    """What is wrong with the pattern, as the rest of a sentence about it; empty: nothing."""
    compiled = _compiled(pattern)
    return compiled if isinstance(compiled, str) else ""


def steps_of(pattern: str) -> int:
    """How large it is once compiled: what it takes for each character grows with that."""
    compiled = _compiled(pattern)
    return 0 if isinstance(compiled, str) else compiled.programsize


@functools.lru_cache(maxsize=PATTERNS_KEPT)
def _compiled(pattern: str) -> _Pattern | str:
    """Or the refusal."""
    if len(pattern) > PATTERN_CHARS_MAX:
        return f"is {len(pattern)} characters long; at most {PATTERN_CHARS_MAX} are accepted"
    import re2  # 15 ms and a library: only where there is a pattern

    options = re2.Options()
    options.max_mem = PATTERN_BYTES_MAX
    options.log_errors = False  # they would go to standard error, past the log
    options.never_capture = True
    try:
        compiled: _Pattern = re2.compile(pattern, options)
    except UnicodeEncodeError:
        return "is not a regular expression: it contains half a character"
    except re2.error as error:
        told = error.args[0].decode(errors="replace")
        why = f" ({_NOT_SUPPORTED})" if told.startswith(_FOREIGN) else ""
        return f"is not a regular expression that Cube supports: {told}{why}"
    return compiled
