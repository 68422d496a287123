"""Rewrite advice about a job so that it uses the keys and the syntax of a compose file."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping

from cube.jobfile.keys import GROUP, SECTIONS
from cube.jobfile.network import ADD_SITE_PORT, NAME_SITE_PORT
from cube.jobfile.volumes import VOLUME
from cube.model.job import PARTNER_MODE, JobSpec
from cube.model.phrases import A_FREE_PORT, WRITE_ANY_PORT

Advice = Callable[[str], str]

# Maps keys of a group to keys of a service. Other keys keep their names under `x-cube`.
_KEYS = {
    "aliases": "networks",
    "checks": "healthcheck",
    "count": "deploy.replicas",
    "depends_on_started": "depends_on",
    "docker.memory_swap": "memswap_limit",
    "docker.new_privileges": "security_opt",
    "docker.pull": "pull_policy",
    "docker.volumes": "volumes",
    "endpoint_mode": "deploy.endpoint_mode",
    "env": "environment",
    "mounts": "volumes",
    "network_aliases": "networks",
    "placement.constraints": "deploy.placement.constraints",
    "placement.max_per_node": "deploy.placement.max_replicas_per_node",
    "placement.spread_over": "deploy.placement.preferences",
    "resources": "deploy.resources.reservations",
    "resources.cpu": "deploy.resources.reservations.cpus",
    "resources.cpu_max": "deploy.resources.limits.cpus",
    "resources.memory": "deploy.resources.reservations.memory",
    "resources.memory_max": "deploy.resources.limits.memory",
    "resources.pids": "deploy.resources.limits.pids",
    "restart.attempts": "deploy.restart_policy.max_attempts",
    "restart.delay": "deploy.restart_policy.delay",
    "restart.policy": "restart",
    "restart.window": "deploy.restart_policy.window",
    "stop_timeout": "stop_grace_period",
    "update.min_healthy": "deploy.update_config.monitor",
    "update.on_failure": "deploy.update_config.failure_action",
    "update.order": "deploy.update_config.order",
    "update.parallelism": "deploy.update_config.parallelism",
}
# Keys that have the same name in job files and compose files, as do most of those under `docker`.
_SAME_KEYS = frozenset(
    {
        "command",
        "depends_on",
        "entrypoint",
        "image",
        "links",
        "networks",
        "ports",
        "stop_signal",
        "ulimits",
        "user",
        "working_dir",
    }
)
_X_CUBE_DOCKER_KEYS = frozenset({"docker.metadata", "docker.registry_secret"})
# The parts of these keys have other names in a compose file, so a path ends at the key.
_WHOLE_KEYS = frozenset({"checks", "mounts", "ports"})
_TABLES = ("docker", "placement", "resources", "restart", "update")
_TABLE_KEYS = [f"{table}.{key}" for table in _TABLES for key in SECTIONS[f"groups.X.{table}"].keys]


def _any_of(keys: Iterable[str]) -> str:
    return rf"(?:{'|'.join(map(re.escape, keys))})\b"


# A key is not part of a host name, a file name or a quoted value. This also makes a second
# translation harmless, even if a service is called `groups`.
_START = r'(?<![\w./"-])'
_INNER = r"(?:\.[\w-]+|\[[0-9]+\])*"
_GROUP_KEY = re.compile(
    rf"{_START}(?:groups\.(?P<group>[a-z0-9-]+)"
    rf"(?:\.(?P<key>{_any_of(GROUP.keys)}{_INNER})|(?![\w-]|\.\w))"
    rf"|(?P<alone>{_any_of(_TABLE_KEYS)}))(?P<equals> = )?"
)
_VOLUME_KEY = re.compile(rf'{_START}volumes\.("?)([\w.-]+?)\1(?<!x-cube)\.({_any_of(VOLUME.keys)})')
_JOB_KEY = re.compile(r"priority|(cron|meta)\.\S+")  # a whole path, as in a plan
_NETWORKS = re.compile(r'\bgroups\.([a-z0-9-]+)\.networks = \[[^\]]*"([^"\]]+)"\]')
_ANY_PORT = re.compile(
    rf'\bgroups\.([a-z0-9-]+)\.ports\.[^ ]+\.host = "any" \(now ([0-9]+)\): {A_FREE_PORT}'
)
_PHRASES = {
    "in the job file": "in the compose file",
    "docker.healthcheck = false": "docker.healthcheck: disable: true",
    'standby = "': 'standby: "',
    WRITE_ANY_PORT: "list it in ports",
}
_ERROR_PHRASES = {
    "everywhere = true": "deploy.mode: global",
    f'"{PARTNER_MODE}:': '"service:',
    'type = "batch"': 'x-cube.type: "batch"',
    'type = "cron"': 'x-cube.type: "cron"',
    "[cron]": "x-cube.cron",
    "[[…]] in TOML": "a list",
    ADD_SITE_PORT: 'add expose: ["PORT"], with the port that the service listens on',
    NAME_SITE_PORT: "list only the site's port in expose, or give it name: http in ports",
}
# Quoted text is matched only so that it is skipped.
_ERROR_KEY = re.compile(r'"(?:[^"\\]|\\.)*"|\b([a-z_]+) = |(?:(?<=leave )|(?<=remove ))(count)\b')
_INVALID_NAME_CHARS = re.compile(r"[^a-z0-9-]+")


def advice_for(spec: JobSpec, format_: str) -> Advice:
    """Return a function that rewrites advice to use the keys of the job's file format."""
    if format_ != "compose":
        return str
    return translator(spec.name, {name: group.aliases for name, group in spec.groups.items()})


def translator(job: str, aliases: Mapping[str, Iterable[str]]) -> Advice:
    """Return `to_compose_terms` for a job whose groups have these aliases."""
    # For example, the service `my_db` becomes the group `my-db` with the alias `my_db`.
    services = {
        group: alias
        for group, names in aliases.items()
        for alias in names
        if _INVALID_NAME_CHARS.sub("-", alias.lower()) == group
    }
    return lambda text: to_compose_terms(text, services, job)


def to_compose_terms(text: str, services: Mapping[str, str] = {}, job: str = "") -> str:
    """Rewrite a hint about a job file so that it uses the key names of a compose file.

    `services` maps group names to service names where the two differ. `job` is the job's name.
    """

    def group_key(found: re.Match[str]) -> str:
        group, key = found["group"], found["key"] or found["alone"]
        parts = ["services", services.get(group, group)] if group else []
        if key and key != "docker":  # the keys of that table belong to the service itself
            parts.append(_service_key(key))
        return ".".join(parts) + (": " if found["equals"] else "")

    def volume_key(found: re.Match[str]) -> str:
        name = found[2]
        if name.replace("_", "-").startswith(f"{job}-") and name[len(job)] == "_":
            name = name[len(job) + 1 :]  # the volume `data` of a file is called PROJECT_data
        return f"volumes.{name}.{'' if found[3] == 'external' else 'x-cube.'}{found[3]}"

    if _JOB_KEY.fullmatch(text):
        return f"x-cube.{text}"
    text = _NETWORKS.sub(r"groups.\1.networks: add \2, an external network", text)
    text = _ANY_PORT.sub(r"groups.\1.ports: omit the host port \2 to use any free port", text)
    return _VOLUME_KEY.sub(volume_key, _GROUP_KEY.sub(group_key, _replaced(text, _PHRASES)))


def error_in_compose_terms(text: str) -> str:
    """Rewrite the problem or the hint of a validation error, in which every `=` is a job file's.

    Other advice may also quote the agent's configuration, which is always TOML.
    """

    def key(found: re.Match[str]) -> str:
        if found[2]:
            return _service_key(found[2])
        if not (name := found[1]):
            return found[0]
        if f"resources.{name}" in _KEYS:
            return f"{_service_key(f'resources.{name}')}: "
        return f"{_service_key(name) if name in GROUP.keys else name}: "

    return _ERROR_KEY.sub(key, to_compose_terms(_replaced(text, _ERROR_PHRASES)))


def _replaced(text: str, phrases: Mapping[str, str]) -> str:
    for old, new in phrases.items():
        text = text.replace(old, new)
    return text


def _service_key(path: str) -> str:
    """Convert a path within a group to the path within a service."""
    parts = path.replace("[", ".[").split(".")
    key = ".".join(parts[: 2 if parts[0] in _TABLES else 1])
    inner = "" if key in _WHOLE_KEYS else path.removeprefix(key)
    if key in _KEYS or key in _SAME_KEYS:
        return _KEYS.get(key, key) + inner
    if key.startswith("docker.") and key not in _X_CUBE_DOCKER_KEYS:
        return path.removeprefix("docker.")
    return f"x-cube.{path}"
