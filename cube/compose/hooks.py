"""Convert a service's lifecycle hooks.

`post_start` and `pre_stop` run in the task's container. Each `pre_start` hook has its own container
and runs once for all replicas, so it becomes a one-shot group that the service depends on.
"""

import copy
from collections.abc import Container

from cube.compose.section import ComposeSection, GroupDraft, Reading, is_process
from cube.model.job import NAME_CHARS_MAX, PIDS_MAX, PRE_START, GroupSpec
from cube.model.units import format_duration

# What a pre_start hook takes from its service. Docker Compose 5.5 passes on neither the user nor the
# working directory, although its schema says so.
_INHERITED = (
    "image",
    "env",
    "networks",
    "links",
    "internal",
    "placement",
    "depends_on",
    "depends_on_started",
    "docker.init",
    "docker.network_mode",
    "docker.pull",
    "docker.registry_secret",
)


def read_hooks(section: ComposeSection, group: GroupDraft) -> None:
    """Read `post_start` and `pre_stop`."""
    for key in ("post_start", "pre_stop"):
        hooks = []
        for path, item in section.items(key):
            inner = ComposeSection(section.reading, path, "post_start and pre_stop", item)
            hooks.append(_common_keys(inner))
        if hooks:
            group.put(f"docker.{key}", hooks, section.at(key))
    if group.get("docker.post_start"):
        section.reading.note(
            section.at("post_start"),
            "if a hook fails, the container is stopped; make optional hooks exit with code 0",
        )
    if group.get("docker.pre_stop"):
        grace_ms = section.duration_ms("stop_grace_period")
        grace_ms = GroupSpec().stop_timeout_ms if grace_ms is None else grace_ms
        # The hooks get one half of stop_timeout, and the program gets the other half.
        group.put("stop_timeout", f"{2 * grace_ms}ms", section.at("stop_grace_period"))
        section.reading.note(
            section.at("pre_stop"),
            "the container is stopped even if the hooks fail or take more than "
            f"{format_duration(grace_ms)}; set stop_grace_period to change that limit",
        )


def _common_keys(hook: ComposeSection) -> dict[str, object]:
    """Return the keys that all kinds of hook have, under their job file names."""
    variables = hook.reading.inputs.variables or {}
    env = {}
    for name, value in (hook.pairs("environment") or {}).items():
        text = variables.get(name) if value is None else value
        if value is None:
            hook.reading.uses.passed(name, text, f"it is omitted from {hook.at('environment')}")
        if text is not None:
            env[name] = text
    keys = {
        "command": hook.argv("command"),
        "user": hook.text("user"),
        "privileged": hook.flag("privileged"),
        "working_dir": hook.text("working_dir"),
        "env": env,
    }
    return {key: value for key, value in keys.items() if value}


def add_pre_start_groups(
    service: GroupDraft, at: str, tree: dict[str, object], taken: Container[str]
) -> None:
    """Add a group for each `pre_start` hook, and make each wait for the previous one.

    `service` must already be converted from `tree`. `taken` holds the groups of all services.
    """
    reading = service.reading
    name = service.name
    keys = {key: tree.get(key) for key in ("pre_start", "x-cube")}
    section = ComposeSection(reading, at, "service", keys)
    for number, (path, item) in enumerate(section.items("pre_start"), 1):
        suffix = f"{PRE_START}{number}"
        group = GroupDraft(reading, name[: NAME_CHARS_MAX - len(suffix)].rstrip("-") + suffix)
        if is_process(section):
            reading.errors.add(
                path, "requires a container", "use a separate service and depends_on instead"
            )
        elif group.name in taken or reading.get(("groups", group.name)) is not None:
            problem = f"would be named {group.name} in Cube, but that name is already in use"
            reading.errors.add(path, problem, "rename one of the services")
        else:
            _fill(group, service, ComposeSection(reading, path, "pre_start", item))
            earlier = service.get("depends_on")
            earlier = earlier if isinstance(earlier, list) else []
            service.put("depends_on", [*earlier, group.name], section.at("depends_on"))


def _fill(group: GroupDraft, service: GroupDraft, hook: ComposeSection) -> None:
    reading = hook.reading
    reading.put(("groups", group.name), {}, hook.path)
    for key in _INHERITED:
        if (value := service.get(key)) is not None:
            group.put(key, copy.deepcopy(value), _origin(reading, service, key))
    # The hook gets Docker's defaults, whatever limits its service has.
    group.put("docker.new_privileges", True, hook.path)
    group.put("resources.pids", PIDS_MAX, hook.path)
    mounts = service.get("mounts")
    if isinstance(mounts, list):
        kept = [dict(m) for m in mounts if isinstance(m, dict) and m.get("type") != "tmpfs"]
        group.put("mounts", kept, _origin(reading, service, "mounts"))
    if image := hook.text("image"):
        group.put("image", image, hook.at("image"))
    for key, value in _common_keys(hook).items():
        if key == "env" and isinstance(value, dict):
            inherited = group.get("env")
            env = {**inherited, **value} if isinstance(inherited, dict) else value
            group.put("env", env, hook.at("environment"))
        else:
            group.put("docker.privileged" if key == "privileged" else key, value, hook.at(key))
    if service.get("count") == 0:
        group.put("count", 0, hook.path)
    if service.name in reading.modes and reading.modes[service.name][0].startswith("global"):
        reading.modes[group.name] = ("global", hook.path)
    reading.one_shots[group.name] = hook.path
    reading.without_restart.add(group.name)


def _origin(reading: Reading, service: GroupDraft, key: str) -> str:
    return reading.origin(f"groups.{service.name}.{key}")
