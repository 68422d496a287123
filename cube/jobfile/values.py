"""The types of job file values. Each type can read, render and describe its values."""

import enum
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from cube.model import units
from cube.model.parsing.tree_reader import LINE_CHARS_MAX, Table, shown

Schema = dict[str, Any]

SCALARS = ("boolean", "number", "string")  # JSON types that the parser converts to text
# upper limits above this value are not worth showing in the reference documentation
_RANGE_SHOWN_MAX = 10**9


class ValueType:
    """The base class of all value types."""

    description = ""  # description of the type in Markdown, for the reference documentation

    def read(self, table: Table, name: str, default: Any) -> Any:
        """Return the key's value for the model, or `default` if it is absent or invalid."""
        raise NotImplementedError(f"{name} needs its own parser")

    def render(self, value: Any) -> object:
        """Convert a value from its form in the model to its form in a job tree."""
        return value

    def literal(self, value: Any) -> object:
        """Convert a value from its form in the model to the form that users write, with units."""
        return self.render(value)

    def schema(self) -> Schema:
        """Return a new JSON schema for values of this type."""
        raise NotImplementedError

    def describe(self) -> str:
        """Return the type and its limits as Markdown."""
        return self.description

    @property
    def is_required(self) -> bool:
        return False


def json_types(schema: Schema) -> list[str]:
    """Return the schema's `type` as a list."""
    return [schema["type"]] if isinstance(schema["type"], str) else list(schema["type"])


def nullable(schema: Schema) -> Schema:
    """Return a copy of the schema that also accepts null."""
    choices = {"enum": [*schema["enum"], None]} if "enum" in schema else {}
    return schema | {"type": [*json_types(schema), "null"]} | choices


def pattern_schema(pattern: re.Pattern[str] | None) -> Schema:
    return {} if pattern is None else {"pattern": f"^({pattern.pattern})$"}


def _code_list(words: tuple[str, ...]) -> str:
    return ", ".join(f"`{word}`" for word in words)


class Boolean(ValueType):
    description = "`true`, `false`"

    def read(self, table: Table, name: str, default: Any) -> Any:
        return table.boolean(name, default)

    def schema(self) -> Schema:
        return {"type": "boolean"}


@dataclass
class Integer(ValueType):
    """A whole number from `lowest` to `highest`, inclusive."""

    lowest: int
    highest: int

    def read(self, table: Table, name: str, default: Any) -> Any:
        return table.integer(name, default, self.lowest, self.highest)

    def schema(self) -> Schema:
        return {"type": "integer", "minimum": self.lowest, "maximum": self.highest}

    def describe(self) -> str:
        if self.highest >= _RANGE_SHOWN_MAX:
            return "number"
        return f"{self.lowest:,} to {self.highest:,}"


@dataclass
class Text(ValueType):
    """A single line of text.

    `accepted` is the hint shown in error messages. `choices` lists the values shown in the
    reference documentation.
    """

    pattern: re.Pattern[str] | None = None
    accepted: str = ""
    chars_max: int = LINE_CHARS_MAX
    required: bool = False
    choices: tuple[str, ...] = ()

    def read(self, table: Table, name: str, default: Any) -> Any:
        return table.text(
            name,
            default,
            required=self.required,
            pattern=self.pattern,
            accepted=self.accepted,
            chars_max=self.chars_max,
        )

    def schema(self) -> Schema:
        schema: Schema = {"type": "string"} | pattern_schema(self.pattern)
        if self.required:
            schema["minLength"] = 1
        if self.chars_max != LINE_CHARS_MAX:
            schema["maxLength"] = self.chars_max
        return schema

    def describe(self) -> str:
        return _code_list(self.choices) or "string"

    @property
    def is_required(self) -> bool:
        return self.required


class Keyword(Text):
    """A string that must be either the default value or one of `choices`."""

    def read(self, table: Table, name: str, default: Any) -> Any:
        text = super().read(table, name, default)
        if text == default or text in self.choices:
            return text
        table.error(name, f"{shown(text)} is not accepted", f"accepted: {', '.join(self.choices)}")
        return default


@dataclass
class Choice(ValueType):
    """A value that can be any member of an enum, except those in `excluded`."""

    members: type[enum.StrEnum]
    required: bool = False
    excluded: str = ""

    def read(self, table: Table, name: str, default: Any) -> Any:
        return table.choice(name, self.members, default, required=self.required, but=self.excluded)

    def render(self, value: Any) -> object:
        return None if value is None else value.value

    def schema(self) -> Schema:
        return {"type": "string", "enum": list(self._choices())}

    def describe(self) -> str:
        return _code_list(self._choices())

    @property
    def is_required(self) -> bool:
        return self.required

    def _choices(self) -> tuple[str, ...]:
        return tuple(member.value for member in self.members if member.value != self.excluded)


@dataclass
class Duration(ValueType):
    """A duration. The model stores milliseconds, and a rendered job shows seconds."""

    lowest_ms: int = 0

    def read(self, table: Table, name: str, default: Any) -> Any:
        return table.duration_ms(name, default, self.lowest_ms)

    def render(self, value: Any) -> object:
        return value / 1000

    def literal(self, value: Any) -> object:
        return units.exact_duration(value)

    def schema(self) -> Schema:
        # JSON Schema applies the pattern only to strings and the bounds only to numbers.
        return {
            "type": ["number", "string"],
            "pattern": rf"^ *({units.NUMBER}(ms|s|m|h|d))+ *$",
            "minimum": self.lowest_ms / 1000,
            "maximum": units.DURATION_MS_MAX // 1000,
        }

    def describe(self) -> str:
        if not self.lowest_ms:
            return "duration"
        return f"duration, at least {units.format_duration(self.lowest_ms)}"


class Size(ValueType):
    """A data size, stored in bytes."""

    description = "size"

    def read(self, table: Table, name: str, default: Any) -> Any:
        return table.size_bytes(name, default)

    def literal(self, value: Any) -> object:
        return value and units.exact_size(value)

    def schema(self) -> Schema:
        return {
            "type": ["number", "string"],
            "pattern": rf"^ *{units.NUMBER} *([KMGT]i?B?|[kmgtbB])? *$",
            "minimum": 0,
            "maximum": units.SIZE_BYTES_MAX,
        }


class Cores(ValueType):
    """An amount of CPU. The model stores millicores."""

    description = "cores"

    def read(self, table: Table, name: str, default: Any) -> Any:
        return table.cpu_milli(name, default)

    def render(self, value: Any) -> object:
        return value / 1000

    def schema(self) -> Schema:
        return {
            "type": ["number", "string"],
            "pattern": r"^([0-9]{1,7}m|[0-9]{1,4}(\.[0-9]*)?)$",
            "minimum": 0,
            "maximum": units.CPU_MILLI_MAX // 1000,
        }


@dataclass
class Texts(ValueType):
    """A list of strings. The strings may contain line breaks if `lines` is true."""

    description = "list of strings"

    items_max: int
    pattern: re.Pattern[str] | None = None
    accepted: str = ""
    lines: bool = False
    bytes_max: int = 64 * 1024

    def read(self, table: Table, name: str, default: Any) -> Any:
        return table.texts(
            name,
            self.items_max,
            lines=self.lines,
            bytes_max=self.bytes_max,
            pattern=self.pattern,
            accepted=self.accepted,
        )

    def render(self, value: Any) -> object:
        return list(value)

    def schema(self) -> Schema:
        item = {"type": "string"} | pattern_schema(self.pattern)
        return {"type": "array", "maxItems": self.items_max, "items": item}


@dataclass
class Either(ValueType):
    """A value that can have either of two types.

    Instances of `other_class` are handled by `other`, and all other values by `usual`.
    """

    usual: ValueType
    other: ValueType
    other_class: type

    def read(self, table: Table, name: str, default: Any) -> Any:
        is_other = type(table.raw(name)) is self.other_class
        return (self.other if is_other else self.usual).read(table, name, default)

    def render(self, value: Any) -> object:
        return self.usual.render(value)

    def schema(self) -> Schema:
        usual = self.usual.schema()
        other = self.other.schema()
        return usual | other | {"type": sorted(json_types(usual) + json_types(other))}

    def describe(self) -> str:
        return self.usual.describe()


@dataclass(kw_only=True)
class Custom(ValueType):
    """A value with a custom parser. `to_tree` converts the model's value to a job tree value."""

    json_schema: Schema
    to_tree: Callable[[Any], object]
    description: str = "string"

    def render(self, value: Any) -> object:
        return self.to_tree(value)

    def schema(self) -> Schema:
        return dict(self.json_schema)


def mapping(values: Schema, to_tree: Callable[[Any], object] = dict) -> Custom:
    """Return the type of a table with user-chosen keys. `values` is the schema of each value."""
    schema = {"type": "object", "additionalProperties": values}
    return Custom(json_schema=schema, to_tree=to_tree, description="table")


TEXT_MAPPING = mapping({"type": list(SCALARS)})
