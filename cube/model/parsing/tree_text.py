"""Parse TOML and JSON bytes into plain dicts and lists, raising only BadConfig on failure.

The standard parsers assume trusted files, but this input comes from the network. This module
therefore limits the input's size, nesting depth and number of digits.
"""

import json
import re
import tomllib
from typing import NoReturn

from cube.model.errors import BadConfig, ConfigError

FILE = "(file)"  # the path of an error that concerns the file as a whole
# twice the limit on an encoded spec without variables, to allow for comments and whitespace
TEXT_BYTES_MAX = 512 * 1024
# A compose file is sent as JSON, with the variables that its services share written out for each.
JSON_BYTES_MAX = 5 << 20
JSON_VALUES_MAX = TEXT_BYTES_MAX
# tomllib takes quadratic time in the number of parts of a dotted key (8,000 parts take 0.6 s)
KEY_PARTS_MAX = 32
# These limits bound tomllib's run time. Parsing takes up to 25 µs per dot, 10 µs per value or line,
# and 1 µs per digit (while blocking other threads). The largest valid job stays within the limits.
DOTS_MAX = 20_000
PIECES_MAX = 100_000
PIECE_CHARS_MAX = 16_384
INT_DIGITS_MAX = 40  # every quantity fits in 19 digits; Python rejects integers over 4,300 digits
PROBLEM_CHARS_MAX = 300

# Matches a TOML string or comment, even an unterminated one. Removing the matches leaves only the
# document's structure. Every alternative must succeed once its opening character has matched.
# Otherwise the search would backtrack and restart at the next quote, which took hours on half a
# megabyte of `\"`.
_TOML_OPAQUE = re.compile(
    r'"""(?:[^"\\]|\\.|"(?!""))*(?:"{3,5})?'
    r"|'''(?:[^']|'(?!''))*(?:'{3,5})?"
    r'|"(?:[^"\\\n]|\\.)*"?'
    r"|'[^'\n]*'?"
    r"|#[^\n]*",
    re.DOTALL,
)
_BREAK = re.compile(r"[\n=,{}]")
_POSITION = re.compile(r" \(at line \d+, column \d+\)$")
_AT_END = "(at end of document)"


class RepeatedKeys(dict[str, object]):
    """A JSON object with duplicate keys, which are listed in `repeated`."""

    repeated: tuple[str, ...] = ()


def toml_tree(data: bytes) -> dict[str, object]:
    """Parse a TOML document. Raise BadConfig with the line and column of a syntax error."""
    text = decoded(data)
    _check_structure(_TOML_OPAQUE.sub("_", text))
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        _reject(f"is not valid TOML: {_truncate(_with_position(str(error), text))}")
    except RecursionError:
        _reject("is not a valid job or configuration file: lists or tables are nested too deeply")
    except ValueError:  # an integer of more than 4,300 digits, or a date that does not exist
        _reject("is not valid TOML: a number or date is out of range")


def _check_structure(text: str) -> None:
    """Raise BadConfig if tomllib would be slow to parse the text.

    Strings and comments must already have been removed from `text`.
    """
    if text.count(".") > DOTS_MAX:
        _reject(f"the keys have more than {DOTS_MAX} dots in total")
    if sum(map(text.count, "\n=,{}")) > PIECES_MAX:
        _reject(f"has more than {PIECES_MAX} keys, values and lines")
    pieces = _BREAK.split(text)
    if max(piece.count(".") for piece in pieces) >= KEY_PARTS_MAX:
        _reject(f"a dotted key has more than {KEY_PARTS_MAX} parts")
    if max(map(len, pieces)) > PIECE_CHARS_MAX:
        _reject(f"has a key or value of more than {PIECE_CHARS_MAX} characters outside quotes")


def json_tree(data: bytes) -> object:
    """Parse a JSON document. Raise BadConfig with the line and column of a syntax error.

    Objects with duplicate keys are returned as RepeatedKeys, and NaN and infinities as floats.
    These values are rejected later, when the tree is read, so that the error can include their
    path.
    """
    text = decoded(data, JSON_BYTES_MAX)
    if sum(map(text.count, ",:[{")) > JSON_VALUES_MAX:
        _reject(f"has more than {JSON_VALUES_MAX} keys and values")
    try:
        tree: object = json.loads(text, object_pairs_hook=_object, parse_int=limited_int)
    except json.JSONDecodeError as error:
        where = f"(at line {error.lineno}, column {error.colno})"
        _reject(f"is not valid JSON: {_truncate(error.msg)} {where}")
    except RecursionError:
        _reject("is not a valid job: lists or objects are nested too deeply")
    return tree


def decoded(data: bytes, bytes_max: int = TEXT_BYTES_MAX) -> str:
    """Decode a file's contents. Raise BadConfig if the file is too long or not UTF-8."""
    if len(data) > bytes_max:
        _reject(f"is {len(data)} bytes long; the limit is {bytes_max}")
    try:
        return data.decode("utf-8-sig")  # editors on Windows write a byte order mark
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        column = error.start - data.rfind(b"\n", 0, error.start)
        _reject(f"is not UTF-8 text (at line {line}, column {column})")


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    tree = dict(pairs)
    if len(tree) == len(pairs):
        return tree
    marked = RepeatedKeys(tree)
    seen: set[str] = set()
    repeated: dict[str, None] = {}
    for key, _ in pairs:
        if key in seen:
            repeated[key] = None
        seen.add(key)
    marked.repeated = tuple(repeated)
    return marked


def limited_int(digits: str) -> int:
    """Parse an integer. If it has too many digits, return a value outside every valid range."""
    if len(digits) > INT_DIGITS_MAX:  # keep the sign
        digits = ("-" if digits.startswith("-") else "") + "9" * INT_DIGITS_MAX
    return int(digits)


def _with_position(message: str, text: str) -> str:
    """Replace `at end of document` in a tomllib error message with a line and column."""
    line = text.count("\n") + 1
    column = len(text) - text.rfind("\n")
    return message.replace(_AT_END, f"(at line {line}, column {column})")


def _truncate(message: str) -> str:
    """Truncate a parser's error message, which may quote input, but keep the trailing position."""
    if len(message) <= PROBLEM_CHARS_MAX:
        return message
    position = _POSITION.search(message)
    return message[:PROBLEM_CHARS_MAX] + "…" + (position[0] if position else "")


def _reject(problem: str) -> NoReturn:
    raise BadConfig([ConfigError(FILE, problem)])
