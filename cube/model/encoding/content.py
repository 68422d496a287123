"""A canonical form of model values that is the same in every release.

Fields are identified by name, and fields with their default value are omitted. Adding an unused
field in a new release therefore changes neither the digests nor the sizes on which apply() bases
its decisions. Fields of type Prose are omitted too, so that any release can reword a message.
"""

import functools
import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from cube.model.encoding import codec
from cube.model.prose import Prose

_PLAIN = frozenset((str, int, bool, bytes, float, type(None)))


class _Shape(NamedTuple):
    """The encoded field names of a struct type, in order, and their default values."""

    tag: object
    names: tuple[str, ...]
    defaults: tuple[object, ...]
    values: Callable[[object], tuple[object, ...]]


def default_of(field: msgspec.structs.FieldInfo) -> object:
    """Return a field's default value, or NODEFAULT if the field is required."""
    factory = field.default_factory
    return field.default if factory is msgspec.NODEFAULT else factory()


@functools.cache
def _shape_of(kind: type[msgspec.Struct]) -> _Shape:
    fields = [field for field in msgspec.structs.fields(kind) if field.type != Prose]
    names = tuple(field.name for field in fields)
    # Add dummy attribute names, because attrgetter does not return a tuple when given a single
    # name.
    values = operator.attrgetter(*names, "__class__", "__class__")
    return _Shape(
        kind.__struct_config__.tag,
        tuple(field.encode_name for field in fields),
        tuple(map(default_of, fields)),
        values,
    )


def content(value: Any) -> object:
    """Convert a value to maps, lists and scalars, omitting prose and default values."""
    if type(value) in _PLAIN:
        return value
    if isinstance(value, msgspec.Struct):
        tag, names, defaults, values = _shape_of(type(value))
        by_name = {
            name: item if type(item) in _PLAIN else content(item)
            for name, item, default in zip(names, values(value), defaults, strict=False)
            if item is not default and item != default
        }
        if tag is not None:
            by_name[""] = tag
        return by_name
    if isinstance(value, dict):
        return {key: content(item) for key, item in value.items()}
    if isinstance(value, (tuple, list)):
        return [content(item) for item in value]
    return value  # the value is an enum or a set of scalars


def encode_content(value: object) -> bytes:
    """Encode a value in canonical form, for hashing it or measuring its size.

    The result cannot be decoded.
    """
    return codec.encode_part(content(value))
