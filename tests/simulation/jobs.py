"""Generates random jobs of every type for simulated users to submit."""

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

TASKS_MAX = 4  # maximum number of tasks per group
PORT = 8080  # a fixed host port, so each host can run only one task that uses it
# maps each cron schedule to the number of minutes between its runs
INTERVAL_MINUTES = {"* * * * *": 1, "*/2 * * * *": 2}
FINITE_JOB_TYPES = (JobType.BATCH, JobType.CRON)
TYPES = (JobType.SERVICE,) * 5 + (JobType.BATCH,) * 2 + (JobType.SYSTEM, JobType.CRON)


def make(rng: random.Random, name: str) -> JobSpec:
    """Return a random job with a group `g` and sometimes a second group `h`."""
    type_ = rng.choice(TYPES)
    groups = {"g": _group(rng, type_)}
    if rng.random() < 0.3:
        groups["h"] = _group(rng, type_)
        if type_ in FINITE_JOB_TYPES and rng.random() < 0.5:
            groups["h"] = msgspec.structs.replace(groups["h"], depends_on=("g",))
    cron = CronSpec(rng.choice(list(INTERVAL_MINUTES)), overlap=rng.choice(list(Overlap)))
    return job(name, groups, type=type_, cron=cron if type_ is JobType.CRON else None)


def change(rng: random.Random, spec: JobSpec) -> JobSpec:
    """Return a new version of the job in which a group is changed, added or removed."""
    groups = dict(spec.groups)
    if rng.random() < 0.2:
        if groups.pop("h", None) is None:
            groups["h"] = _group(rng, spec.type)
    else:
        name = rng.choice(sorted(groups))
        env = {**groups[name].env, "VERSION": str(rng.random())}
        groups[name] = msgspec.structs.replace(groups[name], env=env)
    return msgspec.structs.replace(spec, groups=groups)


def scaled(spec: JobSpec, name: str, count: int) -> JobSpec:
    groups = {**spec.groups, name: msgspec.structs.replace(spec.groups[name], count=count)}
    return msgspec.structs.replace(spec, groups=groups)


def is_busy(spec: JobSpec) -> bool:
    """Return True if the job is a cron job or has tasks that need a lease."""
    return spec.type is JobType.CRON or any(
        group_spec.is_leased for group_spec in spec.groups.values()
    )


def ports(spec: JobSpec) -> int:
    """Return how many of the job's tasks need the host port `PORT`."""
    return sum(
        port.host == PORT
        for group_spec in spec.groups.values()
        for port in group_spec.ports.values()
    )


def _group(rng: random.Random, type_: JobType) -> GroupSpec:
    update = UpdatePolicy(
        parallelism=rng.randint(1, 2),
        order=rng.choice(list(UpdateOrder)),
        min_healthy_ms=rng.choice((0, 2_000, 10_000)),
    )
    changes: dict[str, Any] = {"update": update, "count": rng.randint(1, TASKS_MAX)}
    if type_ in FINITE_JOB_TYPES:
        longest_ms = 120_000 if type_ is JobType.BATCH else 40_000
        changes["env"] = {"FAKE_RUN_FOR_MS": str(rng.randint(100, longest_ms))}
    elif type_ is JobType.SYSTEM:
        changes["count"] = 1
    else:
        changes |= _service(rng, update)
    return group(driver=DriverName.PROCESS, **changes)


def _service(rng: random.Random, update: UpdatePolicy) -> dict[str, Any]:
    match rng.choice(("plain", "checked", "single", "everywhere", "port")):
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
