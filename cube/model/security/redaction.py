"""Remove secret values from text written by a task or its engine."""

import base64
import itertools
import json
from collections.abc import Iterable, Iterator
from urllib.parse import quote

HIDDEN = "(hidden)"
VALUE_CHARS_MIN = 4  # shorter values, such as "1", would match almost any text
FRAGMENT_CHARS = 8  # fragments of a secret are also hidden if they are at least this long
LINE_CHARS_MIN = 16  # shorter lines of a variable's value are not hidden by themselves
CUT_CHARS_MIN = 200  # drivers and health checks never truncate text to less than this length
# Redaction runs on the event loop and takes up to 4 ms for each KiB of secrets.
BYTES_PER_S = 32 << 10
BURST_BYTES = 128 << 10
COST_BYTES_MIN = 128  # accounts for the time needed to decrypt even a short secret


class RedactionBudget:
    """A token bucket for each owner of tasks, which limits the bytes of secrets to search."""

    def __init__(self) -> None:
        self._full_at_ms: dict[str, float] = {}

    def spend(self, owner: str, sizes_bytes: Iterable[int], now_ms: int) -> bool:
        """Charge the owner for secrets of these sizes, or return False if its budget is too low."""
        cost_ms = 1000 * sum(max(size, COST_BYTES_MIN) for size in sizes_bytes) / BYTES_PER_S
        self._full_at_ms = {key: at_ms for key, at_ms in self._full_at_ms.items() if at_ms > now_ms}
        full_at_ms = self._full_at_ms.get(owner, now_ms) + cost_ms
        if full_at_ms - now_ms > 1000 * BURST_BYTES / BYTES_PER_S:
            return False
        self._full_at_ms[owner] = full_at_ms
        return True


def hide_values(text: str, values: Iterable[bytes], variables: Iterable[str] = ()) -> str:
    """Return the text with the secret values hidden.

    Individual lines and long fragments of a secret are hidden too. Whitespace is ignored when
    matching, because drivers change it. If the text may have been truncated, a secret's prefix at
    the end of the text is also hidden. Fragments of `variables` are not hidden, because these often
    contain ordinary words, such as `localhost`.
    """
    positions = [at for at, char in enumerate(text) if not char.isspace()]
    dense = "".join(text[at] for at in positions)
    hidden: set[int] = set()
    forms = {form for value in values for form in _forms(value)}
    may_be_cut = len(text) >= CUT_CHARS_MIN
    for start, end in itertools.chain(
        _matches(dense, forms, may_be_cut=may_be_cut) if forms else (),
        _whole_matches(dense, variables, may_be_cut=may_be_cut),
    ):
        hidden.update(range(positions[start], positions[end - 1] + 1))
    runs = itertools.groupby(range(len(text)), key=hidden.__contains__)
    return "".join(
        HIDDEN if is_hidden else "".join(text[at] for at in run) for is_hidden, run in runs
    )


def _forms(value: bytes) -> set[str]:
    """Return the encodings in which programs commonly print the value."""
    text = value.decode(errors="replace")
    return {text, json.dumps(text)[1:-1], quote(value, safe=""), base64.b64encode(value).decode()}


def _whole_matches(
    dense: str, values: Iterable[str], *, may_be_cut: bool
) -> Iterator[tuple[int, int]]:
    """Yield the ranges of `dense` that match a value, a long line of one, or one that was cut off."""
    forms = {form for value in values for form in _forms(value.encode(errors="replace"))}
    lines = {line for form in forms for line in form.splitlines() if len(line) >= LINE_CHARS_MIN}
    body = dense.rstrip("…)")  # without what follows a quotation that was cut off
    for whole in ("".join(form.split()) for form in forms | lines):
        start = dense.find(head := whole[:VALUE_CHARS_MIN]) if len(whole) >= VALUE_CHARS_MIN else -1
        while start >= 0:
            if dense.startswith(whole, start):
                yield start, start + len(whole)
            elif may_be_cut and start < len(body) and whole.startswith(body[start:]):
                yield start, len(body)
            start = dense.find(head, start + 1)


def _matches(dense: str, forms: Iterable[str], *, may_be_cut: bool) -> Iterator[tuple[int, int]]:
    """Yield the ranges of `dense` that match a form or part of one. `dense` has no whitespace."""
    wholes = {form: "".join(form.split()) for form in forms}
    wholes = {form: whole for form, whole in wholes.items() if len(whole) >= VALUE_CHARS_MIN}
    lines = {"".join(line.split()) for form in wholes for line in form.splitlines()}
    lines.update(wholes.values())
    # A space precedes each form, so that no match can span two of them.
    joined = "".join(f" {whole}" for whole in wholes.values())
    for start in range(len(dense)):
        for end in range(start + VALUE_CHARS_MIN, min(start + FRAGMENT_CHARS, len(dense)) + 1):
            part = dense[start:end]
            if part in lines or (len(part) == FRAGMENT_CHARS and part in joined):
                yield start, end
        # Longer prefixes have already matched as fragments.
        if may_be_cut and len(dense) - start < FRAGMENT_CHARS and f" {dense[start:]}" in joined:
            yield start, len(dense)
