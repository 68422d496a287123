"""The JSON schema of a job. The reader writes it: what `read_job` asks of its tables is noted, so nobody
keeps a second list of keys, types, bounds and defaults."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator
from typing import Any, TypeVar

from cube.jobfile.network import NAME
from cube.jobfile.read import read_job
from cube.jobfile.reference import SECTIONS
from cube.model import units
from cube.model.parsing.tree_reader import LINE_CHARS_MAX, Errors, Table

Schema = dict[str, Any]
E = TypeVar("E", bound=enum.StrEnum)

_LINK = re.compile(r" ?\(?\[([^\]]+)\]\([^)]*\)\)?")
_SPACES = " *"  # around a duration or a size
# The pattern is for text, the bounds are for numbers: a schema's words apply to the types that they know.
DURATION: Schema = {
    "type": ["string", "number"],
    "pattern": rf"^{_SPACES}({units.NUMBER}(ms|s|m|h|d))+{_SPACES}$",
    "minimum": 0,
    "maximum": units.DURATION_MS_MAX // 1000,
}
_SIZE: Schema = {
    "pattern": rf"^{_SPACES}{units.NUMBER} *([KMGT]i?B?|[kmgtbB])?{_SPACES}$",
    "minimum": 0,
    "maximum": units.SIZE_BYTES_MAX,
}
_CORES: Schema = {
    "pattern": r"^([0-9]{1,7}m|[0-9]{1,4}(\.[0-9]*)?)$",
    "minimum": 0,
    "maximum": units.CPU_MILLI_MAX // 1000,
}
_TYPES: dict[type, str] = {
    bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object",
}  # fmt: skip

# Whatever has a table of its own is in one of them, and whatever may be of several types is so.
_CONDITIONS = [
    {"attribute": "node.os", "value": "x"},
    {"attribute": "node.os", "value": 1.5},
    {"attribute": "node.os", "value": True},
    {"attribute": "node.os", "operator": "in", "value": ["x", 1.5, True]},
]
_WORDS = {"a": "x", "b": 1.5, "c": True}
_LIMITS = {"nofile": 1, "core": {"soft": 1}, "data": {"soft": 2}}
_DOCKER = {
    "image": "x",
    "env": {"A": "x", "B": 1.5, "C": True, "D": {"secret": "x"}, "E": {"service": "x.y.z"}},
    "stop_signal": 15,
    "ports": {"x": {}},
    "ingress": "x.example.com",
    "mounts": [{"type": "volume"}, {"type": "secret", "mode": "0400", "uid": 0, "gid": 0}],
    "checks": [{"type": "tcp"}],
    "ulimits": _LIMITS,
    "docker": {
        "gpus": 1, "labels": _WORDS, "sysctls": {"a.b": "x", "c.d": 1.5, "e.f": True},
        "ulimits": _LIMITS,
    },
    "placement": {"policy": "spread", "constraints": _CONDITIONS, "affinities": _CONDITIONS},
}  # fmt: skip
_JOBS: tuple[Schema, ...] = (
    {
        "type": "service",
        "meta": _WORDS,
        "groups": {"x": _DOCKER, "y": {"docker": {"gpus": "x"}}},
    },
    {"type": "cron", "cron": {}, "groups": {"x": {"driver": "process", "ingress": ["x"]}}},
)


def job_schema() -> Schema:
    """Whatever is a job is valid. What is valid may still not be a job: keys have relations, which a schema
    cannot tell."""
    whole = _Shape()
    whole.note("object")
    for tree in _JOBS:
        root = _Noting(Errors(), "", tree)
        root.shape = whole
        read_job(root)
    schema = whole.schema()
    schema["required"] = sorted({*schema["required"], "groups"})
    schema["properties"]["groups"] |= {"type": "object", "minProperties": 1}
    _explain(schema, "")
    return schema


def _explain(schema: Schema, table: str) -> None:
    """Adds the sentences of the reference. `table`: as its sections are called."""
    section = SECTIONS.get(table)
    for key, told in schema.get("properties", {}).items():
        if section is not None and key in section.keys:
            told["description"] = _LINK.sub("", section.keys[key].text)
        place = f"{table}.{key}".removeprefix(".")
        _explain(told, place)
        for below, more in (("items", "[]"), ("additionalProperties", ".X")):
            if isinstance(told.get(below), dict):
                _explain(told[below], place + more)


class _Shape:
    """What may stand in one place: facts by type, and the places below."""

    def __init__(self) -> None:
        self.types: dict[str, Schema] = {}
        self.seen: set[str] = set()  # types of values that the examples have there
        self.defaults: list[object] = []
        self.required: frozenset[str] | None = None  # None: no table of this place has been read
        self.keys: dict[str, _Shape] = {}
        self.any_key: _Shape | None = None  # of a table whose keys are the user's own names
        self.item: _Shape | None = None

    def note(self, kind: str, **facts: object) -> None:
        """What another reader of the same place has not asked for, or otherwise, is no condition."""
        known = self.types.setdefault(kind, facts)
        for name in [name for name, value in known.items() if facts.get(name) != value]:
            del known[name]

    def see(self, value: object) -> None:
        self.seen.add(_TYPES[type(value)])
        if isinstance(value, list):
            for one in value:
                self.items().see(one)

    def items(self) -> _Shape:
        self.item = self.item or _Shape()
        return self.item

    def schema(self, *, may_be_null: bool = False) -> Schema:
        kinds: dict[str, Schema] = {kind: {} for kind in sorted(self.seen)}
        kinds |= {kind: dict(facts) for kind, facts in self.types.items()}
        if not kinds:
            return {}
        if "number" in kinds:  # which integers are
            kinds.pop("integer", None)
        if "array" in kinds and self.item is not None:
            kinds["array"]["items"] = self.item.schema()
        if "object" in kinds:
            kinds["object"] |= self._members()
        found: Schema = {"type": sorted(kinds)}
        for facts in kinds.values():
            found |= facts
        if may_be_null:
            found["type"].append("null")
            if "enum" in found:
                found["enum"] = [*found["enum"], None]
        if len(found["type"]) == 1:
            [found["type"]] = found["type"]
        default = self.defaults[0] if len(set(map(repr, self.defaults))) == 1 else None
        if default or default is False:
            found["default"] = default
        return found

    def _members(self) -> Schema:
        if self.any_key is not None:
            return {"additionalProperties": self.any_key.schema()}
        required = self.required or frozenset()
        found: Schema = {
            "properties": {
                key: shape.schema(may_be_null=key not in required)
                for key, shape in self.keys.items()
            },
            "additionalProperties": False,
        }
        for key in ("groups", "ports"):
            if key in self.keys:
                found["properties"][key]["propertyNames"] = {"pattern": f"^({NAME.pattern})$"}
        return found | ({"required": sorted(required)} if required else {})


class _Noting(Table):
    """Notes what is asked of it."""

    def __init__(self, errors: Errors, path: str, tree: object) -> None:
        super().__init__(errors, path, tree)
        self.shape = _Shape()
        self._required: set[str] = set()

    def _of(self, key: str) -> _Shape:
        return self.shape.any_key or self.shape.keys.setdefault(key, _Shape())

    def _stands_for(self, key: str, default: object) -> None:
        """The value of a key that is not there."""
        if super().raw(key) is None:
            self._of(key).defaults.append(default)

    def close(self, synonyms: Any = None) -> None:
        super().close(synonyms)
        known = self.shape.required
        self.shape.required = frozenset(self._required if known is None else known & self._required)

    def raw(self, key: str) -> object:
        value = super().raw(key)
        if value is not None:
            self._of(key).see(value)
        return value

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
        facts: Schema = {} if pattern is None else {"pattern": f"^({pattern.pattern})$"}
        if required:
            self._required.add(key)
            facts["minLength"] = 1
        shape = self._of(key)
        if chars_max != LINE_CHARS_MAX:
            facts["maxLength"] = chars_max
        shape.note("string", **facts)
        self._stands_for(key, default)
        return super().text(
            key, default, required=required, pattern=pattern, accepted=accepted, chars_max=chars_max
        )

    def boolean(self, key: str, default: bool) -> bool:
        self._of(key).note("boolean")
        self._stands_for(key, default)
        return super().boolean(key, default)

    def integer(self, key: str, default: int, lowest: int, highest: int) -> int:
        self._of(key).note("integer", minimum=lowest, maximum=highest)
        self._stands_for(key, default)
        return super().integer(key, default, lowest, highest)

    def choice(
        self, key: str, values: type[E], default: E, *, required: bool = False, but: str = ""
    ) -> E:
        self._of(key).note("string", enum=[one.value for one in values if one.value != but])
        if required:
            self._required.add(key)
        else:
            self._stands_for(key, default.value)
        return super().choice(key, values, default, required=required, but=but)

    def duration_ms(self, key: str, default_ms: int, lowest_ms: int = 0) -> int:
        self._quantity_is(
            key, DURATION | {"minimum": lowest_ms / 1000}, units.exact_duration(default_ms)
        )
        return super().duration_ms(key, default_ms, lowest_ms)

    def size_bytes(self, key: str, default_bytes: int) -> int:
        self._quantity_is(key, _SIZE, default_bytes and units.exact_size(default_bytes))
        return super().size_bytes(key, default_bytes)

    def cpu_milli(self, key: str, default_milli: int) -> int:
        self._quantity_is(key, _CORES, default_milli / 1000)
        return super().cpu_milli(key, default_milli)

    def _quantity_is(self, key: str, facts: Schema, default: object) -> None:
        self._of(key).note("string", pattern=facts["pattern"])
        self._of(key).note("number", minimum=facts["minimum"], maximum=facts["maximum"])
        self._stands_for(key, default)

    def items(self, key: str, items_max: int) -> list[tuple[str, object]]:
        self._of(key).note("array", maxItems=items_max)
        return super().items(key, items_max)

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
        facts = {} if pattern is None else {"pattern": f"^({pattern.pattern})$"}
        self._of(key).items().note("string", **facts)
        return super().texts(
            key, items_max, lines=lines, bytes_max=bytes_max, pattern=pattern, accepted=accepted
        )

    def inner(self, key: str, tree: object) -> Table:
        return self._below(self.at(key), tree, self._of(key))

    def tables(self, key: str, items_max: int) -> list[Table]:
        item = self._of(key).items()
        return [self._below(path, tree, item) for path, tree in self.items(key, items_max)]

    def _below(self, path: str, tree: object, shape: _Shape) -> Table:
        found = _Noting(self.errors, path, tree)
        found.shape = shape
        shape.note("object")
        return found

    def entries(self, items_max: int, what: str) -> Iterator[tuple[str, object]]:
        self.shape.any_key = self.shape.any_key or _Shape()
        self.shape.note("object", maxProperties=items_max)
        for key, value in super().entries(items_max, what):
            self.shape.any_key.see(value)
            yield key, value
