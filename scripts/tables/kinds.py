"""Type and limits of each key of a file. Its reader is asked, with files that have the key wrong."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Sequence

from cube.jobfile.facts import Tree, jobs_with, named, table_at
from cube.jobfile.read import parse_tree
from cube.model.errors import BadConfig, ConfigError

_OF_NO_TYPE: list[object] = [[]]
_NO_WORD = "zzz"
_FAR = 10**9  # beyond the limits of whole numbers that have one
# What the reader says of a value of another type.
_TYPES = {
    "must be text": "text",
    "must be true or false": "`true`, `false`",
    "must be a whole number": "number",
    "must be a duration": "duration",
    "must be a size": "size",
    "must be a number of cores": "cores",
    "must be a number,": "number",
    "must be a table": "table",
}
_CHOICES = re.compile(r"accepted: (\S+(?:, \S+)*)")
_BETWEEN = re.compile(r"must be (?:between )?(-?\d+) (?:and|to) (\d+)(?:, not .*)?")
_AT_LEAST = re.compile(r"must be at least (\d\S*)")


def type_of(section: str, key: str) -> str:
    """What may stand behind the key. It is one of reference.SECTIONS."""
    for tree in jobs_with(section):
        if kind := kind_of(lambda value, tree=tree: _errors_with(tree, section, key, value)):  # type: ignore[misc]
            return kind
    raise AssertionError(f"there is no key {key} in {section}")


def kind_of(errors_with: Callable[[object], Sequence[ConfigError]]) -> str:
    """A key's type and limits in Markdown, from the errors that it has with a value; "": there is no such
    key."""
    errors = errors_with(_OF_NO_TYPE)
    found = [name for said, name in _TYPES.items() if errors and errors[0].problem.startswith(said)]
    if not found:
        return ""
    word = errors_with(_NO_WORD)
    if word and (words := _CHOICES.fullmatch(word[0].hint)):
        return ", ".join(f"`{one}`" for one in words[1].split(", "))
    if errors[0].path.endswith("[0]"):
        return f"list of {found[0]}s"
    far, none = errors_with(_FAR), errors_with(0)
    if found[0] == "number" and far and (limits := _BETWEEN.match(far[0].problem)):
        return f"{int(limits[1]):,} to {int(limits[2]):,}"
    if none and (least := _AT_LEAST.match(none[0].problem)):
        return f"{found[0]} from {least[1]}"
    return found[0]


def _errors_with(tree: Tree, section: str, key: str, value: object) -> list[ConfigError]:
    """Those of the key itself."""
    table_at(tree, section)[key] = value
    path = named(section).replace("[]", "[0]")
    whole = f"{path}.{key}" if path else key
    try:
        parse_tree(copy.deepcopy(tree))
    except BadConfig as bad:
        return [one for one in bad.errors if one.path in (whole, f"{whole}[0]")]
    return []
