"""Adapt a job to a cluster that is still being upgraded.

Release 0.2.0 ran compose files without some of the settings that they are now converted to. Such
files must still deploy during an upgrade, so those settings are removed with a warning. Settings
that 0.2.0 refused are left in, and the cluster refuses them until its level rises.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from cube.compose.routes.withdraw import withdraw
from cube.model.job import GroupSpec, JobSpec, MountSpec, MountType, VolumeOptions
from cube.model.levels import SINCE
from cube.model.network.addressing import ALIASES_MAX
from cube.model.network.templates import PLACEHOLDER
from cube.model.units import listed

NAMED_MAX = 3  # maximum number of groups listed in a warning

Groups = dict[str, GroupSpec]


def for_level(spec: JobSpec, level: int) -> tuple[JobSpec, tuple[str, ...]]:
    """Return the job without the settings that `level` lacks, and a warning for each kind."""
    if level < SINCE["JobSpec.volumes"]:  # such a cluster cannot purge, so no warning is needed
        only_external = VolumeOptions(external=True)
        volumes = {name: one for name, one in spec.volumes.items() if one != only_external}
        spec = replace(spec, volumes=volumes)
    if level < SINCE["JobSpec.external"]:
        spec = replace(spec, external=())
    spec, warnings = _without_new_sites(spec, level)
    groups = spec.groups
    for feature, remove, effect in _REMOVALS:
        if level < SINCE[feature] and (older := remove(groups)) != groups:
            names = [name for name in sorted(groups) if older[name] != groups[name]]
            warnings.append(
                f"{listed(names, NAMED_MAX)}: until the cluster's upgrade is complete, {effect}; "
                "run the file again afterwards"
            )
            groups = older
    return replace(spec, groups=groups) if warnings else spec, tuple(warnings)


def _without_new_sites(spec: JobSpec, level: int) -> tuple[JobSpec, list[str]]:
    """Remove whole sites, because a site without its middlewares could expose too much."""
    refused = {
        site: "it needs the cluster's upgrade to be complete; run the file again afterwards"
        for group in (spec.groups.values() if level < SINCE["GroupSpec.middlewares"] else ())
        if group.ingress_image_port or group.ingress_tls or group.middlewares
        for site in group.ingress
    }
    return withdraw(spec, refused) if refused else (spec, [])


def _each_group(change: Callable[[GroupSpec], GroupSpec]) -> Callable[[Groups], Groups]:
    return lambda groups: {name: change(group) for name, group in groups.items()}


def _each_mount(change: Callable[[MountSpec], MountSpec]) -> Callable[[Groups], Groups]:
    return _each_group(lambda group: replace(group, mounts=tuple(map(change, group.mounts))))


def _without_templates(group: GroupSpec) -> GroupSpec:
    # A host name is not valid with its placeholders.
    return group if PLACEHOLDER.search(group.docker.hostname) else replace(group, templates=False)


def _without_slave_propagation(mount: MountSpec) -> MountSpec:
    is_slave = mount.type is MountType.BIND and mount.options in ("slave", "rslave")
    return replace(mount, options="") if is_slave else mount


def _without_tmpfs_owner(mount: MountSpec) -> MountSpec:
    return replace(mount, mode=0, uid=None, gid=None) if mount.type is MountType.TMPFS else mount


def _without_dotted_aliases(group: GroupSpec) -> GroupSpec:
    return replace(group, aliases=tuple(alias for alias in group.aliases if "." not in alias))


def _with_plain_aliases(groups: Groups) -> Groups:
    """Turn network aliases and links within the job into aliases. The first claim to a name wins."""
    aliases = {name: list(group.aliases) for name, group in groups.items()}
    taken = {alias.lower() for name in groups for alias in (name, *aliases[name])}
    for name, group in groups.items():
        claims = [(name, entry.partition(":")[2]) for entry in group.network_aliases]
        claims += [entry.partition(":")[::2] for entry in group.links]
        for owner, alias in claims:
            if owner in groups and alias.lower() not in taken and len(aliases[owner]) < ALIASES_MAX:
                taken.add(alias.lower())
                aliases[owner].append(alias)
    return {
        name: replace(
            group,
            aliases=tuple(aliases[name]),
            network_aliases=(),
            links=tuple(link for link in group.links if link.partition(":")[0] not in groups),
        )
        for name, group in groups.items()
    }


# Each entry has a name in SINCE that gives the level, the function that removes the setting,
# and the effect of that.
_REMOVALS: tuple[tuple[str, Callable[[Groups], Groups], str], ...] = (
    (
        "DockerOptions.new_privileges",
        _each_group(
            lambda group: replace(group, docker=replace(group.docker, new_privileges=False))
        ),
        "setuid programs such as sudo do not work",
    ),
    (
        "GroupSpec.depends_on_started",
        _each_group(lambda group: replace(group, depends_on_started=())),
        "depends_on waits until services are healthy",
    ),
    (
        "GroupSpec.internal",
        _each_group(lambda group: replace(group, internal=False)),
        "tasks on internal networks can still reach the internet",
    ),
    (
        "GroupSpec.network_aliases",
        _with_plain_aliases,
        "aliases and links apply to all networks, and lead to the first service that has them",
    ),
    (
        "GroupSpec.network_aliases",
        _each_group(_without_dotted_aliases),
        "aliases with dots do not resolve",
    ),
    ("GroupSpec.templates", _each_group(_without_templates), "placeholders are left as they are"),
    (
        "MountSpec.no_copy",
        _each_mount(lambda mount: replace(mount, no_copy=False)),
        "a new volume begins with the image's files despite nocopy",
    ),
    (
        "MountSpec.options",
        _each_mount(_without_slave_propagation),
        "tasks do not see what the node mounts after they have started",
    ),
    (
        "MountSpec.options",
        _each_mount(_without_tmpfs_owner),
        "all users of a task can write to a tmpfs or a :ro directory of the project",
    ),
)
