"""Infer each key's type and limits from the errors that the parser gives for invalid values."""

import re
from collections.abc import Callable, Sequence

from cube.model.errors import ConfigError

_WRONG_TYPE: list[object] = [[]]
_INVALID_CHOICE = "zzz"
_TOO_LARGE = 10**9  # larger than the upper limit of any bounded integer
# Maps the parser's error message for a wrongly typed value to the name of the type.
_TYPES = {
    "must be text": "string",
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


def kind_of(errors_with: Callable[[object], Sequence[ConfigError]]) -> str:
    """Return a key's type and limits as Markdown, or an empty string if there is no such key.

    `errors_with` is a function that takes a value for the key and returns the parser's errors.
    """
    errors = errors_with(_WRONG_TYPE)
    found = [
        name for message, name in _TYPES.items() if errors and errors[0].problem.startswith(message)
    ]
    if not found:
        return ""
    choice_errors = errors_with(_INVALID_CHOICE)
    if choice_errors and (choices := _CHOICES.fullmatch(choice_errors[0].hint)):
        return ", ".join(f"`{one}`" for one in choices[1].split(", "))
    if errors[0].path.endswith("[0]"):
        return f"list of {found[0]}s"
    large_errors, zero_errors = errors_with(_TOO_LARGE), errors_with(0)
    if (
        found[0] == "number"
        and large_errors
        and (limits := _BETWEEN.match(large_errors[0].problem))
    ):
        return f"{int(limits[1]):,} to {int(limits[2]):,}"
    if zero_errors and (least := _AT_LEAST.match(zero_errors[0].problem)):
        return f"{found[0]}, at least {least[1]}"
    return found[0]
