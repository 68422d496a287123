"""The shapes of bodies and answers as JSON schemas, made of the structs that decode and encode them."""

from __future__ import annotations

import enum
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import msgspec

from cube.api.handlers.jobs.plans import ACTIONS
from cube.api.query import WORDS_MAX
from cube.api.slots import JobStatus
from cube.jobfile.schema import DURATION, job_schema
from cube.model.cron_runs import RunStatus
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.explain import ExplanationKind
from cube.model.events import Event
from cube.model.job import JobType, PlacementPolicy, Protocol
from cube.model.lifecycle import Desired, GossipStatus, Health, NodeStatus, TaskState
from cube.model.network.addressing import MeshKind
from cube.model.security.trust import TokenRole
from cube.model.sessions import ExecOrder, FromCommand, ToCommand
from cube.ports.log import RaftRole

Schema = dict[str, Any]
_THEIRS = {"None": "null", "True": "true", "False": "false"}  # words of JSON for those of Python
_OURS = re.compile(r"\b(None|True|False)\b")
REF = "#/components/schemas/"

_SPARSE = {FromCommand.__name__}  # without the keys that have their defaults
# Views have words where the model has enumerations: clients of other releases must be able to read them.
_WORDS: Mapping[str, Iterable[str]] = {
    "DeploymentView.status": DeploymentStatus,
    "ExplanationView.kind": ExplanationKind,
    "GossipMemberView.state": GossipStatus,
    "HistoryView.state": TaskState,
    "JobView.status": JobStatus,
    "JobView.type": JobType,
    "JoinTokenView.status": ("valid", "expired", "used_up"),
    "MeshView.kind": MeshKind,
    "NodePlanBody.action": ACTIONS,
    "NodeView.role": RaftRole,
    "NodeView.status": NodeStatus,
    "RaftMemberView.role": RaftRole,
    "RaftView.role": RaftRole,
    "RunView.status": RunStatus,
    "RunView.trigger": ("schedule", "hand"),
    "SettingsView.policy": PlacementPolicy,
    "StatusView.role": RaftRole,
    "TaskPortView.protocol": Protocol,
    "TaskView.desired": Desired,
    "TaskView.health": [one for one in Health if one is not Health.NONE],
    "TaskView.state": TaskState,
    "TokenView.role": TokenRole,
    "VolumeView.node_status": NodeStatus,
    "WhyView.status": JobStatus,
}


def schemas_of(types: Collection[object]) -> tuple[list[Schema], dict[str, Schema]]:
    """A schema of each type, and the components that they refer to."""
    found, components = msgspec.json.schema_components(
        [*types, Event, ExecOrder, ToCommand, FromCommand],
        ref_template=REF + "{name}",
        schema_hook=_anything,
    )
    told = {_name(name): _struct(name, schema) for name, schema in components.items()}
    told |= {"Job": job_schema(), "Duration": DURATION, "Event": _event(found[len(types)])}
    return [_plain(one) for one in found[: len(types)]], dict(sorted(told.items()))


def _anything(_type: type) -> Schema:
    return {"description": "any value"}


def _event(events: Schema) -> Schema:
    """What every event has beside its own."""
    common = {
        "index": {"type": "integer"},
        "at": {"type": "string", "format": "date-time"},
        "actor": {"type": "string"},
    }
    return {"properties": common, "required": sorted(common), **_plain(events)}


def _name(name: str) -> str:
    """`Page[JobView]` is a JobViewPage."""
    return f"{name.removeprefix('Page_').removesuffix('_')}Page" if name[:5] == "Page_" else name


def _struct(name: str, schema: Schema) -> Schema:
    found: Schema = _plain(schema)
    properties = found.get("properties", {})
    for field, told in properties.items():
        words = _WORDS.get(f"{name}.{field}")
        is_null = "null" in told.get("type", ())
        if words is not None:
            told["enum"] = [*map(str, words), *([None] if is_null else [])]
        elif (field == "at" or field.endswith("_at")) and "string" in told.get("type", ()):
            told["format"] = "date-time"
    is_answer = found.get("additionalProperties", True) is True
    if is_answer and name not in _SPARSE:  # nothing is left out of one
        found["required"] = sorted(
            {
                *found.get("required", ()),
                *(key for key, one in properties.items() if "default" in one),
            }
        )
        for told in properties.values():
            told.pop("default", None)
    return found


def _plain(schema: Any) -> Any:
    """In fewer words: one list of types in place of alternatives that are nothing else, no titles."""
    if isinstance(schema, list):
        return [_plain(one) for one in schema]
    if not isinstance(schema, dict):
        return schema
    found = {
        key: _plain(one)
        for key, one in schema.items()
        if key not in ("title", "discriminator") or (isinstance(one, dict) and "type" in one)
    }
    if isinstance(found.get("description"), str):
        text = " ".join(found["description"].split())
        found["description"] = _OURS.sub(lambda word: _THEIRS[word[0]], text)
    if found.get("$ref"):
        default = {"default": found["default"]} if "default" in found else {}
        return {"$ref": REF + _name(found["$ref"].removeprefix(REF)), **default}
    options = found.get("anyOf")
    if options and all(set(one) == {"type"} and isinstance(one["type"], str) for one in options):
        del found["anyOf"]
        found["type"] = [one["type"] for one in options]
    return found


def words_of(values: Iterable[enum.StrEnum | str]) -> Schema:
    """Some of these words, with commas between them."""
    item = {"type": "string", "enum": [*map(str, values)]}
    return {"type": "array", "minItems": 1, "maxItems": WORDS_MAX, "items": item}
