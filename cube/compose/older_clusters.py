"""Adapt a converted compose project to a cluster that is still being upgraded."""

from __future__ import annotations

from msgspec.structs import replace

from cube.model.job import GroupSpec, JobSpec
from cube.model.levels import SINCE
from cube.model.network.addressing import ALIASES_MAX

WARNING = (
    "until the cluster's upgrade is complete, setuid programs such as sudo do not work, "
    "depends_on waits until services are healthy, and aliases and links apply to all networks; "
    "run the file again afterwards"
)


def for_level(spec: JobSpec, level: int) -> tuple[JobSpec, tuple[str, ...]]:
    """Return the job without the Docker defaults that `level` lacks, and a warning if it changed.

    Nearly every compose file has these defaults, so rejecting them would block all deployments.
    """
    if level >= SINCE["DockerOptions.new_privileges"]:
        return spec, ()
    groups = {
        name: replace(
            group, depends_on_started=(), docker=replace(group.docker, new_privileges=False)
        )
        for name, group in _with_plain_aliases(spec.groups).items()
    }
    return (spec, ()) if groups == spec.groups else (replace(spec, groups=groups), (WARNING,))


def _with_plain_aliases(groups: dict[str, GroupSpec]) -> dict[str, GroupSpec]:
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
