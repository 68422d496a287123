"""Generate JSON schemas for request and response bodies from the structs that encode them."""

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
# maps Python literals to their JSON equivalents
_JSON_LITERALS = {"None": "null", "True": "true", "False": "false"}
_PYTHON_LITERAL = re.compile(r"\b(None|True|False)\b")
REF = "#/components/schemas/"

# structs whose JSON encoding omits fields that have their default values
_SPARSE = {FromCommand.__name__}
# Views use plain strings where the model uses enums, so that clients from other releases can still
# decode the views.
_ENUM_VALUES: Mapping[str, Iterable[str]] = {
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
    "RunView.status": ("pending", *(status.value for status in RunStatus)),
    "RunView.trigger": ("schedule", "hand"),
    "SettingsView.policy": PlacementPolicy,
    "StatusView.role": RaftRole,
    "TaskPortView.protocol": Protocol,
    "TaskView.desired": Desired,
    "TaskView.health": [health for health in Health if health is not Health.NONE],
    "TaskView.state": TaskState,
    "TokenView.role": TokenRole,
    "VolumeView.node_status": NodeStatus,
    "WhyView.status": JobStatus,
}


def schemas_of(types: Collection[object]) -> tuple[list[Schema], dict[str, Schema]]:
    """Return a schema for each type, and the components that those schemas refer to."""
    found, components = msgspec.json.schema_components(
        [*types, Event, ExecOrder, ToCommand, FromCommand],
        ref_template=REF + "{name}",
        schema_hook=_anything,
    )
    named_schemas = {_name(name): _struct(name, schema) for name, schema in components.items()}
    named_schemas |= {"Job": job_schema(), "Duration": DURATION, "Event": _event(found[len(types)])}
    return [_simplify(item) for item in found[: len(types)]], dict(sorted(named_schemas.items()))


def _anything(_type: type) -> Schema:
    return {"description": "any value"}


def _event(events: Schema) -> Schema:
    """Return the event schema, extended with the fields that all events have in common."""
    common = {
        "index": {"type": "integer"},
        "at": {"type": "string", "format": "date-time"},
        "actor": {"type": "string"},
    }
    return {"properties": common, "required": sorted(common), **_simplify(events)}


def _name(name: str) -> str:
    """Return a component's public name, such as JobViewPage for `Page[JobView]`."""
    return f"{name.removeprefix('Page_').removesuffix('_')}Page" if name[:5] == "Page_" else name


def _struct(name: str, schema: Schema) -> Schema:
    found: Schema = _simplify(schema)
    properties = found.get("properties", {})
    for field, field_schema in properties.items():
        values = _ENUM_VALUES.get(f"{name}.{field}")
        is_null = "null" in field_schema.get("type", ())
        if values is not None:
            field_schema["enum"] = [*map(str, values), *([None] if is_null else [])]
        elif (field == "at" or field.endswith("_at")) and "string" in field_schema.get("type", ()):
            field_schema["format"] = "date-time"
    is_answer = found.get("additionalProperties", True) is True
    if is_answer and name not in _SPARSE:  # a response always includes every field
        found["required"] = sorted(
            {
                *found.get("required", ()),
                *(key for key, item in properties.items() if "default" in item),
            }
        )
        for field_schema in properties.values():
            field_schema.pop("default", None)
    return found


def _simplify(schema: Any) -> Any:
    """Simplify a schema by dropping titles and turning a plain `anyOf` of types into a type list."""
    if isinstance(schema, list):
        return [_simplify(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    simplified = {
        key: _simplify(item)
        for key, item in schema.items()
        if key not in ("title", "discriminator") or (isinstance(item, dict) and "type" in item)
    }
    if isinstance(simplified.get("description"), str):
        text = " ".join(simplified["description"].split())
        simplified["description"] = _PYTHON_LITERAL.sub(lambda word: _JSON_LITERALS[word[0]], text)
    if simplified.get("$ref"):
        default = {"default": simplified["default"]} if "default" in simplified else {}
        return {"$ref": REF + _name(simplified["$ref"].removeprefix(REF)), **default}
    options = simplified.get("anyOf")
    if options and all(set(item) == {"type"} and isinstance(item["type"], str) for item in options):
        del simplified["anyOf"]
        simplified["type"] = [item["type"] for item in options]
    return simplified


def enum_list_schema(values: Iterable[enum.StrEnum | str]) -> Schema:
    """Return the schema of a comma-separated list of these values."""
    item = {"type": "string", "enum": [*map(str, values)]}
    return {"type": "array", "minItems": 1, "maxItems": WORDS_MAX, "items": item}
