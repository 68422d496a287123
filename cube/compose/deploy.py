"""Read `deploy` and its legacy equivalents: replicas, placement, resources and updates."""

import re

from cube.compose.notes import Weight
from cube.compose.section import ComposeSection, GroupDraft, is_process
from cube.model.images.platforms import normalized
from cube.model.job import COUNT_MAX, PIDS_MAX, PIDS_UNLIMITED, RESTARTS_UNLIMITED, UpdatePolicy
from cube.model.parsing.tree_reader import shown
from cube.model.parsing.tree_text import limited_int
from cube.model.units import SIZE_BYTES_MAX

# Maps each `deploy.mode` to a job type. Used when all services have the same mode.
MODES = {
    "replicated": "service",
    "global": "system",
    "replicated-job": "batch",
    "global-job": "service",
}
GLOBAL_MODES = frozenset({"global", "global-job"})
JOB_MODES = frozenset({"replicated-job", "global-job"})

_CPU_PERIOD_US = 100_000
_RESTART = {
    "no": "never",
    "always": "always",
    "unless-stopped": "always",
    "on-failure": "on-failure",
}
# Docker Compose also accepts the values of `restart` as conditions.
_CONDITIONS = {"none": "never", "any": "always", **_RESTART}
_FAILURE = {"pause": "pause", "rollback": "rollback"}
_CONSTRAINT = re.compile(r"\s*([^\s=!]+)\s*(==|!=)\s*(.*?)\s*")
_ATTRIBUTES = {
    "node.id": "node.id",
    "node.hostname": "node.name",
    "node.platform.os": "node.os",
    "node.platform.arch": "node.arch",
}
_ARCHITECTURES = {"x86_64": "amd64", "x86-64": "amd64", "aarch64": "arm64"}


def read_deploy(section: ComposeSection, group: GroupDraft) -> None:
    """Read the count, restart, update and placement settings. project.py reads the mode."""
    inner = section.section("deploy", "deploy")
    _count(section, inner, group)
    _restart(section, inner, group)
    _update(inner, group)
    if endpoint_mode := inner.text("endpoint_mode"):
        group.put("endpoint_mode", endpoint_mode, inner.at("endpoint_mode"))
    _placement(inner.section("placement", "deploy.placement"), group)


def _count(section: ComposeSection, inner: ComposeSection, group: GroupDraft) -> None:
    replicas = inner.whole("replicas")
    scale = section.whole("scale")
    x_cube = section.raw("x-cube")
    if (
        isinstance(x_cube, dict)
        and x_cube.get("autoscale") is not None
        and 0 not in (replicas, scale)
    ):
        replicas = scale = None  # the file may keep them for Docker Compose
    if replicas is not None and scale is not None and replicas != scale:
        section.error("scale", f"{scale} conflicts with deploy.replicas = {replicas}")
    if scale is not None:
        group.put("count", scale, section.at("scale"))
    if replicas is not None:
        group.put("count", replicas, inner.at("replicas"))


def _restart(section: ComposeSection, inner: ComposeSection, group: GroupDraft) -> None:
    policy = section.raw("restart")
    if policy == "":  # an unset variable
        policy = None
    if (
        policy is False
    ):  # A bare `no` parses as a string, but interpolation and some tools produce false.
        policy = "no"
    if policy is not None:
        policy_name, _, number = str(policy).partition(":")
        if policy_name not in _RESTART or (
            number and not (number.isascii() and number.isdecimal())
        ):
            accepted = 'accepted: "no", always, unless-stopped, on-failure, on-failure:3'
            section.error("restart", f"{shown(policy)} is not accepted", accepted)
        else:
            group.put("restart.policy", _RESTART[policy_name], section.at("restart"))
            if number:
                group.put("restart.attempts", limited_int(number), section.at("restart"))
                _note_attempts(section, "restart")
    if policy is None and not inner.has("restart_policy") and not _is_swarm_file(inner):
        # As in Docker Compose, a task that exits successfully is not restarted. Unlike Docker
        # Compose, Cube does restart a failed task.
        group.put("restart.policy", "on-failure", section.path)
    if not inner.has("restart_policy"):
        return
    table = inner.section("restart_policy", "deploy.restart_policy")
    condition = table.text("condition")
    if condition in _CONDITIONS:
        group.put("restart.policy", _CONDITIONS[condition], table.at("condition"))
    elif condition:
        accepted = f"accepted: {', '.join(_CONDITIONS)}"
        table.error("condition", f"{shown(condition)} is not accepted", accepted)
    for key in ("delay", "window"):
        value_ms = table.duration_ms(key)
        if value_ms:
            group.put(f"restart.{key}", f"{value_ms}ms", table.at(key))
    attempts = table.whole("max_attempts")
    if attempts is not None:
        group.put("restart.attempts", attempts, table.at("max_attempts"))
        _note_attempts(table, "max_attempts")


def use_docker_timing(group: GroupDraft, origin: str) -> None:
    """Give a service Docker's restart timing, except where its file sets other values.

    Docker waits 100 ms, doubles the delay up to one minute, and never gives up. Source: moby/moby
    restartmanager/restartmanager.go.
    """
    if group.get("restart.policy") != "never":
        _put_default(group, "restart", "attempts", RESTARTS_UNLIMITED, origin)
        if group.get("restart.max_delay") is None:  # it might be shorter than this delay
            _put_default(group, "restart", "delay", "100ms", origin)
    if group.get("reschedule.delay") is None:
        _put_default(group, "reschedule", "max_delay", "1m", origin)


def _put_default(group: GroupDraft, table: str, key: str, value: object, origin: str) -> None:
    # An invalid `x-cube` may have replaced the table, which is reported later.
    is_table = isinstance(group.get(table), dict | None)
    if is_table and group.get(f"{table}.{key}") is None:
        group.put(f"{table}.{key}", value, origin)


def _is_swarm_file(deploy: ComposeSection) -> bool:
    """Return True if the section targets `docker stack deploy`, which always restarts tasks."""
    keys = ("replicas", "mode", "placement", "update_config")
    return any(deploy.raw(key) not in (None, "") for key in keys)


def _note_attempts(section: ComposeSection, key: str) -> None:
    section.reading.note(
        section.at(key),
        "limits restarts on one node; the container is then rescheduled on another node, up to "
        "reschedule.attempts times (x-cube: { reschedule: { attempts: 1 } })",
        Weight.NOTE,
    )


def _min_healthy(table: ComposeSection, group: GroupDraft) -> None:
    """Convert `monitor` and `delay`. Cube watches a new task during the pause that follows it."""
    monitor_ms, delay_ms = table.duration_ms("monitor"), table.duration_ms("delay")
    if delay_ms and delay_ms > (monitor_ms or 0):
        least_ms = UpdatePolicy().min_healthy_ms if monitor_ms is None else 0
        group.put("update.min_healthy", f"{max(delay_ms, least_ms)}ms", table.at("delay"))
    elif monitor_ms is not None:
        group.put("update.min_healthy", f"{monitor_ms}ms", table.at("monitor"))


def _update(inner: ComposeSection, group: GroupDraft) -> None:
    if inner.has("update_config"):
        table = inner.section("update_config", "deploy.update_config")
        parallelism = table.whole("parallelism")
        if parallelism is not None:
            count = group.get("count")
            all_tasks = count if isinstance(count, int) and count > 0 else 1
            if inner.raw("mode") in ("global", "global-job"):
                all_tasks = COUNT_MAX  # a global service is updated on all nodes at once
            group.put("update.parallelism", parallelism or all_tasks, table.at("parallelism"))
        if (order := table.text("order")) is not None:
            group.put("update.order", order, table.at("order"))
        _min_healthy(table, group)
        action = table.text("failure_action")
        if action in _FAILURE:
            group.put("update.on_failure", _FAILURE[action], table.at("failure_action"))
        elif action == "continue":
            table.reading.note(
                table.at("failure_action"),
                "continue is not supported, so a failed rollout is rolled back",
                Weight.NOTE,
            )
        elif action is not None:
            accepted = "accepted: pause, rollback, continue"
            table.error("failure_action", f"{shown(action)} is not accepted", accepted)
    if inner.has("rollback_config"):
        table = inner.section("rollback_config", "deploy.rollback_config")
        update = inner.raw("update_config")
        update_config = update if isinstance(update, dict) else {}
        for key in ("parallelism", "delay", "monitor", "order", "max_failure_ratio"):
            if table.has(key) and table.raw(key) != update_config.get(key):
                table.reading.note(
                    table.at(key), "is ignored, because rollbacks use update_config", Weight.NOTE
                )
        if table.text("failure_action") == "continue":
            table.reading.note(
                table.at("failure_action"),
                "continue is not supported, so a failed rollback stops",
                Weight.NOTE,
            )


def _placement(table: ComposeSection, group: GroupDraft) -> None:
    constraints = []
    for path, item in table.items("constraints"):
        match = _CONSTRAINT.fullmatch(item) if isinstance(item, str) and len(item) < 1024 else None
        if match is None:
            table.reading.errors.add(
                path,
                f"{shown(item)} is not a valid constraint",
                "use the form node.labels.zone == east",
            )
            continue
        attribute = match[1]
        operator = match[2]
        value = match[3]
        if attribute == "node.role" and value.lower() in ("manager", "worker"):
            table.reading.note(
                path,
                "every node is both a manager and a worker; to choose nodes, use node.hostname or "
                "node.labels",
            )
            continue
        name = _ATTRIBUTES.get(attribute)
        if attribute.startswith("node.labels."):
            name = attribute
        elif attribute.startswith("engine.labels."):
            name = attribute.replace("engine", "node", 1)
            table.reading.note(
                path, f"is treated as {name}; set that label with cube node label NODE"
            )
        if name is None:
            table.reading.errors.add(path, *_unknown_attribute_error(attribute))
            continue
        if name == "node.arch":
            value = _ARCHITECTURES.get(value, value)
        constraints.append({"attribute": name, "operator": operator, "value": value})
    if constraints:
        group.put("placement.constraints", constraints, table.at("constraints"))
    spread = []
    for path, item in table.items("preferences"):
        inner = ComposeSection(table.reading, path, "deploy.placement.preferences", item)
        if text := inner.text("spread"):
            spread.append(_ATTRIBUTES.get(text, text))
    if spread:
        group.put("placement.spread_over", spread, table.at("preferences"))
    max_per_node = table.whole("max_replicas_per_node")
    if max_per_node is not None:
        group.put("placement.max_per_node", max_per_node, table.at("max_replicas_per_node"))


def _unknown_attribute_error(name: str) -> tuple[str, str]:
    accepted = f"accepted: {', '.join(_ATTRIBUTES)}, node.role, node.labels.X"
    return f"{shown(name)} is not a supported attribute", accepted


def read_platform(section: ComposeSection, group: GroupDraft) -> None:
    """Read `platform`, such as linux/arm64."""
    platform = section.text("platform")
    if not platform:
        return
    system, slash, _ = platform.partition("/")
    if slash and system != "linux":
        section.error(
            "platform", f"{shown(platform)} is not supported, because Cube nodes run Linux"
        )
        return
    if system == "linux":  # stored jobs have this constraint, and must still match their files
        existing = group.get("placement.constraints")
        constraints = list(existing) if isinstance(existing, list) else []
        constraints.append({"attribute": "node.os", "value": system})
        group.put("placement.constraints", constraints, section.at("platform"))
    if platform != "linux":
        group.put("docker.platform", normalized(platform.lower()), section.at("platform"))


def read_resources(section: ComposeSection, group: GroupDraft) -> None:
    """Read resource reservations and limits from `deploy` or from the legacy keys."""
    deploy = section.raw("deploy")
    resources = ComposeSection(
        section.reading,
        f"{section.path}.deploy.resources",
        "deploy.resources",
        deploy.get("resources") if isinstance(deploy, dict) else None,
    )
    limits = resources.section("limits", "deploy.resources.limits")
    reserved = resources.section("reservations", "deploy.resources.reservations")
    _cpus(section, limits, reserved, group)
    _memory(section, limits, reserved, group)
    pids = limits.whole("pids")
    origin = limits.at("pids")
    if pids is None:
        pids = section.whole("pids_limit")
        origin = section.at("pids_limit")
    if pids is not None:  # 0 and -1 mean unlimited
        group.put("resources.pids", pids if pids > 0 else PIDS_UNLIMITED, origin)
    elif not is_process(section):
        group.put("resources.pids", PIDS_MAX, origin)
    _gpus(section, reserved, group)
    if (runtime := section.text("runtime")) not in (None, "", "runc", "nvidia"):
        section.error(
            "runtime",
            f"{shown(runtime)} is not supported, because containers use their node's default runtime",
            "remove it; to keep its isolation, set default-runtime in each node's daemon.json",
        )


def _cpus(
    section: ComposeSection, limits: ComposeSection, reserved: ComposeSection, group: GroupDraft
) -> None:
    limit = limits.cores("cpus")
    origin = limits.at("cpus")
    if limit is None:
        limit = section.cores("cpus")
        origin = section.at("cpus")
    if limit is None:
        limit = _quota(section)
        origin = section.at("cpu_quota")
    reservation = reserved.cores("cpus")
    if limit:
        group.put("resources.cpu_max", limit / 1000, origin)
    if reservation is not None:
        group.put("resources.cpu", reservation / 1000, reserved.at("cpus"))


def _quota(section: ComposeSection) -> int | None:
    """Convert cpu_quota, given in microseconds per cpu_period, to millicores."""
    quota, period = section.whole("cpu_quota"), section.whole("cpu_period")
    if period is not None and quota is None:
        section.error("cpu_period", "requires cpu_quota", "add cpu_quota, or use cpus instead")
    if quota is None or quota <= 0:
        return None
    if period is not None and not 1_000 <= period <= 1_000_000:
        section.error("cpu_period", f"must be between 1000 and 1000000, not {period}")
        return None
    return max(1, quota * 1000 // (period or _CPU_PERIOD_US))


def _memory(
    section: ComposeSection, limits: ComposeSection, reserved: ComposeSection, group: GroupDraft
) -> None:
    limit = limits.size_bytes("memory")
    origin = limits.at("memory")
    if limit is None and section.raw("mem_limit") not in (-1, "-1"):  # -1 means unlimited
        limit = section.size_bytes("mem_limit")
        origin = section.at("mem_limit")
    reservation = reserved.size_bytes("memory")
    reserved_at = reserved.at("memory")
    if reservation is None:
        key = "mem_reservation"
        reservation = section.size_bytes(key)
        reserved_at = section.at(key)
    if reservation:
        group.put("resources.memory", reservation, reserved_at)
    if limit:
        group.put("resources.memory_max", limit, origin)
    _swap(section, limit, group)


def _swap(section: ComposeSection, limit: int | None, group: GroupDraft) -> None:
    """Read memswap_limit, which limits memory plus swap. -1 means unlimited.

    If it is unset or 0, Docker allows as much swap as memory.
    """
    key = "memswap_limit"
    is_unlimited = section.raw(key) in (-1, "-1")
    memory_and_swap = None if is_unlimited else section.size_bytes(key)
    if not memory_and_swap:
        if limit and not is_process(section):
            swap = SIZE_BYTES_MAX if is_unlimited else limit
            group.put("docker.memory_swap", swap, section.at(key))
        return
    if not limit or memory_and_swap < limit:
        section.error(key, "requires mem_limit and must not be less than it")
    elif memory_and_swap > limit:
        group.put("docker.memory_swap", memory_and_swap - limit, section.at(key))


def _gpus(section: ComposeSection, reserved: ComposeSection, group: GroupDraft) -> None:
    is_nvidia = section.text("runtime") == "nvidia"
    if section.raw("gpus") == "all":
        group.put("docker.gpus", "all", section.at("gpus"))
        return
    requested = [
        (ComposeSection(section.reading, path, "gpus", item), False)
        for path, item in section.items("gpus")
    ] + [
        (
            ComposeSection(reserved.reading, path, "deploy.resources.reservations.devices", item),
            True,
        )
        for path, item in reserved.items("devices")
    ]
    if is_nvidia and not requested:
        group.put("docker.gpus", "all", section.at("runtime"))
    if len(requested) > 1:
        requested[1][0].error("count", "only one device request is supported")
    for inner, must_name_gpu in requested[:1]:
        capabilities = inner.words("capabilities") or []
        if must_name_gpu and "gpu" not in capabilities:
            inner.error("capabilities", "must include gpu, because only GPUs can be reserved")
        ids = inner.words("device_ids")
        count = inner.raw("count")
        if ids:
            group.put("docker.gpus", ",".join(ids), inner.at("device_ids"))
        else:
            number = None if count in (None, "all", -1) else inner.whole("count")
            group.put("docker.gpus", "all" if number is None else str(number), inner.at("count"))
