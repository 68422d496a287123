"""Rewrite advice about a job so that it uses the key names of a compose file."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping

from cube.model.phrases import A_FREE_PORT, WRITE_ANY_PORT

Advice = Callable[[str], str]

# Maps each group key of a job file to its compose key. Other keys keep their names under `x-cube`.
_KEYS = {
    "resources.memory_max": "deploy.resources.limits.memory",
    "resources.memory": "deploy.resources.reservations.memory",
    "resources.cpu_max": "deploy.resources.limits.cpus",
    "resources.cpu": "deploy.resources.reservations.cpus",
    "placement.constraints": "deploy.placement.constraints",
    "placement.max_per_node": "deploy.placement.max_replicas_per_node",
    "count": "deploy.replicas",
    "update": "deploy.update_config",
    "ports": "ports",
    "mounts": "volumes",
    "checks": "healthcheck",
    "env": "environment",
    "depends_on": "depends_on",
    "image": "image",
    "command": "command",
    "restart": "restart",
    "stop_timeout": "stop_grace_period",
    "aliases": "networks",
    "networks": "networks",
    "docker.healthcheck": "healthcheck",
    "docker.platform": "platform",
    "docker.pull": "pull_policy",
    "docker.memory_swap": "memswap_limit",
}
# Keys that have the same name in job files and compose files.
_SAME_KEYS = frozenset({"entrypoint", "stop_signal", "user", "working_dir"})
_X_CUBE_ONLY_KEYS = frozenset({"docker.registry_secret"})
_NETWORKS = re.compile(r'\bgroups\.([a-z0-9-]+)\.networks = \[[^\]]*"([^"\]]+)"\]')
_ANY_PORT = re.compile(
    rf'\bgroups\.([a-z0-9-]+)\.ports\.[^ ]+\.host = "any" \(now ([0-9]+)\): {A_FREE_PORT}'
)
# The look-behind makes a second translation harmless, even if a service is called `groups`.
_GROUP_PATH = re.compile(
    r"(?<!services\.)\bgroups\.([a-z0-9-]+)(?:\.([a-z_]+(?:[.\[][A-Za-z0-9_-]+\]?)*))?"
)
_INVALID_NAME_CHARS = re.compile(r"[^a-z0-9-]+")


def translator(aliases: Mapping[str, Iterable[str]]) -> Advice:
    """Return `to_compose_terms` for a job whose groups have these aliases."""
    # For example, the service `my_db` becomes the group `my-db` with the alias `my_db`.
    services = {
        group: alias
        for group, names in aliases.items()
        for alias in names
        if _INVALID_NAME_CHARS.sub("-", alias.lower()) == group
    }
    return lambda text: to_compose_terms(text, services)


def to_compose_terms(text: str, services: Mapping[str, str] = {}) -> str:
    """Rewrite a hint about a job file so that it uses the key names of a compose file.

    `services` maps group names to service names where the two differ.
    """

    def path(found: re.Match[str]) -> str:
        name = services.get(found[1], found[1])
        if found[2] is None:
            return f"services.{name}"
        if found[2].startswith("env."):
            return f"services.{name}.environment{found[2].removeprefix('env')}"
        for key, compose_key in _KEYS.items():
            if found[2] == key or found[2].startswith((f"{key}.", f"{key}[")):
                return f"services.{name}.{compose_key}"
        if found[2] in _SAME_KEYS:
            return f"services.{name}.{found[2]}"
        if found[2].startswith("docker.") and found[2] not in _X_CUBE_ONLY_KEYS:
            return f"services.{name}.{found[2].removeprefix('docker.')}"
        return f"services.{name}.x-cube.{found[2]}"

    text = _NETWORKS.sub(r"groups.\1.networks: add \2, an external network", text)
    text = text.replace("docker.healthcheck = false", "docker.healthcheck: disable: true")
    text = text.replace(WRITE_ANY_PORT, "list it in ports")
    text = _ANY_PORT.sub(r"groups.\1.ports: leave out \2, and any free port is taken", text)
    return _GROUP_PATH.sub(path, text.replace("in the job file", "in the compose file"))
