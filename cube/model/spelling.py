"""Spell a job's keys for the format of its file.

Code names a key as a job file does, and asks a Spelling for the name to put into a message.
"""

import re
from collections.abc import Mapping, Sequence

import msgspec

COMPOSE = "compose"  # see JobVersion.format

# Maps keys of a group to keys of a service. Other keys keep their names under `x-cube`.
_KEYS = {
    "aliases": "networks",
    "checks": "healthcheck",
    "count": "deploy.replicas",
    "depends_on_started": "depends_on",
    "depends_on_restart": "depends_on",
    "docker.log_file_size": "logging.options",
    "docker.log_files": "logging.options",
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
_X_CUBE_JOB_KEYS = frozenset({"cron", "failover", "max_loss", "meta", "priority", "type"})
_KEEP_KEYS = frozenset({"daily", "weekly", "monthly"})  # `keep` is a volume's only table
INVALID_NAME_CHARS = re.compile(r"[^a-z0-9-]+")  # in the name of a job or a group


class Spelling(msgspec.Struct, frozen=True):
    """The names that a job's keys have in its file.

    `job` is the job's name, which a compose file omits from the names of its volumes. For
    `services`, see `service_names`, and for `paths`, see Checkout.
    """

    format: str = ""
    job: str = ""
    services: dict[str, str] = {}
    paths: Mapping[str, str] = {}

    @property
    def is_compose(self) -> bool:
        return self.format == COMPOSE

    @property
    def file(self) -> str:
        return "the compose file" if self.is_compose else "the job file"

    @property
    def job_noun(self) -> str:
        return "project" if self.is_compose else "job"

    @property
    def group_noun(self) -> str:
        return "service" if self.is_compose else "group"

    @property
    def everywhere(self) -> str:
        """Return the setting that runs a group on every node."""
        return "deploy.mode: global" if self.is_compose else "everywhere = true"

    def key(self, path: str) -> str:
        """Spell a path within a group, such as `resources.cpu`."""
        if not self.is_compose:
            return path
        parts = path.replace("[", ".[").split(".")
        key = ".".join(parts[: 2 if parts[0] in _TABLES else 1])
        inner = "" if key in _WHOLE_KEYS else path.removeprefix(key)
        if key in _KEYS or key in _SAME_KEYS:
            return _KEYS.get(key, key) + inner
        if parts[0] == "docker" and key not in _X_CUBE_DOCKER_KEYS:
            return path.partition(".")[2]  # these keys belong to the service itself
        return f"x-cube.{path}"

    def group(self, name: str, key: str = "") -> str:
        """Return the full path of a group, or of one of its keys."""
        path = f"services.{self.service(name)}" if self.is_compose else f"groups.{name}"
        inner = key and self.key(key)
        return f"{path}.{inner}" if inner else path

    def volume(self, name: str, key: str) -> str:
        """Return the full path of a volume's key."""
        if not self.is_compose:
            return f'volumes."{name}".{key}' if "." in name else f"volumes.{name}.{key}"
        name = self.volume_key(name)
        return f"volumes.{name}.{key}" if key == "external" else f"volumes.{name}.x-cube.{key}"

    def volume_key(self, name: str) -> str:
        """Return a named volume's key in the file. A compose file's `data` is PROJECT_data."""
        is_own = name.replace("_", "-").startswith(f"{self.job}-") and name[len(self.job)] == "_"
        return name[len(self.job) + 1 :] or name if is_own and self.is_compose else name

    def path(self, path: str) -> str:
        """Spell any full path, such as that of a change in a plan."""
        if not self.is_compose:
            return path
        table, *parts = path.split(".")
        if table == "groups" and parts:
            return self.group(parts[0], ".".join(parts[1:]))
        if table == "volumes" and len(parts) > 1:
            key_at = -2 if parts[-1] in _KEEP_KEYS else -1  # a volume's name may contain dots
            return self.volume(".".join(parts[:key_at]).strip('"'), ".".join(parts[key_at:]))
        return f"x-cube.{path}" if table in _X_CUBE_JOB_KEYS else path

    def pair(self, name: str, value: object) -> str:
        """Join a name and a value in the file's syntax, without changing either."""
        return f"{name}: {value}" if self.is_compose else f"{name} = {value}"

    def setting(self, key: str, value: object, group: str = "") -> str:
        """Spell a group's key with a value. The path is a full one if `group` is given."""
        return self.pair(self.group(group, key) if group else self.key(key), value)

    def service(self, group: str) -> str:
        """Return a group's name as it is written in the file."""
        return self.services.get(group, group)


def service_names(aliases: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """Return {group: service} for the groups that are not named exactly like their services.

    `aliases` holds each group's aliases. For example, the service `my_db` becomes the group `my-db`
    with the alias `my_db`.
    """
    return {
        group: alias
        for group, names in aliases.items()
        for alias in reversed(names)  # so that the first match wins
        if alias != group and INVALID_NAME_CHARS.sub("-", alias.lower()) == group
    }


JOB_FILE = Spelling()
COMPOSE_FILE = Spelling(COMPOSE)  # for messages that name no group or volume
