"""Remove secret values from text written by a task or its engine."""

from __future__ import annotations

import base64
import itertools
import json
from collections.abc import Iterable, Iterator
from urllib.parse import quote

HIDDEN = "(hidden)"
VALUE_CHARS_MIN = 4  # shorter values, such as "1", would match almost any text
FRAGMENT_CHARS = 8  # fragments of a secret are also hidden if they are at least this long
CUT_CHARS_MIN = 200  # drivers and health checks never truncate text to less than this length


def hide_values(text: str, values: Iterable[bytes]) -> str:
    """Return the text with the secret values hidden.

    Individual lines and long fragments of a secret are hidden too. Whitespace is ignored when
    matching, because drivers change it. If the text may have been truncated, a secret's prefix at
    the end of the text is also hidden.
    """
    positions = [at for at, char in enumerate(text) if not char.isspace()]
    dense = "".join(text[at] for at in positions)
    hidden: set[int] = set()
    for value in values:
        for form in _forms(value):
            for start, end in _matches(dense, form, may_be_cut=len(text) >= CUT_CHARS_MIN):
                hidden.update(range(positions[start], positions[end - 1] + 1))
    runs = itertools.groupby(range(len(text)), key=hidden.__contains__)
    return "".join(
        HIDDEN if is_hidden else "".join(text[at] for at in run) for is_hidden, run in runs
    )


def _forms(value: bytes) -> set[str]:
    """Return the encodings in which programs commonly print the value."""
    text = value.decode(errors="replace")
    return {text, json.dumps(text)[1:-1], quote(value, safe=""), base64.b64encode(value).decode()}


def _matches(dense: str, form: str, *, may_be_cut: bool) -> Iterator[tuple[int, int]]:
    """Yield the ranges of `dense` that match `form` or part of it. `dense` has no whitespace."""
    whole = "".join(form.split())
    if len(whole) < VALUE_CHARS_MIN:
        return
    lines = {whole, *("".join(line.split()) for line in form.splitlines())}
    for start in range(len(dense)):
        for end in range(start + VALUE_CHARS_MIN, min(start + FRAGMENT_CHARS, len(dense)) + 1):
            part = dense[start:end]
            if part in lines or (len(part) == FRAGMENT_CHARS and part in whole):
                yield start, end
        if may_be_cut and whole.startswith(dense[start:]):
            yield start, len(dense)
