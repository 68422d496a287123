"""Parse the NAME=VALUE format that Compose uses for `.env`, env_file and label_file."""

import re
from collections import ChainMap
from collections.abc import Callable, Mapping

from cube.compose.interpolate import Interpolation, VariableUses
from cube.model.errors import BadConfig
from cube.model.job import ENV_MAX
from cube.model.parsing.tree_reader import Errors
from cube.model.parsing.tree_text import TEXT_BYTES_MAX, decoded

# limit per dotenv file; equal to the limit on a group's environment variables
FILE_BYTES_MAX = TEXT_BYTES_MAX
NAMES_MAX = ENV_MAX

# Docker Compose has two kinds of whitespace: blanks around the separator, and Unicode's White_Space
# before a name and after a value. Only a line feed ends a line.
_BLANK = r"[ \t\v\f\r\x85\xa0]"
_SPACES = " \t\n\v\f\r\x85\xa0\u1680\u2028\u2029\u202f\u205f\u3000" + "".join(
    map(chr, range(0x2000, 0x200B))
)
_GAP = re.compile(rf"(?:[{_SPACES}]|#.*)*")
_NAME = re.compile(
    rf"(?:export[ \t]{_BLANK}*|(?!export[ \t]))([\w.\[\]-]+){_BLANK}*(?:([=:]){_BLANK}*|\n|\Z)"
)
_RAW_NAME = re.compile(r"([^= \t\n]+?)(?:(=)|\r?\n|\r?\Z)")
_LINE = re.compile(r".*")
_QUOTED = {quote: re.compile(rf"(?s){quote}((?:[^{quote}\\]|\\.)*){quote}") for quote in "'\""}
_ESCAPE = re.compile(r"\\(0[0-9]{0,3}|.)", re.DOTALL)
_OCTAL = re.compile(r"0[0-3][0-7][0-7]")
# Interpolation runs next, and turns $$ back into $.
_ESCAPED = dict(zip('abfnrtv"\\', '\a\b\f\n\r\t\v"\\', strict=True)) | {"$": "$$"}


def read_dotenv(
    path: str,
    data: bytes,
    variables: Mapping[str, str] | None,
    errors: Errors,
    *,
    earlier: Mapping[str, str] | None = None,
    is_raw: bool = False,
    note: Callable[[str, str], None] | None = None,
    uses: VariableUses | None = None,
) -> dict[str, str | None]:
    """Parse a dotenv file and return its values by name.

    If a line has only a name, its value is None, meaning that it should be taken from the
    environment. Values that are not single-quoted may refer to `variables`, to earlier lines and to
    the values of `earlier` files, in this order of precedence. With `is_raw` (format: raw), each
    value is the rest of its line, verbatim. Errors are reported at `path:line`, and so are unset
    variables, through `note`. `uses` is passed to Interpolation. No message quotes a line, since it
    may hold a password.
    """
    variables_read: dict[str, str | None] = {}
    if len(data) > FILE_BYTES_MAX:
        errors.add(path, f"is {len(data)} bytes long; the limit is {FILE_BYTES_MAX}")
        return variables_read
    try:
        text = decoded(data)
    except BadConfig as bad:
        errors.add(path, bad.errors[0].problem)
        return variables_read
    assigned = dict(earlier or {})
    known = ChainMap(dict(variables or {}), assigned)
    uses = uses or VariableUses()
    interpolation = Interpolation(errors, known, uses, is_secret=True)
    position = 0
    number = 1
    counted = 0  # the position up to which `number` has counted lines
    while (position := _end(_GAP, text, position)) < len(text):
        number = number + text.count("\n", counted, position)
        counted = position
        location = f"{path}:{number}"
        line_end = _end(_LINE, text, position)
        if (match := (_RAW_NAME if is_raw else _NAME).match(text, position)) is None:
            errors.add(location, "is not in the form NAME=VALUE")
            position = line_end
            continue
        name = match[1]
        position = match.end()
        if match[2] is None:
            variables_read[name] = known.get(name)
            uses.passed(name, known.get(name), f"{location} is omitted")
            continue
        quote = text[position : position + 1]
        if is_raw:
            value = text[match.end(2) : line_end].removesuffix("\r")
            position = line_end
        elif quote not in _QUOTED:
            value = text[position:line_end].partition(" #")[0].rstrip(_SPACES)
            position = line_end
        elif quoted := _QUOTED[quote].match(text, position):
            unescape = _in_single_quotes if quote == "'" else _in_double_quotes
            value = _ESCAPE.sub(unescape, quoted[1])
            position = quoted.end()
        else:
            errors.add(location, f"is missing a closing {quote}")
            break
        if "$" in value and not is_raw and quote != "'":
            value = interpolation.text(location, value)
        variables_read[name] = assigned[name] = value
        if len(variables_read) > NAMES_MAX:
            errors.add(path, f"has more than {NAMES_MAX} variables")
            break
    if note is not None:
        interpolation.note_unset(note)
    return variables_read


def _end(pattern: re.Pattern[str], text: str, position: int) -> int:
    """Return the end of the pattern's match at `position`, or `position` if it does not match."""
    return match.end() if (match := pattern.match(text, position)) else position


def _in_single_quotes(escape: re.Match[str]) -> str:
    return "'" if escape[1] == "'" else escape[0]


def _in_double_quotes(escape: re.Match[str]) -> str:
    code = escape[1]
    if _OCTAL.fullmatch(code):
        return chr(int(code, 8))
    if code.startswith("0"):  # Docker Compose drops the 0 of a malformed octal number
        return f"\\{code[1:]}"
    return _ESCAPED.get(code, escape[0])
