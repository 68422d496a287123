"""Evaluate the regular expressions of `matches` constraints with RE2, which runs in linear time.

This is the only module that evaluates user-supplied patterns. Python's `re` can take years to match
a 30-character string, and blocks all threads while it runs.
"""

import functools
from typing import Protocol

PATTERN_CHARS_MAX = 256
# attribute values are truncated to this length; names and labels are always shorter
VALUE_CHARS_MAX = 256
# Memory limit for one compiled pattern. It allows about 600 instructions; typical patterns have 5
# to 100. Matching a node id then takes up to 0.3 ms, compared to 5 ms with RE2's default of 8 MiB.
PATTERN_BYTES_MAX = 8 << 10
# Maximum total size of a job's compiled patterns (see steps_of). The size is limited because the
# leader matches the patterns against 300 nodes on its event loop.
STEPS_MAX = 500
PATTERN_CACHE_SIZE = 1024  # number of compiled patterns to cache
# Cache match results, so that each pattern is matched against each value only once, no matter how
# often the scheduler runs.
MATCH_CACHE_SIZE = 16_384

_NOT_SUPPORTED = "lookahead, lookbehind and backreferences are not supported"
_UNSUPPORTED_SYNTAX_ERRORS = (
    "invalid perl operator",
    "invalid escape sequence: \\",
)  # Prefixes of RE2's errors for lookaround and backreferences. Other mistakes can cause them too.


class _Pattern(Protocol):
    @property
    def programsize(self) -> int: ...
    def search(self, text: str) -> object | None: ...


@functools.lru_cache(maxsize=MATCH_CACHE_SIZE)
def found_in(pattern: str, value: str) -> bool:
    """Return True if the pattern matches part of the value. An invalid pattern never matches."""
    compiled = _compiled(pattern)
    return not isinstance(compiled, str) and compiled.search(value[:VALUE_CHARS_MAX]) is not None


def pattern_error(pattern: str) -> str:
    """Return the reason why the pattern is invalid, or an empty string if it is valid.

    The reason is a phrase without a subject, which the caller must supply.
    """
    compiled = _compiled(pattern)
    return compiled if isinstance(compiled, str) else ""


def steps_of(pattern: str) -> int:
    """Return the size of the compiled pattern, which determines its cost per character."""
    compiled = _compiled(pattern)
    return 0 if isinstance(compiled, str) else compiled.programsize


@functools.lru_cache(maxsize=PATTERN_CACHE_SIZE)
def _compiled(pattern: str) -> _Pattern | str:
    """Return the compiled pattern, or an error message if the pattern is invalid."""
    if len(pattern) > PATTERN_CHARS_MAX:
        return f"is {len(pattern)} characters long; the limit is {PATTERN_CHARS_MAX}"
    import re2  # imported lazily, because loading the native library takes 15 ms

    options = re2.Options()
    options.max_mem = PATTERN_BYTES_MAX
    options.log_errors = False  # otherwise RE2 would write errors to stderr, bypassing the log
    options.never_capture = True
    try:
        compiled: _Pattern = re2.compile(pattern, options)
    except UnicodeEncodeError:
        return "is not a valid regular expression: it contains an unpaired Unicode surrogate"
    except re2.error as error:
        message = error.args[0].decode(errors="replace")
        note = f" ({_NOT_SUPPORTED})" if message.startswith(_UNSUPPORTED_SYNTAX_ERRORS) else ""
        return f"is not a regular expression that Cube supports: {message}{note}"
    return compiled
