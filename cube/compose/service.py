"""Convert one compose service to a group of the job.

Separate modules handle deploy and resources, mounts and devices, and ports and networks.
"""

import msgspec

from cube.compose import deploy, hooks, mounts, network
from cube.compose.builds import default_image_name, read_build
from cube.compose.dotenv import read_dotenv
from cube.compose.logs import read_logging
from cube.compose.name_resolution import read_resolver, read_templates
from cube.compose.notes import Weight
from cube.compose.section import (
    ComposeSection,
    GroupDraft,
    Reading,
    as_text,
    is_process,
    job_name,
    pair,
)
from cube.jobfile.keys import NAME
from cube.model.checkouts import ENV_FILE
from cube.model.parsing.tree_reader import join, kind, shown, spelling_hint

SHELL = ("/bin/sh", "-c")
# The default health check interval, timeout and retry count from the Compose specification.
HEALTH_INTERVAL_MS = 30_000
HEALTH_TIMEOUT_MS = 30_000
HEALTH_RETRIES = 3

_NO_NEW_PRIVILEGES = "no-new-privileges"
_PULL = {
    "always": "always",
    "never": "never",
    "missing": "missing",
    "if_not_present": "missing",
    "build": "missing",
    "daily": "always",
    "weekly": "always",
}
_LISTS = (  # list-valued fields of DockerOptions that have the same names in Compose
    "cap_add",
    "cap_drop",
    "group_add",
    "device_cgroup_rules",
)


class ProjectDefinitions(msgspec.Struct, frozen=True):
    """The project-level definitions that a service may refer to."""

    project: str
    groups: dict[str, str]  # maps service names to group names
    containers: dict[str, str]  # maps each container_name to its service's name
    left_out: dict[str, tuple[str, ...]]  # maps each inactive service to its profiles
    volumes: dict[str, str]  # maps volume keys in the file to volume names
    # maps keys in the file to stored names, with one map for secrets and one for configs
    stored: dict[str, dict[str, str]]
    networks: dict[str, network.ComposeNetwork]
    secrets: dict[str, object]  # unparsed top-level secrets
    is_batch: bool


def group_name(service: str) -> str:
    name = job_name(service)[:63].strip("-")
    return name if NAME.fullmatch(name) else "service"


def read_service(
    reading: Reading, path: str, service: str, tree: object, known: ProjectDefinitions
) -> list[network.Name]:
    """Add the service to `reading.job` as a group, and record all of its errors.

    Return the service's aliases and the aliases that it gives other services.
    """
    group = GroupDraft(reading, known.groups[service])
    section = ComposeSection(reading, path, "service", tree)
    reading.put(("groups", group.name), {}, path)
    _program(section, group, service, known)
    _environment(section, group)
    _copy_simple_keys(section, group)
    _new_privileges(section, group)
    hooks.read_hooks(section, group)
    read_resolver(section, group)
    read_templates(section, group)
    _labels(section, group)
    reading.dependencies[service] = _depends_on(section, group, known)
    _healthcheck(section, group)
    read_logging(section, group)
    deploy.read_resources(section, group)
    deploy.read_deploy(section, group)
    deploy.read_platform(section, group)
    mounts.read_mounts(section, group, known.volumes, known.stored)
    mounts.read_devices(section, group)
    network.read_networks(section, group, known.networks, known.groups, known.containers)
    network.read_ports(section, group, known.networks)
    network.note_missing_net_raw(section, group)
    return network.read_names(section, group, known.groups, service, known.networks)


def _program(
    section: ComposeSection, group: GroupDraft, service: str, known: ProjectDefinitions
) -> None:
    image = section.text("image")
    if section.has("build"):
        image = image or default_image_name(known.project, service)
        section.reading.builds.append(read_build(section, service, image, known.secrets))
    if image is not None:
        group.put("image", image, section.at("image"))
    for key in ("command", "entrypoint"):
        argv = section.argv(key)
        if argv:
            group.put(key, argv, section.at(key))
        # An empty entrypoint removes the image's, but an empty command leaves the image's in place.
        elif argv is not None and key == "entrypoint" and not is_process(section):
            group.put(key, [""], section.at(key))


def _environment(section: ComposeSection, group: GroupDraft) -> None:
    reading = section.reading
    env: dict[str, str] = {}
    origins: dict[str, str] = {}
    inline = section.pairs("environment") or {}
    variables = {name: value for name, value in inline.items() if value is not None}
    variables |= reading.inputs.variables or {}
    for path, file, required, is_raw in _env_files(section):
        data = reading.file(file, path, required=required)
        if data is None:
            reading.uses.unset.add(ENV_FILE + file)
            continue
        reading.dotenvs.add(data)
        found = read_dotenv(
            file,
            data,
            variables,
            reading.errors,
            earlier=env,
            is_raw=is_raw,
            note=reading.note_unset,
            uses=reading.uses,
        )
        if any(found.values()):
            reading.uses.with_value.add(ENV_FILE + file)
        for name, value in found.items():
            if value is not None:
                env[name] = value
                origins[name] = path
    for name, value in inline.items():
        if not name:
            section.error("environment", "has a variable without a name")
            continue
        origins[name] = join(section.at("environment"), name)
        if value is not None:
            env[name] = value
        elif reading.inputs.variables is None:
            section.error(
                "environment",
                f"{shown(name)} has no value, and no variables were sent with the file",
                "use NAME=VALUE, or deploy with `cube run FILE`",
            )
        elif name in reading.inputs.variables:
            env[name] = reading.inputs.variables[name]
            reading.uses.passed(name, env[name])
        else:
            env.pop(name, None)
            reading.uses.passed(name, None, f"{origins[name]} is omitted")
    for name, text in env.items():
        reading.put(("groups", group.name, "env", name), text, origins[name])


def _env_files(section: ComposeSection) -> list[tuple[str, str, bool, bool]]:
    """Return a (key_path, file_name, is_required, is_raw) tuple for each env_file entry."""
    value = section.raw("env_file")
    if isinstance(value, str):
        return [(section.at("env_file"), value, True, False)]
    files = []
    for path, item in section.items("env_file"):
        if isinstance(item, str):
            files.append((path, item, True, False))
            continue
        inner = ComposeSection(section.reading, path, "env_file", item)
        file, format_ = inner.text("path"), inner.text("format")
        if file is None and isinstance(item, dict):
            inner.error("path", "is required")
        if format_ not in (None, "raw"):
            inner.error("format", f"{shown(format_)} is not supported", "accepted: raw")
        if file is not None:
            files.append((path, file, inner.flag("required") is not False, format_ == "raw"))
    return files


def _copy_simple_keys(section: ComposeSection, group: GroupDraft) -> None:
    """Copy the keys that mean the same in Compose and in Cube."""
    for key, target in (
        ("working_dir", "working_dir"),
        ("stop_signal", "stop_signal"),
        ("hostname", "docker.hostname"),
        ("domainname", "docker.domainname"),
        ("pid", "docker.pid"),
        ("ipc", "docker.ipc"),
        ("uts", "docker.uts"),
        ("cgroup", "docker.cgroup"),
        ("userns_mode", "docker.userns_mode"),
    ):
        if text := section.text(key):
            group.put(target, text, section.at(key))
    if user := _user(section.text("user") or ""):
        group.put("user", user, section.at("user"))
    for key in ("init", "privileged", "read_only", "tty", "stdin_open"):
        flag = section.flag(key)
        if flag is None and key == "init" and not is_process(section):
            # Do not add an init process by default, because many images have their own init, which
            # must run as PID 1.
            flag = False
        if flag is not None:
            group.put(f"docker.{key}", flag, section.at(key))
    for key in _LISTS:
        # An unset variable leaves an empty entry.
        entries = [entry for entry in section.words(key) or () if entry]
        if entries:
            group.put(f"docker.{key}", entries, section.at(key))
    grace_ms = section.duration_ms("stop_grace_period")
    if grace_ms is not None:
        group.put("stop_timeout", f"{grace_ms}ms", section.at("stop_grace_period"))
    size = section.size_bytes("shm_size")
    if size is not None:
        group.put("docker.shm_size", size, section.at("shm_size"))
    policy = section.text("pull_policy")
    if policy in _PULL or (policy is not None and policy.startswith("every_")):
        group.put("docker.pull", _PULL.get(policy, "always"), section.at("pull_policy"))
        if policy in ("daily", "weekly") or policy not in _PULL:
            sentence = "is treated as always, because time-based image pulls are not supported"
            section.reading.note(section.at("pull_policy"), sentence, Weight.NOTE)
    elif policy is not None:
        accepted = f"accepted: {', '.join(_PULL)}"
        section.error("pull_policy", f"{shown(policy)} is not accepted", accepted)
    if sysctls := section.pairs("sysctls"):
        values = {name: value or "" for name, value in sysctls.items()}
        group.put("docker.sysctls", values, section.at("sysctls"))
    if hosts := section.extra_hosts():
        group.put("docker.extra_hosts", hosts, section.at("extra_hosts"))


def _user(text: str) -> str:
    """Normalize USER:GROUP, either part of which is empty if it comes from an unset variable.

    As in Docker Engine, an empty user means root, and an empty group means the user's own.
    """
    user, _, group = text.partition(":")
    if group:
        return f"{user or 0}:{group}"
    return user or ("0" if text else "")


def _new_privileges(section: ComposeSection, group: GroupDraft) -> None:
    """Let setuid programs work, as Docker does, unless `security_opt` forbids it."""
    if is_process(section):
        return
    options = []
    is_allowed = True
    for option in section.words("security_opt") or ():
        name, value = pair(option, ":=")
        if name == _NO_NEW_PRIVILEGES and value in (None, "true", "false"):
            is_allowed = value == "false"
            if is_allowed:
                continue  # this is the default, and as an option it would need the node's permission
            option = option.replace("=", ":")
        options.append(option)
    if options:
        group.put("docker.security_opt", options, section.at("security_opt"))
    if is_allowed:
        group.put("docker.new_privileges", True, section.at("security_opt"))


def _labels(section: ComposeSection, group: GroupDraft) -> None:
    labels: dict[str, str] = {}
    for file in section.words("label_file") or []:
        path = section.at("label_file")
        data = section.reading.file(file, path)
        if data is not None:
            section.reading.dotenvs.add(data)
            # As in Docker Compose, a label file sees other labels, but not the environment.
            found = read_dotenv(
                file, data, labels, section.reading.errors, note=section.reading.note_unset
            )
            labels |= {name: value for name, value in found.items() if value is not None}
    for name, value in (section.pairs("labels") or {}).items():
        labels[name] = value or ""
    if labels:
        group.put("docker.labels", labels, section.at("labels"))


def _depends_on(section: ComposeSection, group: GroupDraft, known: ProjectDefinitions) -> set[str]:
    """Read `depends_on` and `links`, and return the names of the services that they list."""
    value = section.raw("depends_on")
    dependencies: dict[str, object] = {}
    if isinstance(value, dict):
        dependencies = dict(value)
    else:
        for path, item in section.items("depends_on"):
            name = as_text(item)
            if name is None:
                section.reading.errors.add(path, f"must be a service name, not {kind(item)}")
            else:
                dependencies[name] = None
    for name, _ in network.links(section):
        dependencies.setdefault(name, None)
    names: list[str] = []
    started: list[str] = []
    followed: list[str] = []
    for name, tree in dependencies.items():
        path = join(section.at("depends_on"), name)
        inner = ComposeSection(section.reading, path, "depends_on", tree)
        required = inner.flag("required") is not False
        _condition(inner, known.groups.get(name))
        if name in known.groups:
            names.append(known.groups[name])
            if inner.raw("condition") in (None, "service_started"):
                started.append(known.groups[name])
            if inner.flag("restart"):
                followed.append(known.groups[name])
        elif name not in known.left_out:
            hint = spelling_hint(name, list(known.groups))
            section.reading.errors.add(path, "there is no such service", hint)
        elif required and not section.reading.inputs.tool:  # a one-off starts no other service
            profiles = known.left_out[name]
            words = ", ".join(profile[:40] for profile in profiles)
            section.reading.errors.add(
                path,
                f"is disabled: none of its profiles ({words}) is active",
                f"enable it with --profile {profiles[0][:40]} or COMPOSE_PROFILES, or set "
                "required: false",
            )
    if names:
        group.put("depends_on", list(dict.fromkeys(names)), section.at("depends_on"))
    if started:
        group.put("depends_on_started", list(dict.fromkeys(started)), section.at("depends_on"))
    if followed:
        group.put("depends_on_restart", list(dict.fromkeys(followed)), section.at("depends_on"))
    return set(dependencies)


def _condition(inner: ComposeSection, group: str | None) -> None:
    condition = inner.text("condition")
    if condition in (None, "service_started", "service_healthy"):
        return
    if condition == "service_completed_successfully":
        if group is not None:
            inner.reading.one_shots.setdefault(group, inner.at("condition"))
        return
    inner.error(
        "condition",
        f"{shown(condition)} is not accepted",
        "accepted: service_started, service_healthy, service_completed_successfully",
    )


def _healthcheck(section: ComposeSection, group: GroupDraft) -> None:
    if not section.has("healthcheck"):
        return
    inner = section.section("healthcheck", "healthcheck")
    command = _check_command(inner)
    interval_ms, timeout_ms = inner.duration_ms("interval"), inner.duration_ms("timeout")
    start_ms = inner.duration_ms("start_period")
    retries = inner.whole("retries")
    if inner.flag("disable") or command is None:
        is_off = inner.flag("disable") or inner.has("test")
        if is_off and not is_process(section):
            group.put("docker.healthcheck", False, section.at("healthcheck"))
        return
    origin = section.at("healthcheck")
    check = {
        "type": "exec",
        "command": command,
        "interval": f"{interval_ms or HEALTH_INTERVAL_MS}ms",
        "timeout": f"{timeout_ms or HEALTH_TIMEOUT_MS}ms",
        "start_period": f"{start_ms or 0}ms",
        "unhealthy_after": retries or HEALTH_RETRIES,
        "on_failure": _on_failure(inner),
    }
    group.put("checks", [check], origin)
    base = f"groups.{group.name}.checks[0]"
    for key, compose_key in (
        ("command", "test"),
        ("interval", "interval"),
        ("timeout", "timeout"),
        ("start_period", "start_period"),
        ("unhealthy_after", "retries"),
    ):
        section.reading.origins[f"{base}.{key}"] = inner.at(compose_key)


def _on_failure(healthcheck: ComposeSection) -> str:
    """Return the action to take when a health check fails.

    As in Compose, the default is to mark the task as unhealthy without restarting it.
    """
    x_cube = healthcheck.raw("x-cube")
    if x_cube is None:
        return "ignore"
    if x_cube not in ({"on_failure": "restart"}, {"on_failure": "ignore"}):
        healthcheck.error("x-cube", "is not accepted", "use x-cube: { on_failure: restart }")
        return "ignore"
    return "restart" if x_cube == {"on_failure": "restart"} else "ignore"


def _check_command(inner: ComposeSection) -> list[str] | None:
    """Return the health check's command, or None if it is missing or invalid."""
    value = inner.raw("test")
    if value is None:
        times = ("interval", "timeout", "retries", "start_period")
        if not inner.flag("disable") and any(map(inner.has, times)):
            problem = (
                "the image's HEALTHCHECK is used, with its own timing settings; to override them, "
                "add a test"
            )
            inner.reading.note(inner.path, problem)
        return None
    if value == "NONE":
        return None
    if isinstance(value, str):
        return [*SHELL, value]
    argv = inner.words("test")
    if not argv:
        if inner.flag("disable") is not True:
            inner.error(
                "test",
                "is required",
                'use a list such as ["CMD", "true"], or a shell command string',
            )
        return None
    first, rest = argv[0], argv[1:]
    if first == "NONE":
        return None
    if first == "CMD" and rest:
        return rest
    if first == "CMD-SHELL" and rest:
        return [*SHELL, *rest]  # the shell runs the first word, and the others become $0, $1, …
    if first in ("CMD", "CMD-SHELL"):
        inner.error(
            "test", f"has no command after {first}", f'add a command, as in ["{first}", "true"]'
        )
        return None
    inner.error(
        "test", f"{shown(first)} is not a valid first item", "accepted: CMD, CMD-SHELL, NONE"
    )
    return None
