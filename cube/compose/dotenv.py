"""Parse the NAME=VALUE format that Compose uses for `.env`, env_file and label_file."""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Callable, Mapping

from cube.compose.interpolate import Interpolation
from cube.model.errors import BadConfig
from cube.model.parsing.tree_reader import Errors, shown
from cube.model.parsing.tree_text import decoded

# limit per dotenv file; equal to the limit on a group's environment variables
FILE_BYTES_MAX = 64 * 1024
NAMES_MAX = 4_096

_ASSIGNMENT = re.compile(r"(?:export[ \t]+)?([A-Za-z_][A-Za-z0-9_.-]*)[ \t]*(?:([=:])[ \t]*(.*))?")
_COMMENT = re.compile(r"(?:^|[ \t])#.*")
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_INSIDE = {"'": re.compile(r"[^']*"), '"': re.compile(r'(?:[^"\\]|\\.)*')}
_ESCAPED = {"n": "\n", "r": "\r", "t": "\t"}
# The only characters that count as whitespace in a dotenv file. Other characters that Python treats
# as whitespace or line breaks are part of the value.
_BLANKS = " \t"


def read_dotenv(
    path: str,
    data: bytes,
    variables: Mapping[str, str] | None,
    errors: Errors,
    *,
    earlier: Mapping[str, str] | None = None,
    is_raw: bool = False,
    note: Callable[[str, str], None] | None = None,
    assumed: dict[str, str] | None = None,
) -> dict[str, str | None]:
    """Parse a dotenv file and return its values by name.

    If a line has only a name, its value is None, meaning that it should be taken from the
    environment. Values that are not single-quoted may refer to `variables`, to earlier lines and to
    the values of `earlier` files, in this order of precedence. With `is_raw` (format: raw), each
    value is the rest of its line, verbatim. Errors are reported at `path:line`, and so are unset
    variables, through `note`. `assumed` is passed to Interpolation.
    """
    variables_read: dict[str, str | None] = {}
    if len(data) > FILE_BYTES_MAX:
        errors.add(path, f"is {len(data)} bytes long; at most {FILE_BYTES_MAX} are read")
        return variables_read
    try:
        lines = [line.removesuffix("\r") for line in decoded(data).split("\n")]
    except BadConfig as bad:
        errors.add(path, bad.errors[0].problem)
        return variables_read
    assigned = dict(earlier or {})
    known = ChainMap(dict(variables or {}), assigned)
    interpolation = Interpolation(errors, known, assumed)
    number = 0
    while number < len(lines):
        line, location = lines[number].lstrip(), f"{path}:{number + 1}"
        number += 1
        if not line or line.startswith("#"):
            continue
        match = _ASSIGNMENT.fullmatch(line)
        if match is None:
            errors.add(location, f"{shown(line)} is not NAME=VALUE")
            continue
        name, separator, text = match[1], match[2], match[3] or ""
        if is_raw and separator:
            text = line[match.end(2) :]
        if separator is None:
            variables_read[name] = known.get(name)
            if assumed is not None and name not in known:
                assumed.setdefault(name, f"{location} is left out")
            continue
        if text[:1] in ("'", '"') and not is_raw:
            value, number = _quoted(lines, number, text, location, errors)
            literal = text[0] == "'"
        else:
            value, literal = (text if is_raw else _COMMENT.sub("", text).rstrip(_BLANKS)), is_raw
        if not literal and "$" in value:
            value = interpolation.text(location, value)
        variables_read[name] = assigned[name] = value
        if len(variables_read) > NAMES_MAX:
            errors.add(path, f"has more than {NAMES_MAX} names")
            break
    if note is not None:
        interpolation.note_unset(note)
    return variables_read


def _quoted(
    lines: list[str], number: int, text: str, location: str, errors: Errors
) -> tuple[str, int]:
    """Return a quoted value, which may span lines, and the number of the following line."""
    quote, line = text[0], text[1:]
    inner: list[str] = []
    while True:
        body = _INSIDE[quote].match(line)
        assert body is not None
        inner.append(body[0])
        if line.startswith(quote, body.end()):
            break
        if number >= len(lines):
            errors.add(location, f"has a {quote} without its end")
            return "", number
        inner[-1] = line  # a trailing backslash is part of the value
        line, number = lines[number], number + 1
    rest = line[body.end() + 1 :].strip(_BLANKS)
    if rest and not rest.startswith("#"):
        errors.add(location, f"continues after its closing {quote}")
    value = "\n".join(inner)
    return (value if quote == "'" else _ESCAPE.sub(_unescaped, value)), number


def _unescaped(match: re.Match[str]) -> str:
    letter = match[1]
    if letter == "$":
        return "$$"  # interpolation runs next and turns $$ back into $
    return _ESCAPED.get(letter, letter if letter in "\"\\'" else match[0])
