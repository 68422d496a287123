"""Look up and compare node attributes for constraints and affinities."""

import functools
import re

from cube.model.cluster import Node
from cube.model.images.platforms import architecture_of
from cube.model.job import Affinity, Constraint, GroupSpec, Operator
from cube.model.parsing import patterns

VERSION_CHARS_MAX = 128  # longer values are compared as text, to avoid parsing huge numbers

_NUMBER = re.compile(r"[+-]?\d+(?:\.\d+)?")
_VERSION = re.compile(r"v?(?P<dotted>\d+(?:\.\d+)+)(?P<suffix>[-+~.].*)?|v(?P<major>\d+)")


def attribute(node: Node, name: str) -> str | None:
    """Return the value of a node attribute, or None if the node does not have it."""
    if name.startswith("node.labels."):
        return node.label(name[len("node.labels.") :])
    if name == "node.id":
        return node.id
    if name == "node.name":
        return node.name
    if name.startswith("driver."):
        driver, _, key = name[len("driver.") :].partition(".")
        info = node.facts.drivers.get(driver)
        if info is None:
            return None
        if key in ("", "healthy"):
            return "true" if info.works else "false"
        return info.attributes.get(key)
    return node.facts.attributes.get(name)


def matches(actual: str | None, operator: Operator, value: str | tuple[str, ...]) -> bool:
    """Return True if the attribute value satisfies the condition.

    A missing attribute satisfies only `!=`, `not_in` and `not_exists`.
    """
    match operator:
        case Operator.EXISTS:
            return actual is not None
        case Operator.NOT_EXISTS:
            return actual is None
        case Operator.IN:
            return actual is not None and any(
                _compare(actual, option) == 0 for option in _as_tuple(value)
            )
        case Operator.NOT_IN:
            return actual is None or all(
                _compare(actual, option) != 0 for option in _as_tuple(value)
            )
        case Operator.EQ:
            return actual is not None and _compare(actual, _as_string(value)) == 0
        case Operator.NE:
            return actual is None or _compare(actual, _as_string(value)) != 0
        case Operator.MATCHES:
            return actual is not None and patterns.found_in(_as_string(value), actual)
        case Operator.LT:
            return actual is not None and _compare(actual, _as_string(value)) < 0
        case Operator.LE:
            return actual is not None and _compare(actual, _as_string(value)) <= 0
        case Operator.GT:
            return actual is not None and _compare(actual, _as_string(value)) > 0
        case Operator.GE:
            return actual is not None and _compare(actual, _as_string(value)) >= 0


def satisfies(node: Node, condition: Constraint | Affinity) -> bool:
    return matches(attribute(node, condition.attribute), condition.operator, condition.value)


def affinities_of(group: GroupSpec) -> tuple[Affinity, ...]:
    """Return the group's affinities, with one for the nodes that need no emulator for its platform."""
    if not group.docker.platform:
        return group.placement.affinities
    native = Affinity("node.arch", value=architecture_of(group.docker.platform), weight=100)
    return (*group.placement.affinities, native)


def format_condition(condition: Constraint | Affinity) -> str:
    """Format a condition for display, such as `node.labels.disk == ssd`."""
    value = (
        condition.value
        if isinstance(condition.value, str)
        else "[" + ", ".join(condition.value) + "]"
    )
    return f"{condition.attribute} {condition.operator.value} {value}".rstrip()


def _as_string(value: str | tuple[str, ...]) -> str:
    return value if isinstance(value, str) else ", ".join(value)


def _as_tuple(value: str | tuple[str, ...]) -> tuple[str, ...]:
    return (value,) if isinstance(value, str) else value


def _compare(actual: str, expected: str) -> int:
    """Compare two attribute values and return -1, 0 or 1.

    They are compared as numbers if both are numbers, as versions if both are versions or numbers,
    and as text otherwise. Version suffixes break a tie only if both values have one, so
    `20.10.24+dfsg1` equals 20.10.24.
    """
    if actual == expected:
        return 0
    left = _comparable(actual)
    right = None if left is None else _comparable(expected)
    if left is None or right is None:
        return _sign(actual, expected)
    if left[0] == right[0] == "number":
        return _sign(float(left[1]), float(right[1]))
    a, b = _parts(left[1]), _parts(right[1])
    length = max(len(a), len(b))
    order = _sign(a + (0,) * (length - len(a)), b + (0,) * (length - len(b)))
    if order == 0 and left[2] and right[2]:
        return _sign(left[2], right[2])
    return order


@functools.lru_cache(maxsize=4096)
def _comparable(text: str) -> tuple[str, str, str] | None:
    """Parse `text` as ("number" or "version", dotted digits, suffix), or return None.

    A "number" such as `20.10` may also be a short version.
    """
    if len(text) > VERSION_CHARS_MAX:
        return None
    if _NUMBER.fullmatch(text):
        return "number", text, ""
    found = _VERSION.fullmatch(text)
    if found is None:
        return None
    return "version", found["dotted"] or found["major"], found["suffix"] or ""


def _parts(dotted: str) -> tuple[int, ...]:
    return tuple(int(part) for part in dotted.lstrip("+-").split("."))


def _sign[Ordered: (float, str, tuple[int, ...])](a: Ordered, b: Ordered) -> int:
    return int(a > b) - int(a < b)
