"""Parse one group of a job file into a GroupSpec.

The keys are declared in keys.py. This module adds the rules that involve several keys, and the
defaults that depend on the job type, the driver or another key. Relations between groups are
checked in read.py, and the longer sections are parsed in parts.py.
"""

import re
from typing import Any

import msgspec

from cube.jobfile.autoscale import check_autoscale, read_autoscale
from cube.jobfile.command_keys import ARGV_ACCEPTED
from cube.jobfile.cron import check_group_cron, read_cron
from cube.jobfile.docker import (
    ENV_NAME,
    ENV_NAME_ACCEPTED,
    ID_TOO_HIGH,
    is_id_too_high,
    read_docker,
)
from cube.jobfile.group_keys import RESCHEDULE, RESOURCES, RESTART, UPDATE
from cube.jobfile.keys import ENV_SECRET, ENV_SERVICE, GROUP
from cube.jobfile.middlewares import read_middleware
from cube.jobfile.network import (
    check_network_conflicts,
    read_ingress,
    read_names,
    read_ports,
    with_own_sites,
)
from cube.jobfile.parts import absolute, read_checks, read_mounts, read_placement
from cube.jobfile.stored import reject_kernel_path
from cube.jobfile.ulimits import read_ulimits
from cube.model.job import (
    ENV_BYTES_MAX,
    ENV_MAX,
    ENV_VALUE_CHARS_MAX,
    LOST_AFTER_MS_MAX,
    SHUTDOWN_DELAY_MS,
    CheckSpec,
    CronSpec,
    DockerOptions,
    DriverName,
    GroupSpec,
    JobType,
    OnPartition,
    ReschedulePolicy,
    RestartCondition,
    RestartPolicy,
    SecretRef,
    UpdateOrder,
    UpdatePolicy,
)
from cube.model.network.ingress import HTTP_PORT, HTTPS_PORT
from cube.model.parsing import signals
from cube.model.parsing.tree_reader import Table, as_text, kind, shown, text_problem
from cube.model.resources import ASSUMED, Resources
from cube.model.storage.volumes import written_by
from cube.model.units import DURATION_MS_MAX, exact_size, format_duration

DOCKER_MEMORY_MIN = 6 << 20  # the engine rejects a limit below 6 MiB
ENV_NAME_CHARS_MAX = 256

# Names that other orchestrators use, and common mistakes, mapped to Cube's keys.
SYNONYMS = {
    "replicas": "count", "instances": "count", "scale": "count", "environment": "env",
    "cmd": "command", "args": "command", "volumes": "mounts", "volume": "mounts",
    "healthcheck": "checks", "health": "checks", "check": "checks", "mount": "mounts",
    "port": "ports", "cpu": "resources.cpu", "cpus": "resources.cpu", "mem": "resources.memory",
    "memory": "resources.memory", "memory_max": "resources.memory_max",
    "cpu_max": "resources.cpu_max", "disk": "resources.disk", "pids": "resources.pids",
    "constraints": "placement.constraints", "affinities": "placement.affinities",
    "max_per_node": "placement.max_per_node", "spread_over": "placement.spread_over",
    "privileged": "docker.privileged", "network_mode": "docker.network_mode",
    "labels": "docker.labels", "hostname": "docker.hostname", "cap_add": "docker.cap_add",
    "rlimits": "ulimits", "limits": "ulimits", "init": "docker.init", "pull": "docker.pull",
    "workdir": "working_dir", "cwd": "working_dir", "kill_timeout": "stop_timeout",
    "timeout": "time_limit", "deadline": "time_limit", "max_runtime": "time_limit",
    "stop_grace_period": "stop_timeout", "singleton": "at_most_one", "network": "networks",
    "site": "ingress", "domain": "ingress", "global": "everywhere", "system": "everywhere",
    "every_node": "everywhere", "scaling": "autoscale", "hpa": "autoscale", "schedule": "cron",
}  # fmt: skip


# Variables that Cube sets (see cube/worker/core/launch.py). Overriding them would give tasks false
# information.
_ENV_RESERVED = re.compile(
    r"CUBE_(JOB|GROUP|TASK_ID|TASK_NAME|SLOT|JOB_VERSION|NODE|FENCE|(SECRETS|CONFIGS)_DIR|(PORT|HOST_PORT|ADDR|SERVICE)_.*)"
)
_DEFAULT = GroupSpec()


def read_group(table: Table, job_type: JobType) -> GroupSpec:
    """Parse a group, recording every error in `table`."""
    count = GROUP.read(table, "count")
    driver = GROUP.read(table, "driver")
    image, command, entrypoint = _program(table, driver)
    ports = read_ports(table.table("ports"), driver, table)
    resources, limits = _resources(table.table("resources"), driver)
    everywhere = GROUP.read(table, "everywhere")
    checks = read_checks(table, ports)
    autoscale = read_autoscale(table)
    count = count if autoscale is None else autoscale.min
    cron = read_cron(table.table("cron")) if table.has("cron") else None
    count = 0 if cron else count
    update = _update(table, None if everywhere else count, checks)
    at_most_one = GROUP.read(table, "at_most_one")
    one_shot = GROUP.read(table, "one_shot")
    image_port = GROUP.read(table, "ingress_image_port")
    env, env_services = _env(table.table("env"))
    fields = GROUP.read_all(
        table,
        count=count,
        autoscale=autoscale,
        cron=cron,
        driver=driver,
        image=image,
        command=command,
        entrypoint=entrypoint,
        ports=ports,
        resources=resources,
        everywhere=everywhere,
        checks=checks,
        update=update,
        at_most_one=at_most_one,
        one_shot=one_shot,
        env=env,
        user=lambda: _user(table, driver),
        working_dir=lambda: _working_dir(table, driver),
        stop_signal=lambda: _signal(table, driver),
        shutdown_delay=lambda: GROUP.read(
            table,
            "shutdown_delay",
            SHUTDOWN_DELAY_MS if ports and driver is not DriverName.DOCKER else 0,
        ),
        depends_on=lambda: read_names(table, "depends_on"),
        depends_on_started=lambda: read_names(table, "depends_on_started"),
        depends_on_restart=lambda: read_names(table, "depends_on_restart"),
        on_partition=lambda: GROUP.read(table, "on_partition", _on_partition(at_most_one)),
        lost_after=lambda: _lost_after(table),
        mounts=lambda: read_mounts(table, driver),
        restart=lambda: _restart(
            table.table("restart"), _restart_condition(job_type, one_shot, cron)
        ),
        reschedule=lambda: _reschedule(table.table("reschedule"), job_type),
        docker=lambda: _docker(table, driver),
        placement=lambda: read_placement(table),
        ulimits=lambda: read_ulimits(table.table("ulimits"), driver),
        aliases=lambda: read_names(table, "aliases"),
        networks=lambda: read_names(table, "networks"),
        ingress=lambda: read_ingress(table),
        ingress_image_port=image_port,
        middlewares=lambda: tuple(map(read_middleware, GROUP.read(table, "middlewares"))),
    )
    group = with_own_sites(table, GroupSpec(**fields, **limits, env_services=env_services))
    if _may_start_first(group, job_type) and not table.table("update").has("order"):
        update = msgspec.structs.replace(group.update, prefers_start_first=True)
        group = msgspec.structs.replace(group, update=update)
    _check_conflicts(table, group, job_type)
    check_autoscale(table, group, job_type)
    check_group_cron(table, group, job_type)
    table.close(SYNONYMS)
    return group


def _may_start_first(group: GroupSpec, job_type: JobType) -> bool:
    """Return True if the group is a site whose old and new task have nothing to fight over."""
    if job_type is not JobType.SERVICE or group.everywhere or group.one_shot:
        return False
    published = {port.publish for port in group.ports.values()}
    is_site = bool(group.ingress or published & {HTTP_PORT, HTTPS_PORT})
    docker = group.docker
    holds_hardware = bool(docker.devices or docker.gpus) or docker.network_mode == "host"
    return is_site and not (written_by(group) or group.is_exclusive or holds_hardware)


def _user(table: Table, driver: DriverName) -> str:
    user: str = GROUP.read(table, "user")
    if driver is DriverName.DOCKER and any(map(is_id_too_high, user.split(":"))):
        table.error("user", ID_TOO_HIGH)
    return user


def _working_dir(table: Table, driver: DriverName) -> str:
    path = absolute(table, "working_dir")
    if driver is DriverName.PROCESS:
        # Any path is safe, because the task enters this directory under its own account.
        return path
    return reject_kernel_path(table, "working_dir", path)


def _check_conflicts(table: Table, group: GroupSpec, job_type: JobType) -> None:
    spelling = table.spelling
    for limit in group.ulimits:
        if limit.name in {other.name for other in group.docker.ulimits}:
            path = f"{table.at('docker')}.ulimits.{limit.name}"
            table.errors.add(path, "is also set in the group's ulimits")
    for key in ("depends_on_started", "depends_on_restart"):
        for name in getattr(group, key):
            if name not in group.depends_on and table.ok("depends_on"):
                table.error(key, f"{name} is not in depends_on", "add it to depends_on")
    is_everywhere = group.everywhere or job_type is JobType.SYSTEM
    subject = (
        "a system job" if job_type is JobType.SYSTEM else f"a group with {spelling.everywhere}"
    )
    if is_everywhere and table.has("count") and group.count != 1:
        table.error(
            "count", f"{subject} runs one task on every node", f"remove {spelling.key('count')}"
        )
    if group.everywhere and job_type not in (JobType.SERVICE, JobType.SYSTEM):
        service = spelling.pair(spelling.path("type"), '"service"')
        one_shot = spelling.setting("one_shot", "true")
        hint = f"to run it once on each node, use {service} at the top level and {one_shot}"
        table.error("everywhere", f"has no effect in a job of type {job_type.value}", hint)
    for position, mount in enumerate(group.mounts if group.everywhere else ()):
        if mount.shared:
            table.errors.add(
                f"{table.at('mounts')}[{position}].shared",
                f"conflicts with {spelling.everywhere}: each node has its own volume",
                "remove shared",
            )
    if group.one_shot and job_type is not JobType.SERVICE:
        table.error("one_shot", f"has no effect in a job of type {job_type.value}", "remove it")
    elif group.one_shot and group.restart.policy is RestartCondition.ALWAYS:
        always = spelling.setting("restart.policy", '"always"')
        table.error("one_shot", f"conflicts with {always}", 'use "on-failure" or "never"')
    ends = group.one_shot or group.cron or job_type in (JobType.BATCH, JobType.CRON)
    if group.time_limit_ms and not ends:
        types = spelling.pair(spelling.path("type"), '"batch" or "cron"')
        hint = f"set {types} at the top level, or {spelling.setting('one_shot', 'true')}"
        table.error("time_limit", "applies only to tasks that run to completion", hint)
    if group.docker != DockerOptions():
        _check_docker_conflicts(table.table("docker"), group)
    check_network_conflicts(table, group)
    if not group.at_most_one or not table.ok("at_most_one"):
        return
    if group.on_partition is OnPartition.KEEP and table.ok("on_partition"):
        table.error(
            "on_partition",
            'conflicts with at_most_one, which requires "stop": a task that keeps running on an '
            "unreachable node cannot be replaced safely",
        )
    if is_everywhere:
        table.error("at_most_one", f"{subject} runs one task on every node")
    elif group.count > 1 and table.ok("count"):
        table.error("at_most_one", f"requires {spelling.setting('count', 1)}, not {group.count}")
    if group.update.order is UpdateOrder.START_FIRST:
        order = spelling.setting("update.order", '"start-first"')
        table.error("at_most_one", f"conflicts with {order}, which briefly runs two tasks")


def _check_docker_conflicts(table: Table, group: GroupSpec) -> None:
    mode = group.docker.network_mode
    if group.ports and not group.partner and (mode == "none" or mode.startswith("container:")):
        table.error(
            "network_mode",
            f"{shown(mode)} cannot publish the group's ports",
            'use "bridge" or "host", or remove the ports',
        )
    if group.docker.memory_swap_bytes and not group.memory_max_bytes:
        hint = f"set {table.spelling.key('resources.memory_max')}"
        table.error("memory_swap", "has no effect without a memory limit", hint)


def _on_partition(at_most_one: bool) -> OnPartition:
    return OnPartition.STOP if at_most_one else OnPartition.KEEP


def _lost_after(table: Table) -> int:
    key = "lost_after"
    default_ms = _DEFAULT.lost_after_ms
    value_ms: int = GROUP.read(table, key)
    if table.ok(key) and value_ms > LOST_AFTER_MS_MAX:
        table.error(key, f"must be at most {format_duration(LOST_AFTER_MS_MAX)}")
        return default_ms
    return value_ms


def _program(table: Table, driver: DriverName) -> tuple[str, tuple[str, ...], tuple[str, ...]]:
    image = GROUP.read(table, "image")
    command = GROUP.read(table, "command")
    entrypoint = GROUP.read(table, "entrypoint")
    if not table.ok("driver"):
        return image, command, entrypoint
    if driver is DriverName.DOCKER:
        if not table.has("image"):
            process = table.spelling.setting("driver", '"process"')
            hint = f"to run the command without a container, set {process}"
            table.error("image", "is required by the docker driver", hint if command else "")
    else:
        if table.ok("command") and not (command and command[0]):
            table.error("command", "is required by the process driver", ARGV_ACCEPTED)
        if table.has("image"):
            table.error("image", "the process driver runs a command, not an image")
        if entrypoint:
            table.error("entrypoint", "requires an image; move it to the start of command")
    return image, command, entrypoint


def _env(table: Table) -> tuple[dict[str, str | SecretRef], dict[str, str]]:
    """Read the group's environment variables.

    Variables that contain service addresses are returned separately from the plain and secret
    variables.
    """
    env: dict[str, str | SecretRef] = {}
    services: dict[str, str] = {}
    total = 0
    for name, value in table.entries(ENV_MAX, "variables"):
        if not ENV_NAME.fullmatch(name):
            table.error(name, "is not a valid variable name", ENV_NAME_ACCEPTED)
        elif len(name) > ENV_NAME_CHARS_MAX:
            table.error(name, f"is longer than {ENV_NAME_CHARS_MAX} characters")
        elif _ENV_RESERVED.fullmatch(name):
            table.error(name, "is reserved for Cube")
        elif isinstance(value, dict):
            inner = table.inner(name, value)
            if inner.has("service"):
                services[name] = ENV_SERVICE.read(inner, "service", "")
            else:
                env[name] = SecretRef(ENV_SECRET.read(inner, "secret", ""))
            inner.close()
        elif (text := as_text(value)) is None:
            secret, service = (table.spelling.pair(key, "…") for key in ("secret", "service"))
            accepted = f"text, a number, {{{secret}}} or {{{service}}}"
            table.error(name, f"must be {accepted}, not {kind(value)}")
        elif problem := text_problem(text, chars_max=ENV_VALUE_CHARS_MAX, lines=True):
            table.error(name, problem)
        else:
            env[name] = text
            total += len(name.encode()) + len(text.encode())
    if total > ENV_BYTES_MAX:
        table.errors.add(table.path, f"is {total} bytes in total; the maximum is {ENV_BYTES_MAX}")
    return env, services


def _signal(table: Table, driver: DriverName) -> str:
    """Read the stop signal. An empty result means that the image's stop signal is used."""
    value = table.raw("stop_signal")
    is_number = isinstance(value, int) and not isinstance(value, bool)
    text = shown(value) if is_number else table.text("stop_signal")
    if not text:
        return _DEFAULT.stop_signal if driver is DriverName.PROCESS else ""
    name = signals.signal_name(text)
    if not name:
        table.error("stop_signal", f"{shown(text)} is not a signal", signals.ACCEPTED)
    return name


def _resources(table: Table, driver: DriverName) -> tuple[Resources, dict[str, Any]]:
    """Return the group's resource reservations and limits.

    The limits are keyed by their GroupSpec field names.
    """
    cpu_max = RESOURCES.read(table, "cpu_max")
    memory_max = RESOURCES.read(table, "memory_max")
    fields = RESOURCES.read_all(table, cpu_max=cpu_max, memory_max=memory_max)
    # An assumed amount must not exceed the limit.
    cpu = ASSUMED.assumed_cpu_milli
    memory = ASSUMED.assumed_memory_bytes
    resources = Resources(
        cpu_milli=fields.pop("resources.cpu_milli"),
        memory_bytes=fields.pop("resources.memory_bytes"),
        disk_bytes=fields.pop("resources.disk_bytes"),
        assumed_cpu_milli=0 if table.has("cpu") else min(cpu, cpu_max or cpu),
        assumed_memory_bytes=0 if table.has("memory") else min(memory, memory_max or memory),
    )
    if cpu_max and cpu_max < resources.cpu_milli and table.ok("cpu", "cpu_max"):
        reserved = table.spelling.setting("resources.cpu", f"{resources.cpu_milli / 1000:g}")
        table.error(
            "cpu_max",
            f"{cpu_max / 1000:g} is less than {reserved}",
            "raise the limit, or lower the reservation",
        )
    if memory_max and memory_max < resources.memory_bytes and table.ok("memory", "memory_max"):
        reserved = table.spelling.setting("resources.memory", exact_size(resources.memory_bytes))
        table.error(
            "memory_max",
            f"{exact_size(memory_max)} is less than {reserved}",
            "raise the limit, or lower the reservation",
        )
    is_too_small = 0 < memory_max < DOCKER_MEMORY_MIN
    if driver is DriverName.DOCKER and is_too_small and table.ok("memory_max"):
        table.error("memory_max", "is below 6MiB, the smallest limit that Docker accepts")
    table.close({"ram": "memory", "mem": "memory", "cpus": "cpu", "memory_limit": "memory_max"})
    return resources, fields


def _restart_condition(
    job_type: JobType, one_shot: bool, cron: CronSpec | None
) -> RestartCondition:
    if cron:
        return RestartCondition.NEVER
    runs_to_completion = one_shot or job_type in (JobType.BATCH, JobType.CRON)
    return RestartCondition.ON_FAILURE if runs_to_completion else RestartCondition.ALWAYS


def _restart(table: Table, policy: RestartCondition) -> RestartPolicy:
    delay_ms = RESTART.read(table, "delay")
    max_delay_ms = max(delay_ms, RESTART.default("max_delay"))
    fields = RESTART.read_all(
        table,
        policy=lambda: RESTART.read(table, "policy", policy),
        delay=delay_ms,
        max_delay=lambda: RESTART.read(table, "max_delay", max_delay_ms),
    )
    spec = RestartPolicy(**fields)
    _check_delays(table, spec.delay_ms, spec.max_delay_ms)
    table.close({"mode": "policy", "condition": "policy", "max_attempts": "attempts"})
    return spec


def _reschedule(table: Table, job_type: JobType) -> ReschedulePolicy:
    runs_to_completion = job_type in (JobType.BATCH, JobType.CRON)
    attempts = 1 if runs_to_completion else 0
    delay_ms = RESCHEDULE.read(table, "delay")
    max_delay_ms = max(delay_ms, RESCHEDULE.default("max_delay"))
    fields = RESCHEDULE.read_all(
        table,
        attempts=lambda: RESCHEDULE.read(table, "attempts", attempts),
        delay=delay_ms,
        max_delay=lambda: RESCHEDULE.read(table, "max_delay", max_delay_ms),
    )
    spec = ReschedulePolicy(**fields)
    _check_delays(table, spec.delay_ms, spec.max_delay_ms)
    table.close()
    return spec


def _check_delays(table: Table, delay_ms: int, max_delay_ms: int) -> None:
    if max_delay_ms < delay_ms and table.ok("delay", "max_delay"):
        table.error("max_delay", "must not be less than delay", "raise max_delay, or lower delay")


def _update(group: Table, count: int | None, checks: tuple[CheckSpec, ...]) -> UpdatePolicy:
    """Read the update policy. `count` is None if the group runs on every node."""
    table = group.table("update")
    default = _DEFAULT.update
    min_healthy_ms = UPDATE.read(table, "min_healthy")
    # The default deadline is twice as long as the longest startup time that the health checks
    # allow.
    slowest_ms = max([min_healthy_ms, *(check.start_period_ms for check in checks)])
    deadline_ms = min(max(default.deadline_ms, 2 * slowest_ms), DURATION_MS_MAX)
    fields = UPDATE.read_all(
        table,
        min_healthy=min_healthy_ms,
        deadline=lambda: UPDATE.read(table, "deadline", deadline_ms),
    )
    spec = UpdatePolicy(**fields, is_adaptive=not table.has("min_healthy"))
    if count is not None and spec.canaries > count and table.ok("canaries"):
        table.error(
            "canaries", f"{spec.canaries} is greater than {table.spelling.setting('count', count)}"
        )
    longer = table.spelling.setting("update.deadline", f'"{format_duration(deadline_ms)}"')
    if spec.min_healthy_ms >= spec.deadline_ms and table.ok("min_healthy", "deadline"):
        table.error(
            "min_healthy",
            "must be less than deadline, otherwise no task can become healthy in time",
            f"set {longer}, or remove it",
        )
    for position, check in enumerate(checks if table.ok("deadline") else ()):
        if check.start_period_ms >= spec.deadline_ms:
            deadline = table.spelling.setting("update.deadline", format_duration(spec.deadline_ms))
            group.errors.add(
                f"{group.at('checks')}[{position}].start_period",
                f"must be less than {deadline}, "
                "or a slow start will cause the update to be rolled back",
                f"set {longer}, or remove it",
            )
    table.close(
        {"max_parallel": "parallelism", "canary": "canaries", "failure_action": "on_failure"}
    )
    return spec


def _docker(table: Table, driver: DriverName) -> DockerOptions:
    if table.raw("docker") in (None, {}):
        return DockerOptions()
    if driver is DriverName.PROCESS and table.ok("driver"):
        docker = table.raw("docker")
        is_ulimits = isinstance(docker, dict) and set(docker) == {"ulimits"}
        hint = "move ulimits from the docker table to the group" if is_ulimits else ""
        table.error("docker", "is not supported by the process driver", hint)
        return DockerOptions()
    return read_docker(table.table("docker"))
