"""What people ask a cluster to run: jobs of every kind, by chance."""

from __future__ import annotations

import random
from typing import Any

import msgspec

from cube.model.job import (
    CheckSpec,
    CheckType,
    CronSpec,
    DriverName,
    GroupSpec,
    JobSpec,
    JobType,
    OnPartition,
    Overlap,
    PortSpec,
    UpdateOrder,
    UpdatePolicy,
)
from tests.support.builders import group, job

TASKS_MAX = 4  # of a group
PORT = 8080  # on one host there is room for one
MINUTES = {"* * * * *": 1, "*/2 * * * *": 2}  # between two runs, by schedule
ENDING = (JobType.BATCH, JobType.CRON)
TYPES = (JobType.SERVICE,) * 5 + (JobType.BATCH,) * 2 + (JobType.SYSTEM, JobType.CRON)


def make(dice: random.Random, name: str) -> JobSpec:
    """With one group, `g`, or two."""
    type_ = dice.choice(TYPES)
    groups = {"g": _group(dice, type_)}
    if dice.random() < 0.3:
        groups["h"] = _group(dice, type_)
        if type_ in ENDING and dice.random() < 0.5:
            groups["h"] = msgspec.structs.replace(groups["h"], depends_on=("g",))
    cron = CronSpec(dice.choice(list(MINUTES)), overlap=dice.choice(list(Overlap)))
    return job(name, groups, type=type_, cron=cron if type_ is JobType.CRON else None)


def change(dice: random.Random, spec: JobSpec) -> JobSpec:
    """Another version: with new containers for a group, or one group more or less."""
    groups = dict(spec.groups)
    if dice.random() < 0.2:
        if groups.pop("h", None) is None:
            groups["h"] = _group(dice, spec.type)
    else:
        name = dice.choice(sorted(groups))
        env = {**groups[name].env, "VERSION": str(dice.random())}
        groups[name] = msgspec.structs.replace(groups[name], env=env)
    return msgspec.structs.replace(spec, groups=groups)


def scaled(spec: JobSpec, name: str, count: int) -> JobSpec:
    groups = {**spec.groups, name: msgspec.structs.replace(spec.groups[name], count=count)}
    return msgspec.structs.replace(spec, groups=groups)


def is_busy(spec: JobSpec) -> bool:
    """It has runs by schedule, or tasks that need a lease."""
    return spec.type is JobType.CRON or any(one.is_leased for one in spec.groups.values())


def ports(spec: JobSpec) -> int:
    """How many of its tasks need PORT."""
    return sum(port.host == PORT for one in spec.groups.values() for port in one.ports.values())


def _group(dice: random.Random, type_: JobType) -> GroupSpec:
    update = UpdatePolicy(
        parallelism=dice.randint(1, 2),
        order=dice.choice(list(UpdateOrder)),
        min_healthy_ms=dice.choice((0, 2_000, 10_000)),
    )
    changes: dict[str, Any] = {"update": update, "count": dice.randint(1, TASKS_MAX)}
    if type_ in ENDING:
        longest_ms = 120_000 if type_ is JobType.BATCH else 40_000
        changes["env"] = {"FAKE_RUN_FOR_MS": str(dice.randint(100, longest_ms))}
    elif type_ is JobType.SYSTEM:
        changes["count"] = 1
    else:
        changes |= _service(dice, update)
    return group(driver=DriverName.PROCESS, **changes)


def _service(dice: random.Random, update: UpdatePolicy) -> dict[str, Any]:
    match dice.choice(("plain", "checked", "single", "everywhere", "port")):
        case "checked":
            check = CheckSpec("c", CheckType.TCP, port="http", interval_ms=60_000)
            return {"ports": {"http": PortSpec()}, "checks": (check,)}
        case "single":
            stop_first = msgspec.structs.replace(update, order=UpdateOrder.STOP_FIRST)
            single = {"at_most_one": True, "count": 1, "update": stop_first}
            return {**single, "on_partition": OnPartition.STOP}
        case "everywhere":
            return {"everywhere": True, "count": 1}
        case "port":
            stop_first = msgspec.structs.replace(update, order=UpdateOrder.STOP_FIRST)
            return {"ports": {"http": PortSpec(host=PORT)}, "count": 1, "update": stop_first}
        case _:
            return {}
