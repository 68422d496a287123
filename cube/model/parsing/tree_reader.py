"""Read and validate a parsed TOML or JSON tree, collecting all errors.

There is no separate schema. A Table wraps one dict and remembers each key that is read. close()
therefore knows all valid keys and can suggest a correction for a misspelled key. A failed read
records an error and returns the default, so the caller can continue. Callers check ok() before
comparing two values, so that one mistake causes only one error.
"""

import bisect
import difflib
import enum
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping

from cube.model import units
from cube.model.errors import BadConfig, ConfigError
from cube.model.parsing.tree_text import FILE, INT_DIGITS_MAX, RepeatedKeys
from cube.model.spelling import JOB_FILE, Spelling

# maximum number of errors per file, so that the response to a malicious file stays small
ERRORS_MAX = 200
INTEGER_MAX = (1 << 63) - 1  # the largest integer that the codec and all engines support
NUMBER_END = 10**INT_DIGITS_MAX - 1  # tree_text clamps larger numbers to this value
LINE_CHARS_MAX = 4096  # default length limit for a string
# maximum number of errors per file that get a "did you mean" hint for a user-defined name
NAME_HINTS_MAX = 8
# Number of names compared for a "did you mean" hint, equal to the limit on groups per job. In
# longer lists, only the name's alphabetical neighbours are compared.
NAME_SEARCH_WINDOW = 64
KEY_CHARS_SHOWN = 80
VALUE_CHARS_SHOWN = 40


_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
# characters that are not allowed in a file, a command-line argument or an environment variable
_UNPRINTABLE = re.compile(r"[\x00\ud800-\udfff]")


class Errors:
    """A collector of the errors in one file.

    It keeps up to ERRORS_MAX errors and only counts the rest. `spelling` is for the keys that
    problems and hints mention. An error's path is always its location in the tree.
    """

    def __init__(self, spelling: Spelling = JOB_FILE) -> None:
        self.spelling = spelling
        self.found: list[ConfigError] = []
        self.more = 0
        self._hint_count = 0

    def name_hint(self, name: str, names: Iterable[str], prefix: str = "") -> str:
        """Return a "did you mean" hint for a user-defined name, or an empty string.

        Only the first NAME_HINTS_MAX calls search for a hint, because a search among long, similar
        names takes 0.1 s.
        """
        self._hint_count += 1
        return (
            _did_you_mean(closest_name(name, names), prefix)
            if self._hint_count <= NAME_HINTS_MAX
            else ""
        )

    def add(self, path: str, problem: str, hint: str = "", *, is_unknown_key: bool = False) -> None:
        if len(self.found) < ERRORS_MAX:
            self.found.append(
                ConfigError(path or FILE, problem, hint, is_unknown_key=is_unknown_key)
            )
        else:
            self.more += 1

    @property
    def full(self) -> bool:
        return len(self.found) >= ERRORS_MAX

    def raise_if_any(self) -> None:
        """Raise BadConfig with all recorded errors, if there are any."""
        if self.more:
            self.found.append(ConfigError(FILE, f"and {self.more} more errors"))
        if self.found:
            raise BadConfig(self.found)


def join(path: str, key: str) -> str:
    """Append a key to a dotted path, quoting the key unless it is a bare TOML key."""
    if not _BARE_KEY.fullmatch(key):
        key = shown(key, KEY_CHARS_SHOWN)
    elif len(key) > KEY_CHARS_SHOWN:
        key = key[:KEY_CHARS_SHOWN] + "…"
    return f"{path}.{key}" if path else key


def shown(value: object, chars: int = VALUE_CHARS_SHOWN) -> str:
    """Format any value for an error message, on one line and with bounded length."""
    if isinstance(value, str):
        cut = value[:chars] + ("…" if len(value) > chars else "")
        return '"' + _CONTROL.sub("\ufffd", cut).replace('"', '\\"') + '"'
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return str(value) if abs(value) < NUMBER_END else "a very large number"
    if isinstance(value, float):
        return repr(value)
    return kind(value)


def kind(value: object) -> str:
    """Return a user-friendly name for the value's type."""
    if isinstance(value, bool):
        return "true or false"
    # describing NaN or a huge integer as "a number" would be confusing
    if isinstance(value, int | float):
        return "a number" if as_text(value) is not None else shown(value)
    if isinstance(value, str):
        return "text"
    if isinstance(value, dict):
        return "a table"
    if isinstance(value, list | tuple):
        return "a list"
    return "nothing" if value is None else "a date or time"


def text_problem(value: str, *, chars_max: int = LINE_CHARS_MAX, lines: bool = False) -> str:
    """Return the reason why the text is invalid, or an empty string if it is valid.

    Line breaks and tabs are allowed only if `lines` is true.
    """
    if len(value) > chars_max:
        return f"is {len(value)} characters long; the limit is {chars_max}"
    if (_UNPRINTABLE if lines else _CONTROL).search(value):
        return "contains a NUL character" if lines else "contains a control character"
    return ""


def as_text(value: object) -> str | None:
    """Format a string, number or boolean as text, following TOML's conventions.

    Return None for values of any other type.
    """
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int) and abs(value) < NUMBER_END:
        return str(value)
    if isinstance(value, float) and math.isfinite(value):
        return repr(value)
    return None


class Table:
    """A reader for one table of the tree.

    If the value is not a table, an error is recorded and the value is treated as an empty table.
    """

    def __init__(self, errors: Errors, path: str, tree: object) -> None:
        self.errors = errors
        self.spelling = errors.spelling
        self.path = path
        self._known: dict[str, None] = {}
        self._failed: set[str] = set()
        self._tree: Mapping[object, object] = {}
        if isinstance(tree, dict):
            self._tree = tree
        else:
            errors.add(path, f"must be a table, not {kind(tree)}")
        if isinstance(tree, RepeatedKeys):
            for key in tree.repeated:
                errors.add(self.at(key), "is specified more than once")

    @property
    def is_empty(self) -> bool:
        return not self._tree

    # -- keys --------------------------------------------------------------------------------------

    def at(self, key: str) -> str:
        """Return the full dotted path of a key in this table."""
        return join(self.path, key)

    def has(self, key: str) -> bool:
        """Return True if the key is present. JSON's null counts as absent."""
        self._known[key] = None
        return self._tree.get(key) is not None

    def ok(self, *keys: str) -> bool:
        """Return True if no error was recorded for these keys, so their values are safe to compare."""
        return self._failed.isdisjoint(keys)

    def error(self, key: str, problem: str, hint: str = "") -> None:
        self._known[key] = None
        self._failed.add(key)
        self.errors.add(self.at(key), problem, hint)

    def close(self, synonyms: Mapping[str, str] | None = None) -> None:
        """Record an error for each key that was never read.

        `synonyms` maps the key names of other tools to Cube's names, for use in hints.
        """
        known = list(self._known)
        for key in self._tree:
            if isinstance(key, str) and key in self._known:
                continue
            if self.errors.full:
                self.errors.more += 1
                continue
            if not isinstance(key, str):
                self.errors.add(self.path, f"has a key that is {kind(key)}; keys must be strings")
                continue
            hint = _unknown_key_hint(key, known, synonyms or {})
            self.errors.add(self.at(key), "unknown key", hint, is_unknown_key=True)

    # -- scalars ------------------------------------------------------------------------------

    def raw(self, key: str) -> object:
        """Return the key's value without validation, or None if the key is absent."""
        self._known[key] = None
        return self._tree.get(key)

    def text(
        self,
        key: str,
        default: str = "",
        *,
        required: bool = False,
        pattern: re.Pattern[str] | None = None,
        accepted: str = "",
        chars_max: int = LINE_CHARS_MAX,
    ) -> str:
        """Read a single line of text that matches `pattern`.

        `accepted` describes the valid values in error messages.
        """
        value = self.raw(key)
        if value is None:
            if required:
                self.error(key, "is required", accepted)
            return default
        if not isinstance(value, str):
            self.error(key, f"must be text, not {kind(value)}", accepted)
            return default
        problem = text_problem(value, chars_max=chars_max)
        if not problem and required and not value:
            problem = "must not be empty"
        if not problem and pattern is not None and not pattern.fullmatch(value):
            problem = f"{shown(value)} is not accepted"
        if problem:
            self.error(key, problem, accepted)
            return default
        return value

    def boolean(self, key: str, default: bool) -> bool:
        value = self.raw(key)
        if value is None or isinstance(value, bool):
            return default if value is None else value
        self.error(key, f"must be true or false, not {kind(value)}")
        return default

    def integer(self, key: str, default: int, lowest: int, highest: int) -> int:
        value = self.raw(key)
        if value is None:
            return default
        # many programs write whole numbers as floats in JSON
        if isinstance(value, float) and value.is_integer():
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int):
            number = isinstance(value, float)
            self.error(
                key, f"must be a whole number, not {shown(value) if number else kind(value)}"
            )
        elif not lowest <= value <= highest:
            self.error(key, f"must be between {lowest} and {highest}, not {shown(value)}")
        else:
            return value
        return default

    def choice[E: enum.StrEnum](
        self, key: str, values: type[E], default: E, *, required: bool = False, but: str = ""
    ) -> E:
        """Read a member of the enum `values`. The value passed as `but` is not accepted."""
        value = self.raw(key)
        if value is None and not required:
            return default
        choices = [member.value for member in values if member.value != but]
        accepted = f"accepted: {', '.join(choices)}"
        if value is None:
            self.error(key, "is required", accepted)
        elif not isinstance(value, str):
            self.error(key, f"must be text, not {kind(value)}", accepted)
        elif value not in choices:
            self.error(
                key, f"{shown(value)} is not accepted", spelling_hint(value, choices) or accepted
            )
        else:
            return values(value)
        return default

    # -- quantities ---------------------------------------------------------------------------

    def duration_ms(self, key: str, default_ms: int, lowest_ms: int = 0) -> int:
        """Read a duration such as `"10s"` or a number of seconds, and return milliseconds."""
        value = self._quantity(key, units.parse_duration_ms, default_ms)
        if self.ok(key) and self.has(key) and value < lowest_ms:
            self.error(key, f"must be at least {units.format_duration(lowest_ms)}")
            return default_ms
        return value

    def size_bytes(self, key: str, default_bytes: int) -> int:
        """Read a size such as `"64MiB"` or a number of bytes, and return bytes."""
        return self._quantity(key, units.parse_size_bytes, default_bytes)

    def cpu_milli(self, key: str, default_milli: int) -> int:
        """Read a number of cores and return millicores."""
        return self._quantity(key, units.parse_cpu_milli, default_milli)

    def _quantity(self, key: str, parse: Callable[[object], int], default: int) -> int:
        value = self.raw(key)
        if value is None:
            return default
        # an integer such as 10**400 would overflow a float
        if isinstance(value, int) and abs(value) > INTEGER_MAX:
            self.error(key, "is out of range")
            return default
        if isinstance(value, str) and (problem := text_problem(value)):
            self.error(key, problem)
            return default
        try:
            return parse(value)
        except ValueError as error:
            self.error(key, str(error))
            return default

    # -- nested -------------------------------------------------------------------------------

    def items(self, key: str, items_max: int) -> list[tuple[str, object]]:
        """Return a (path, value) pair for each list item, or an empty list if the key is absent."""
        value = self.raw(key)
        if value is None:
            return []
        if not isinstance(value, list | tuple):
            self.error(key, f"must be a list, not {kind(value)}")
            return []
        if len(value) > items_max:
            self.error(key, f"has {len(value)} items; the limit is {items_max}")
            return []
        return [(f"{self.at(key)}[{index}]", item) for index, item in enumerate(value)]

    def texts(
        self,
        key: str,
        items_max: int,
        *,
        lines: bool = False,
        bytes_max: int = 64 * 1024,
        pattern: re.Pattern[str] | None = None,
        accepted: str = "",
    ) -> tuple[str, ...]:
        """Read a list of strings whose total size is at most `bytes_max` bytes.

        Line breaks are allowed only if `lines` is true.
        """
        if isinstance(self._tree.get(key), str):
            self._known[key] = None
            self.error(key, "must be a list of strings, not a single string", 'use ["…", "…"]')
            return ()
        strings: list[str] = []
        total = 0
        for path, item in self.items(key, items_max):
            if not isinstance(item, str):
                problem = f"must be text, not {kind(item)}"
            else:
                problem = text_problem(item, chars_max=bytes_max, lines=lines)
                if not problem and pattern is not None and not pattern.fullmatch(item):
                    problem = f"{shown(item)} is not accepted"
            if problem:
                self._failed.add(key)
                self.errors.add(path, problem, accepted)
            elif isinstance(item, str):
                strings.append(item)
                total += len(item.encode())
        if total > bytes_max:
            self.error(key, f"is {total} bytes long in total; the limit is {bytes_max}")
        return tuple(strings) if self.ok(key) else ()

    def inner(self, key: str, tree: object) -> Table:
        """Wrap `tree` in a Table whose path is the given key."""
        return Table(self.errors, self.at(key), tree)

    def table(self, key: str) -> Table:
        """Return the table under the key, or an empty table if the key is absent."""
        value = self.raw(key)
        inner = self.inner(key, {} if value is None else value)
        if value is not None and not isinstance(value, dict):
            self._failed.add(key)
        return inner

    def tables(self, key: str, items_max: int) -> list[Table]:
        """Read a list of tables, written `[[…]]` in TOML."""
        if isinstance(self._tree.get(key), dict):
            self._known[key] = None
            hint = "use a list" if self.spelling.is_compose else "use [[…]] in TOML"
            self.error(key, "must be a list of tables, not a table", hint)
            return []
        return [Table(self.errors, path, item) for path, item in self.items(key, items_max)]

    def entries(self, items_max: int, what: str) -> Iterator[tuple[str, object]]:
        """Yield every key and value of a table whose keys are user-defined names."""
        if len(self._tree) > items_max:
            self.errors.add(self.path, f"has {len(self._tree)} {what}; the limit is {items_max}")
            for key in self._tree:
                if isinstance(key, str):
                    self._known[key] = None
            return
        for key, value in list(self._tree.items()):
            if isinstance(key, str):
                self._known[key] = None
                yield key, value
        self.close()


def closest_name(name: str, names: Iterable[str]) -> str:
    """Return the entry of `names` that is most similar to `name`, or "" if none is close.

    In a long list, only the entries that sort near `name` are compared.
    """
    name = name[:KEY_CHARS_SHOWN]
    known = sorted(names)
    if len(known) > NAME_SEARCH_WINDOW:
        first = max(0, bisect.bisect(known, name) - NAME_SEARCH_WINDOW // 2)
        known = known[first : first + NAME_SEARCH_WINDOW]
    found = difflib.get_close_matches(
        name, [candidate[:KEY_CHARS_SHOWN] for candidate in known], n=1
    )
    return found[0] if found else ""


def _unknown_key_hint(key: str, known: list[str], synonyms: Mapping[str, str]) -> str:
    accepted = f"accepted: {', '.join(known)}" if known else ""
    return _did_you_mean(synonyms.get(key, "")) or spelling_hint(key, known) or accepted


def spelling_hint(word: str, words: list[str]) -> str:
    if len(word) < 3:  # too short for a reliable suggestion: `=` is as close to `>=` as to `==`
        return ""
    near = difflib.get_close_matches(word[:KEY_CHARS_SHOWN].lower(), words, n=1, cutoff=0.6)
    return _did_you_mean("".join(near))


def _did_you_mean(closest: str, prefix: str = "") -> str:
    return f"did you mean `{prefix}{closest}`?" if closest else ""
