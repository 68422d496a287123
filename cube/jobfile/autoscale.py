"""The keys of [groups.X.autoscale], and the rules about which groups can be autoscaled."""

from dataclasses import dataclass
from typing import Any

from cube.jobfile.section import REQUIRED, Key, Section
from cube.jobfile.values import Duration, Integer, Schema, ValueType
from cube.model.autoscaling import WINDOW_MS_MAX, Autoscale
from cube.model.job import COUNT_MAX, GroupSpec, JobType
from cube.model.parsing.tree_reader import Table
from cube.model.spelling import Spelling
from cube.model.units import format_duration

SHARE_MIN = 0.01
SHARE_MAX = 10  # a task may use more than it reserves, but 70 is meant as a percentage

_SYNONYMS = {
    "min_replicas": "min",
    "minReplicas": "min",
    "max_replicas": "max",
    "maxReplicas": "max",
    "target": "cpu",
    "cooldown": "scale_down_after",
}


@dataclass
class _Share(ValueType):
    """A fraction, which the model stores in thousandths."""

    description = f"number from {SHARE_MIN} to {SHARE_MAX}"

    def read(self, table: Table, name: str, default: Any) -> Any:
        value = table.raw(name)
        if value is None:
            return default
        if isinstance(value, int | float) and value is not True and SHARE_MIN <= value <= SHARE_MAX:
            return round(value * 1000)
        hint = f"0.7 means 70% of {table.spelling.key('resources.cpu')}"
        table.error(name, f"must be a {self.description}", hint)
        return default

    def render(self, value: Any) -> object:
        return value / 1000

    def schema(self) -> Schema:
        return {"type": "number", "minimum": SHARE_MIN, "maximum": SHARE_MAX}


AUTOSCALE = Section(
    Key(
        "min",
        type=Integer(1, COUNT_MAX),
        help="The minimum number of tasks, which is also the initial number.",
    ),
    Key(
        "max",
        type=Integer(1, COUNT_MAX),
        help="The maximum number of tasks.",
        example="10",
        default_note=REQUIRED,
        default_varies=True,
    ),
    Key(
        "cpu",
        field="cpu_permille",
        type=_Share(),
        help="The target average CPU usage per task, as a fraction of its reserved CPU.",
    ),
    Key(
        "scale_down_after",
        field="scale_down_after_ms",
        type=Duration(),
        help="How long the load must stay low before tasks are removed.",
    ),
    defaults=Autoscale(),
    intro="Adjusts the number of tasks to their CPU usage, instead of using a fixed `count`. See "
    "[Scale with the load](../guides/everyday-tasks.md#scale-with-the-load).",
)


def read_autoscale(group: Table) -> Autoscale | None:
    """Read a group's policy, or return None if it has none."""
    if not group.has("autoscale"):
        return None
    table = group.table("autoscale")
    policy = Autoscale(**AUTOSCALE.read_all(table))
    if group.ok("autoscale") and not table.has("max"):
        hint = f"set the maximum number of tasks, such as {table.spelling.pair('max', 10)}"
        table.error("max", "is required", hint)
    elif policy.min > policy.max and table.has("max") and table.ok("min", "max"):
        table.error("min", f"{policy.min} is greater than {table.spelling.pair('max', policy.max)}")
    if policy.scale_down_after_ms > WINDOW_MS_MAX:
        table.error("scale_down_after", f"must be at most {format_duration(WINDOW_MS_MAX)}")
    table.close(_SYNONYMS)
    return policy


def check_autoscale(table: Table, group: GroupSpec, job_type: JobType) -> None:
    """Record an error if the group is autoscaled but its count cannot follow its load."""
    if group.autoscale is None:
        return
    if table.has("count"):
        hint = f"remove {table.spelling.key('count')}; to run more tasks, raise autoscale.min"
        table.error("count", "conflicts with autoscale, which sets the count", hint)
    if obstacle := _obstacle(group, job_type, table.spelling):
        table.error("autoscale", *obstacle)


def _obstacle(group: GroupSpec, job_type: JobType, spelling: Spelling) -> tuple[str, str] | None:
    """Return the problem and a hint, or None if the group can be autoscaled."""
    remove = "remove autoscale"
    if group.everywhere or job_type is JobType.SYSTEM:
        return "has no effect in a group that runs one task on every node", remove
    if group.one_shot or job_type is not JobType.SERVICE:
        return "has no effect on tasks that run to completion", remove
    if group.at_most_one:
        return "conflicts with at_most_one", remove
    if mount := next((mount for mount in group.mounts if mount.is_sticky), None):
        return (
            f"conflicts with the local volume at {mount.target}, whose data is on one node",
            "use a network volume or a tmpfs, or remove autoscale",
        )
    if port := next((port for port in group.ports.values() if port.host), None):
        return (
            f"conflicts with the fixed host port {port.host}, which only one task per node can use",
            "publish the port on every node instead, or remove autoscale",
        )
    if not group.resources.expected.cpu_milli:
        return (
            "requires a CPU reservation, because the target is a fraction of the reserved CPU",
            f"set {spelling.key('resources.cpu')}",
        )
    return None
