"""What a value contains, however it came to be and whichever release holds it.

A field counts only if it differs from its default, and by its name. So a release that has a field more
agrees with one that has not, as long as nobody uses it: on digests, and on sizes that decide something in
apply.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from cube.model.encoding import codec

_PLAIN = frozenset((str, int, bool, bytes, float, type(None)))


class _Shape(NamedTuple):
    """Of a struct: its fields' names as they are encoded, in order, and their defaults."""

    tag: object
    names: tuple[str, ...]
    defaults: tuple[object, ...]
    values: Callable[[object], tuple[object, ...]]


def default_of(field: msgspec.structs.FieldInfo) -> object:
    """NODEFAULT for one that must be given."""
    factory = field.default_factory
    return field.default if factory is msgspec.NODEFAULT else factory()


@functools.cache
def _shape_of(kind: type[msgspec.Struct]) -> _Shape:
    fields = msgspec.structs.fields(kind)
    names = tuple(field.name for field in fields)
    # A getter of one name returns no tuple.
    values = operator.attrgetter(*names, "__class__", "__class__")
    return _Shape(
        kind.__struct_config__.tag,
        tuple(field.encode_name for field in fields),
        tuple(map(default_of, fields)),
        values,
    )


def content(value: Any) -> object:
    """The value as maps, lists and scalars, without what is at its default."""
    if type(value) in _PLAIN:
        return value
    if isinstance(value, msgspec.Struct):
        tag, names, defaults, values = _shape_of(type(value))
        found = {
            name: one if type(one) in _PLAIN else content(one)
            for name, one, default in zip(names, values(value), defaults, strict=False)
            if one is not default and one != default
        }
        if tag is not None:
            found[""] = tag
        return found
    if isinstance(value, dict):
        return {key: content(one) for key, one in value.items()}
    if isinstance(value, (tuple, list)):
        return [content(one) for one in value]
    return value  # an enumeration, a set of scalars


def encode_content(value: object) -> bytes:
    """Equal contents give equal bytes. Not for decoding."""
    return codec.encode_part(content(value))
