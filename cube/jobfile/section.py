"""The Key and Section classes, which are used to declare the keys and tables of a job file.

The declarations themselves are in keys.py.
"""

import re
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from operator import attrgetter
from typing import Any

import msgspec

from cube.jobfile.values import Schema, ValueType, nullable, pattern_schema
from cube.model.parsing.tree_reader import Table

Tree = dict[str, object]

# The `default_note` value for a key that is required unless other keys make it optional.
REQUIRED = "required"
# `process_help` value that marks a job file key as supported only for containers
ONLY_CONTAINERS = None

_LINK = re.compile(r" ?\(?\[([^\]]+)\]\([^)]*\)\)?")


@dataclass
class Key:
    """One key of a job file.

    The key takes its default value from the corresponding field in the model.
    """

    name: str
    _: KW_ONLY
    type: ValueType
    # name of the model's attribute, if it differs from `name`; may be a dotted path
    field: str = ""

    # Rendering options
    rendered_from: str = ""  # name of the model's attribute to render, if it is not `field`
    nullable: bool = False  # if True, an empty or zero value is rendered as null
    # A predicate that is called with the spec. The key is rendered as null if it returns true.
    is_unset: Callable[[Any], object] | None = None
    # A predicate that is called with the spec. The key is omitted if the predicate returns false.
    applies: Callable[[Any], object] | None = None
    inline: bool = False  # if True, the keys of this table are fields of the enclosing model
    # Name of the key that precedes this one in reading and rendering, if the order differs from
    # that of the model.
    after: str = ""

    # Documentation, in Markdown
    # help text; empty for a table that has its own section in the reference documentation
    help: str = ""
    # Help text for the process driver. It replaces `help`, unless it starts with "+", in which case
    # it is appended to `help`.
    process_help: str | None = ""
    example: str = ""  # an example TOML value, for keys that have no default
    # text that the reference documentation shows instead of the default value
    default_note: str = ""
    default_varies: bool = False  # if True, the default value is omitted from the JSON schema
    needs: str = ""  # a TOML line that must accompany this key
    needs_note: str = ""  # text that the reference shows instead, if that line is only an example
    more: str = ""  # a link to further documentation

    def __post_init__(self) -> None:
        self.field = self.field or self.name
        self.value_in = attrgetter(self.rendered_from or self.field)

    def render(self, spec: object) -> object:
        """Return the key's value in `spec` as it appears in a job tree."""
        if self.is_unset is not None and self.is_unset(spec):
            return None
        value = spec if self.inline else self.value_in(spec)
        return None if self.nullable and not value else self.type.render(value)


class Section:
    """The schema of one TOML table in a job file.

    `defaults` is a model instance that supplies the default values. Keys are documented in the
    order of `keys`. They are parsed and rendered in the order of the model's fields, or in the
    order of `keys` if `in_model_order` is false.
    """

    def __init__(
        self, *keys: Key, defaults: msgspec.Struct, intro: str = "", in_model_order: bool = True
    ) -> None:
        self.intro = intro
        self.defaults = defaults
        self.keys = {key.name: key for key in keys}
        self.documented = {key.name: key for key in keys if key.help}
        self._ordered = sorted(keys, key=self._position) if in_model_order else list(keys)

    def _position(self, key: Key) -> tuple[int, ...]:
        if key.after:
            return (*self._position(self.keys[key.after]), 0)
        return (self.defaults.__struct_fields__.index(key.field),)

    def default(self, name: str) -> Any:
        return self.keys[name].value_in(self.defaults)

    def read(self, table: Table, name: str, default: object = None) -> Any:
        """Read one key, recording errors in `table`. `default` overrides the model's default."""
        default = self.default(name) if default is None else default
        return self.keys[name].type.read(table, name, default)

    def read_all(self, table: Table, /, **given: object) -> dict[str, Any]:
        """Read all keys, and return their values by field name.

        Keys in `given` are not read from the table. Instead, `given` supplies either the value or a
        function that returns the value. Such functions are called in key order, so errors are
        recorded in that order too.
        """
        fields = {}
        for key in self._ordered:
            value = given[key.name] if key.name in given else self.read(table, key.name)
            fields[key.field] = value() if callable(value) else value
        return fields

    def render(self, spec: object) -> Tree:
        """Return `spec` as a tree that includes every applicable key."""
        return {
            key.name: key.render(spec)
            for key in self._ordered
            if key.applies is None or key.applies(spec)
        }

    def schema(self) -> Schema:
        schema: Schema = {
            "type": "object",
            "properties": {key.name: self._key_schema(key) for key in self._ordered},
            "additionalProperties": False,
        }
        required = sorted(name for name, key in self.keys.items() if key.type.is_required)
        return schema | ({"required": required} if required else {})

    def _key_schema(self, key: Key) -> Schema:
        schema = key.type.schema()
        if not key.type.is_required:
            schema = nullable(schema)
            if not key.default_varies and not isinstance(key.type, Subtable):
                default = key.type.literal(self.default(key.name))
                if default or default is False:
                    schema["default"] = default
        return schema | ({"description": _LINK.sub("", key.help)} if key.help else {})


@dataclass
class Subtable(ValueType):
    """A nested table, such as [groups.X.restart]."""

    section: Section

    def render(self, value: Any) -> object:
        return self.section.render(value)

    def schema(self) -> Schema:
        return self.section.schema()


@dataclass
class Subtables(Subtable):
    """A list of tables, such as [[groups.X.mounts]].

    Reading the list returns a Table for each item.
    """

    description = "list of tables"

    items_max: int

    def read(self, table: Table, name: str, default: Any) -> Any:
        return table.tables(name, self.items_max)

    def render(self, value: Any) -> object:
        return [self.section.render(item) for item in value]

    def schema(self) -> Schema:
        return {"type": "array", "maxItems": self.items_max, "items": self.section.schema()}


@dataclass
class NamedSubtables(Subtable):
    """Tables with user-chosen names, such as [groups.X].

    If `required` is true, there must be at least one table.
    """

    names: re.Pattern[str]
    required: bool = False

    def render(self, value: Any) -> object:
        return {name: self.section.render(item) for name, item in value.items()}

    def schema(self) -> Schema:
        return {
            "type": "object",
            "additionalProperties": self.section.schema(),
            "propertyNames": pattern_schema(self.names),
        } | ({"minProperties": 1} if self.required else {})

    @property
    def is_required(self) -> bool:
        return self.required
