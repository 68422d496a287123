"""What a job asks for and this release does not do yet: said by path, never ignored silently.

One row per key. Whoever makes a key work deletes its row.
"""

from __future__ import annotations

from collections.abc import Callable

from cube.model.job import DriverName, GroupSpec, JobSpec, SecretRef, UpdateOrder
from cube.model.parsing.tree_reader import join
from cube.model.storage.volumes import shared_by
from cube.model.units import listed

# Those under which services that programs call are common; nearly any word is a domain by now.
_TOP_LEVEL_DOMAINS = frozenset(
    {"ai", "app", "cloud", "co", "com", "dev", "edu", "gov", "info", "io", "me", "net", "org", "sh"}
)
_GROUP: tuple[tuple[str, Callable[[GroupSpec], bool], str], ...] = (
    (
        "on_partition",
        lambda g: g.is_leased and g.driver is DriverName.DOCKER,
        "a container whose node is cut off stops only while the node's agent runs: let what it writes "
        "to refuse a smaller CUBE_FENCE than it has seen",
    ),
    (
        "update.order",
        lambda g: g.update.order is UpdateOrder.START_FIRST and g.lives_alone,
        "updates stop the old task first: with a fixed host port, a volume, another group's network or "
        "at_most_one, two tasks of a slot cannot run side by side",
    ),
)


def warnings(spec: JobSpec) -> list[str]:
    """`path: sentence` for each key that is valid and not honoured. Defaults never warn."""
    found = [*_hidden_domains(spec), *_apart(spec), *_on_one_node(spec)]
    for name, group in spec.groups.items():
        base = f"groups.{name}"
        found += [f"{base}.{path}: {why}" for path, asked, why in _GROUP if asked(group)]
        if spec.is_everywhere(group) and group.update.order is UpdateOrder.START_FIRST:
            found.append(
                f"{base}.update.order: updates stop the old task first: a node has one task of it"
            )
        if group.driver is DriverName.DOCKER:
            found += _in_containers(base, group)
        if group.driver is DriverName.PROCESS:
            for port_name, port in group.ports.items():
                if port.target not in (0, port.host):
                    listens = f"$CUBE_PORT_{port_name.upper().replace('-', '_')}"
                    path = f"{base}.ports.{port_name}.target"
                    found.append(
                        f"{path}: a process listens on {listens}; {port.target} is its port at the "
                        "group's own address"
                    )
    return found


def _hidden_domains(spec: JobSpec) -> list[str]:
    """Warn of a job whose service names are also likely names on the internet."""
    if spec.name not in _TOP_LEVEL_DOMAINS or not spec.groups:
        return []
    return [
        f"name: {spec.name} is a top-level domain, so for tasks in this job's networks "
        f"{min(spec.groups)}.{spec.name} leads to this job, not to the internet"
    ]


def _apart(spec: JobSpec) -> list[str]:
    """Volumes of one name that several groups mount, and may get on several nodes."""
    found: list[str] = []
    first: dict[str, str] = {}
    for name, group in spec.groups.items():
        if spec.is_everywhere(group):  # each node has a volume of its own
            continue
        for number, mount in enumerate(group.mounts):
            if not mount.is_sticky or mount.shared:
                continue
            other = first.setdefault(mount.source, name)
            if other != name:
                found.append(
                    f"groups.{name}.mounts[{number}]: {other} mounts {mount.source} too; without "
                    "shared = true in both, each may have its own, on another node"
                )
    return found


def _on_one_node(spec: JobSpec) -> list[str]:
    """Warn of groups whose replicas give no protection from the loss of a node."""
    found = []
    for name, group in spec.groups.items():
        shared = list(shared_by(group))
        if shared and group.count > 1 and not spec.is_everywhere(group):
            what = f"volume {shared[0]}" if len(shared) == 1 else f"volumes {listed(shared, 3)}"
            found.append(
                f"groups.{name}.mounts: all {group.count} tasks run on the one node that has the shared "
                f"{what}, so all of them stop when that node fails"
            )
    return found


def _in_containers(base: str, group: GroupSpec) -> list[str]:
    found = []
    for variable, value in group.env.items():
        if isinstance(value, SecretRef):
            found.append(
                f"{join(f'{base}.env', variable)}: Docker keeps a container's environment on its disk, "
                "and shows it in docker inspect: mount the secret instead, where the program can read "
                "a file"
            )
    return found
