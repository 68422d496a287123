"""Warn about job settings that are valid but not fully supported by this release.

Each warning names the setting's path, so nothing is ignored silently. There is one table row per
key; delete the row once the key is fully supported.
"""

from collections.abc import Callable

from cube.data.specs.project_files import copied_volumes
from cube.data.specs.written_names import written_name
from cube.model.autoscaling import TOLERANCE_PERCENT
from cube.model.job import DriverName, GroupSpec, JobSpec, SecretRef, UpdateOrder
from cube.model.parsing.addresses import is_loopback, is_node_loopback
from cube.model.parsing.tree_reader import join
from cube.model.spelling import Spelling
from cube.model.storage.volumes import shared_by, volumes_of
from cube.model.units import listed

# Almost any word is a top-level domain nowadays, so only those commonly used for APIs are listed.
_TOP_LEVEL_DOMAINS = frozenset(
    {"ai", "app", "cloud", "co", "com", "dev", "edu", "gov", "info", "io", "me", "net", "org", "sh"}
)
PATHS_MAX = 3  # maximum number of settings that one warning lists
_GROUP: tuple[tuple[str, Callable[[GroupSpec], bool], str], ...] = (
    (
        "update.order",
        lambda g: g.update.order is UpdateOrder.START_FIRST and g.is_exclusive,
        "updates stop the old task first: with a fixed host port, a shared network_mode or "
        "at_most_one, the old and new tasks cannot run at the same time",
    ),
)


def warnings(spec: JobSpec, spelling: Spelling) -> list[str]:
    """Return a `path: message` warning for each valid key that is not fully honoured.

    Default values never cause a warning.
    """
    messages = [
        *_hidden_domains(spec),
        *_unshared_volumes(spec, spelling),
        *_on_one_node(spec, spelling),
    ]
    messages += _unused_volume_options(spec)
    paths: dict[str, list[str]] = {}  # by message, so that equal warnings share a line
    for name, group in spec.groups.items():
        caveats = [(path, message) for path, applies, message in _GROUP if applies(group)]
        if spec.is_everywhere(group) and group.update.order is UpdateOrder.START_FIRST:
            caveats.append(
                (
                    "update.order",
                    "updates stop the old task first: it runs only one task per node",
                )
            )
        messages += _autoscale_target(name, group, spelling)
        if group.driver is DriverName.DOCKER:
            caveats += _secrets_in_env(group) + _loopback_name_servers(group)
        for path, message in caveats:
            paths.setdefault(message, []).append(spelling.group(name, path))
        if group.driver is DriverName.PROCESS:
            for port_name, port in group.ports.items():
                if port.target not in (0, port.host):
                    listens = f"$CUBE_PORT_{port_name.upper().replace('-', '_')}"
                    path = spelling.group(name, f"ports.{port_name}.target")
                    messages.append(
                        f"{path}: a process listens on {listens}; port {port.target} applies only to the "
                        "group's own address"
                    )
    return messages + [f"{listed(at, PATHS_MAX)}: {message}" for message, at in paths.items()]


def _autoscale_target(name: str, group: GroupSpec, spelling: Spelling) -> list[str]:
    """Warn about a target that the tasks cannot exceed, or that rests on the default reservation."""
    if group.autoscale is None:
        return []
    path = spelling.group(name, "autoscale.cpu")
    reserved_milli = group.resources.expected.cpu_milli
    target_milli = reserved_milli * group.autoscale.cpu_permille / 1000
    threshold_milli = target_milli * (100 + TOLERANCE_PERCENT) / 100
    if 0 < group.cpu_max_milli <= threshold_milli:
        return [
            f"{path}: it can never scale up, because that requires more than "
            f"{threshold_milli / 1000:g} cores per task and the limit is {group.cpu_max_milli / 1000:g}"
        ]
    if reserved_milli == GroupSpec().resources.cpu_milli:
        return [
            f"{path}: a task reserves only {reserved_milli / 1000:g} cores, so the "
            f"target is {target_milli / 1000:g} cores; reserve what a busy task should use, with "
            f"{spelling.key('resources.cpu')}"
        ]
    return []


def _hidden_domains(spec: JobSpec) -> list[str]:
    """Warn if the job's service names are likely to shadow internet domain names."""
    if spec.name not in _TOP_LEVEL_DOMAINS or not spec.groups:
        return []
    return [
        f"name: {spec.name} is a top-level domain, so for tasks in this job's networks "
        f"{min(spec.groups)}.{spec.name} resolves to this job, not to the internet"
    ]


def _loopback_name_servers(group: GroupSpec) -> list[tuple[str, str]]:
    """Warn about loopback name servers, which Docker would look for in the container."""
    servers = () if group.docker.network_mode else filter(is_loopback, group.docker.dns)
    return [
        (
            "docker.dns",
            f"{server} refers to the node, not the container, and is ignored unless the "
            "node allows host_network and the job is not part of an application"
            if is_node_loopback(server)
            else f"{server} is ignored; specify another name server",
        )
        for server in servers
    ]


def _unshared_volumes(spec: JobSpec, spelling: Spelling) -> list[str]:
    """Warn if several groups mount the same unshared volume, since they may get separate copies."""
    messages: list[str] = []
    first: dict[str, str] = {}
    for name, group in spec.groups.items():
        # a group that runs on every node has a separate volume on each node anyway
        if spec.is_everywhere(group):
            continue
        for number, mount in enumerate(group.mounts):
            if not mount.is_sticky or mount.shared:
                continue
            other = first.setdefault(mount.source, name)
            if other != name:
                path = spelling.group(name, f"mounts[{number}]")
                messages.append(
                    f"{path}: {other} mounts {mount.source} too; unless both "
                    "set shared to true, each may get its own volume on a different node"
                )
    return messages


def _unused_volume_options(spec: JobSpec) -> list[str]:
    """Warn about volume options that have no effect.

    Options are ignored if a volume is mounted only by groups that run on every node.
    """
    placed = (group for group in spec.groups.values() if not spec.is_everywhere(group))
    covered = {name for group in placed for name in volumes_of(group)}
    return [
        f"{join('volumes', name)}: volumes of groups that run on every node are neither backed up "
        "nor moved"
        for name in spec.volumes
        if name not in covered
    ]


def _on_one_node(spec: JobSpec, spelling: Spelling) -> list[str]:
    """Warn about groups whose replicas give no protection against the loss of a node."""
    messages = []
    for name, group in () if spec.max_loss_ms else spec.groups.items():
        shared = [written_name(spelling, volume) for volume in shared_by(group)]
        if shared and group.count > 1 and not spec.is_everywhere(group):
            volumes = f"volume {shared[0]}" if len(shared) == 1 else f"volumes {listed(shared, 3)}"
            tasks = "both tasks" if group.count == 2 else f"all {group.count} tasks"
            is_copied = spelling.is_compose and copied_volumes(group).issuperset(shared_by(group))
            messages.append(
                f"{spelling.group(name, 'mounts')}: {tasks} run on the node that has the shared {volumes}, "
                "so they will stop together if that node fails"
                + ("; add :ro if nothing writes to these files" if is_copied else "")
            )
    return messages


def _secrets_in_env(group: GroupSpec) -> list[tuple[str, str]]:
    message = (
        "Docker keeps a container's environment on disk and shows it in docker inspect; mount "
        "the secret instead if the program can read it from a file"
    )
    return [
        (join("env", variable), message)
        for variable, value in group.env.items()
        if isinstance(value, SecretRef)
    ]
