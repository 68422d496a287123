"""What programs of different versions read of each other, as text: the commands of the log, the state, and
the messages between nodes. Each release has its own beside this file."""

from __future__ import annotations

import msgspec
import msgspec.inspect as inspect

from cube.api.handlers import internal
from cube.cluster.member_list import Meta, _Stats
from cube.gossip.packets import Packet
from cube.model.commands import Command
from cube.model.images.sharing import Fetched, FetchRequest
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
    FetchRequest, Fetched, ExecOrder, ToCommand, FromCommand,
)  # fmt: skip


class Struct(msgspec.Struct, frozen=True):
    """`fields`: in their order, as `type`, or `type = default`."""

    tag: str
    is_array: bool
    fields: dict[str, str]


class Schema(msgspec.Struct, frozen=True):
    """By name. `enums`: members by name, with what is written for them."""

    level: int
    structs: dict[str, Struct] = {}
    enums: dict[str, dict[str, str]] = {}


def describe(level: int, roots: tuple[object, ...] = ROOTS) -> Schema:
    found = Schema(level)
    classes: dict[str, type] = {}
    for root in roots:
        _describe(inspect.type_info(root), found, classes)
    return found


def _describe(kind: inspect.Type, found: Schema, classes: dict[str, type]) -> str:
    """The type's name; `found` has what it consists of."""
    match kind:
        case inspect.StructType():
            name = _own_name(kind.cls, classes)
            if name not in found.structs:
                config = kind.cls.__struct_config__
                tag = "" if config.tag is None else str(config.tag)
                struct = found.structs[name] = Struct(tag, config.array_like, {})
                for field in kind.fields:
                    text = _describe(field.type, found, classes)
                    struct.fields[field.encode_name] = text + _default(field)
            return name
        case inspect.EnumType():
            name = _own_name(kind.cls, classes)
            found.enums[name] = {one.name: str(one.value) for one in kind.cls}
            return name
        case inspect.UnionType():
            return " | ".join(sorted(_describe(one, found, classes) for one in kind.types))
        case inspect.TupleType():
            return f"({', '.join(_describe(one, found, classes) for one in kind.item_types)})"
        case inspect.ListType() | inspect.VarTupleType():
            return f"[{_describe(kind.item_type, found, classes)}]"
        case inspect.DictType():
            key = _describe(kind.key_type, found, classes)
            return f"{{{key}: {_describe(kind.value_type, found, classes)}}}"
        case inspect.LiteralType():
            return " | ".join(map(repr, kind.values))
        case inspect.Metadata():
            return _describe(kind.type, found, classes)
        case _:
            return type(kind).__name__.removesuffix("Type").lower()


def _own_name(cls: type, classes: dict[str, type]) -> str:
    """Levels go by names."""
    assert classes.setdefault(cls.__name__, cls) is cls, f"two are called {cls.__name__}"
    return cls.__name__


def _default(field: inspect.Field) -> str:
    if field.required:
        return ""
    if field.default is msgspec.NODEFAULT:
        return f" = {field.default_factory()!r}"
    return f" = {_value(field.default)}"


def _value(value: object) -> str:
    """Of a struct only what is not at its default: a new field is no change of what has one."""
    if not isinstance(value, msgspec.Struct):
        return msgspec.json.encode(value, order="deterministic").decode()
    told = [
        f"{field.name}={_value(inner)}"
        for field in msgspec.structs.fields(type(value))
        if (inner := getattr(value, field.name)) != field.default
        and (inner or field.default_factory is msgspec.NODEFAULT)
    ]
    return f"{type(value).__name__}({', '.join(told)})"


def changes(old: Schema, new: Schema) -> tuple[dict[str, bool], list[str]]:
    """(what is new, by the names that model.levels has for it, and whether an older program can pass it
    over; what an older program would read otherwise)."""
    added: dict[str, bool] = {}
    broken: list[str] = []
    for name, members in new.enums.items():
        before = old.enums.get(name, {})
        added |= {
            f"{name}.{one}": True for one in members if name in old.enums and one not in before
        }
    for name, before in old.enums.items():
        kept = new.enums.get(name, {})
        broken += [f"{name}.{one}" for one, text in before.items() if kept.get(one) != text]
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
            if not _holds(now.fields.get(field, ""), text)
        ]
    return added, broken


def _holds(new: str, old: str) -> bool:
    """What the old field reads and writes the new one does, and it means the same. A union may grow."""
    new_types, _, new_default = new.partition(" = ")
    old_types, _, old_default = old.partition(" = ")
    return new_default == old_default and set(old_types.split(" | ")) <= set(new_types.split(" | "))
