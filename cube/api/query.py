"""Parse query parameters and paginate lists. Invalid input raises a Problem with status 400."""

import base64
import binascii
import bisect
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from cube.api.errors import Problem, did_you_mean
from cube.model.job import NAME_CHARS_MAX
from cube.model.units import whole_number

LIMIT_DEFAULT = 100
LIMIT_MAX = 1_000
WORDS_MAX = 16  # maximum number of values in one comma-separated parameter
LIST_FORMATS = ("json", "prometheus")  # "prometheus" returns scrape targets for http_sd
INTEGER_MAX = (1 << 63) - 1
_NAME = msgspec.msgpack.Decoder(str)
_CURSOR_CHARS_MAX = 512  # names are short, so a longer cursor cannot be valid


def group_name(query: Mapping[str, str]) -> str:
    """Return the parameter `group` for use in a command, or "" if it is missing."""
    group = query.get("group", "")
    if "group" in query and not (0 < len(group) <= NAME_CHARS_MAX and group.isprintable()):
        raise Problem("bad_parameter", "group: must be the name of a group")
    return group


def integer(
    query: Mapping[str, str], name: str, default: int, low: int, high: int = INTEGER_MAX
) -> int:
    text = query.get(name)
    if text is None:
        return default
    number = whole_number(text, 19)
    if number is None or not low <= number <= high:
        accepted = f"from {low} to {high}" if high < INTEGER_MAX else f"of at least {low}"
        raise Problem("bad_parameter", f"{name} must be a whole number {accepted}")
    return number


def flag(query: Mapping[str, str], name: str) -> bool:
    """Return a boolean parameter, which is true for `1`, `true` or an empty value."""
    text = query.get(name)
    if text is None or text in ("0", "false"):
        return False
    if text in ("1", "true", ""):
        return True
    raise Problem("bad_parameter", f"{name} must be 1 or 0")


def words(query: Mapping[str, str], name: str, known: Sequence[str]) -> frozenset[str] | None:
    """Parse a comma-separated list of `known` values, or return None if the parameter is absent."""
    text = query.get(name)
    if text is None:
        return None
    values = [value.strip() for value in text.split(",")]
    if len(values) > WORDS_MAX:
        raise Problem("bad_parameter", f"{name} has more than {WORDS_MAX} values")
    for value in values:
        if value not in known:
            hint = did_you_mean(value, known) or f"expected one of: {', '.join(known)}"
            raise Problem("bad_parameter", f"{name}: unknown value {value[:64]!r}", hint=hint)
    return frozenset(values)


def limit_of(query: Mapping[str, str]) -> int:
    return integer(query, "limit", LIMIT_DEFAULT, 1, LIMIT_MAX)


def cursor_of[Place](
    query: Mapping[str, str], decoder: msgspec.msgpack.Decoder[Place]
) -> Place | None:
    """Decode the cursor that marks the end of the previous page. Raise Problem if it is invalid."""
    text = query.get("cursor")
    if text is None:
        return None
    try:
        if len(text) > _CURSOR_CHARS_MAX:
            raise ValueError
        data = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
        return decoder.decode(data)
    except binascii.Error, ValueError, msgspec.MsgspecError:
        raise Problem(
            "bad_parameter",
            "invalid cursor: it was not returned by this list",
            hint="leave it out to start from the beginning",
        ) from None


def cursor_text(place: object) -> str:
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(place)).rstrip(b"=").decode()


def sorted_page[Item](
    items: Iterable[Item], name_of: Callable[[Item], str], query: Mapping[str, str]
) -> tuple[Sequence[Item], str | None]:
    """Sort the items by name and paginate them with page_by_name()."""
    return page_by_name(sorted(items, key=name_of), name_of, query)


def page_by_name[Item](
    items: Sequence[Item], name_of: Callable[[Item], str], query: Mapping[str, str]
) -> tuple[Sequence[Item], str | None]:
    """Return one page of `items`, which must be sorted by `name_of`, and the next page's cursor."""
    limit = limit_of(query)
    after = cursor_of(query, _NAME)
    start = 0 if after is None else bisect.bisect_right(items, after, key=name_of)
    page = items[start : start + limit]
    more = start + limit < len(items)
    return page, cursor_text(name_of(page[-1])) if more else None
