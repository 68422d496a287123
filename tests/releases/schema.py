"""Describes and compares the data formats that different Cube versions must share.

These formats cover log commands, the cluster state and messages between nodes. Each release's
schema is stored in this directory.
"""

import msgspec
import msgspec.inspect as inspect

from cube.api.handlers import internal
from cube.cluster.member_list import Meta, _Stats
from cube.gossip.packets import Packet
from cube.model.commands import Command
from cube.model.sessions import ExecOrder, FromCommand, ToCommand
from cube.model.task import Task
from cube.ports import blob_parts, cluster
from cube.ports.log import Progress
from cube.ports.trust import EnrolGrant, EnrolRefusal, EnrolRequest
from cube.raft.feeding import Answer
from cube.statemachine.snapshot import Snapshot

IN_LOG = (Command, Snapshot, Task)
ROOTS = (
    *IN_LOG,
    Answer, Packet, Meta, _Stats,
    cluster.JoinRequest, cluster.JoinGrant, cluster.BootstrapView, Progress,
    EnrolRequest, EnrolGrant, EnrolRefusal,
    internal.NodeBody, internal.TransferBody, internal.KeyBody, internal.BeatBody, internal.Noted,
    blob_parts.SourceRequest, blob_parts.HoldRequest, blob_parts.Holding,
    blob_parts.BlobSize, blob_parts.BlobSource,
    ExecOrder, ToCommand, FromCommand,
)  # fmt: skip


class Struct(msgspec.Struct, frozen=True):
    """The description of a struct.

    `fields` lists each field in order, formatted as `type` or `type = default`.
    """

    tag: str
    is_array: bool
    fields: dict[str, str]


class Schema(msgspec.Struct, frozen=True):
    """All structs and enums, by name. Each enum maps its member names to their serialised values."""

    level: int
    structs: dict[str, Struct] = {}
    enums: dict[str, dict[str, str]] = {}


def describe(level: int, roots: tuple[object, ...] = ROOTS) -> Schema:
    schema = Schema(level)
    classes: dict[str, type] = {}
    for root in roots:
        _describe(inspect.type_info(root), schema, classes)
    return schema


def _describe(kind: inspect.Type, schema: Schema, classes: dict[str, type]) -> str:
    """Return the type's name, and add the structs and enums that it uses to `schema`."""
    match kind:
        case inspect.StructType():
            name = _unique_name(kind.cls, classes)
            if name not in schema.structs:
                config = kind.cls.__struct_config__
                tag = "" if config.tag is None else str(config.tag)
                struct = schema.structs[name] = Struct(tag, config.array_like, {})
                for field in kind.fields:
                    text = _describe(field.type, schema, classes)
                    struct.fields[field.encode_name] = text + _default(field)
            return name
        case inspect.EnumType():
            name = _unique_name(kind.cls, classes)
            schema.enums[name] = {member.name: str(member.value) for member in kind.cls}
            return name
        case inspect.UnionType():
            return " | ".join(sorted(_describe(member, schema, classes) for member in kind.types))
        case inspect.TupleType():
            return (
                f"({', '.join(_describe(member, schema, classes) for member in kind.item_types)})"
            )
        case inspect.ListType() | inspect.VarTupleType():
            return f"[{_describe(kind.item_type, schema, classes)}]"
        case inspect.DictType():
            key = _describe(kind.key_type, schema, classes)
            return f"{{{key}: {_describe(kind.value_type, schema, classes)}}}"
        case inspect.LiteralType():
            return " | ".join(map(repr, kind.values))
        case inspect.Metadata():
            return _describe(kind.type, schema, classes)
        case _:
            return type(kind).__name__.removesuffix("Type").lower()


def _unique_name(cls: type, classes: dict[str, type]) -> str:
    """Return the class's name.

    The name must be unique, because feature levels refer to types by name.
    """
    assert classes.setdefault(cls.__name__, cls) is cls, f"two are called {cls.__name__}"
    return cls.__name__


def _default(field: inspect.Field) -> str:
    if field.required:
        return ""
    if field.default is msgspec.NODEFAULT:
        return f" = {field.default_factory()!r}"
    return f" = {_value(field.default)}"


def _value(value: object) -> str:
    """Format a default value as text.

    Struct fields that are set to their defaults are omitted, so that adding a field does not change
    the text.
    """
    if not isinstance(value, msgspec.Struct):
        return msgspec.json.encode(value, order="deterministic").decode()
    field_texts = [
        f"{field.name}={_value(inner)}"
        for field in msgspec.structs.fields(type(value))
        if (inner := getattr(value, field.name)) != field.default
        and (inner or field.default_factory is msgspec.NODEFAULT)
    ]
    return f"{type(value).__name__}({', '.join(field_texts)})"


def changes(old: Schema, new: Schema) -> tuple[dict[str, bool], list[str]]:
    """Compare two schemas and return (additions, incompatible changes).

    The additions map each new name, in the format used by model.levels, to whether it is optional.
    Only a new field without a default is not optional. A change is incompatible if an older release
    would read the data differently.
    """
    added: dict[str, bool] = {}
    broken: list[str] = []
    for name, members in new.enums.items():
        before = old.enums.get(name, {})
        added |= {
            f"{name}.{member}": True
            for member in members
            if name in old.enums and member not in before
        }
    for name, before in old.enums.items():
        new_members = new.enums.get(name, {})
        broken += [
            f"{name}.{member}" for member, text in before.items() if new_members.get(member) != text
        ]
    for name, struct in new.structs.items():
        if name not in old.structs:
            added[name] = True
            continue
        known = old.structs[name].fields
        added |= {
            f"{name}.{field}": " = " in text
            for field, text in struct.fields.items()
            if field not in known
        }
    for name, struct in old.structs.items():
        now = new.structs.get(name, Struct("", False, {}))
        if (now.tag, now.is_array) != (struct.tag, struct.is_array):
            broken.append(name)
            continue
        order = list(now.fields)[: len(struct.fields)]
        if struct.is_array and order != list(struct.fields):
            broken.append(f"{name} (the order of its fields)")
        broken += [
            f"{name}.{field}"
            for field, text in struct.fields.items()
            if not _is_compatible(now.fields.get(field, ""), text)
        ]
    return added, broken


def _is_compatible(new: str, old: str) -> bool:
    """Return True if the new field keeps the old default and accepts all of the old types."""
    new_types, _, new_default = new.partition(" = ")
    old_types, _, old_default = old.partition(" = ")
    return new_default == old_default and set(old_types.split(" | ")) <= set(new_types.split(" | "))
