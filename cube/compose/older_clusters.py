"""Adapt a converted compose project to a cluster that is still being upgraded."""

from __future__ import annotations

from msgspec.structs import replace

from cube.model.job import JobSpec
from cube.model.levels import SINCE

WARNING = (
    "until the cluster's upgrade is complete, setuid programs such as sudo do not work and "
    "depends_on waits until services are healthy; run the file again afterwards"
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
        for name, group in spec.groups.items()
    }
    return (spec, ()) if groups == spec.groups else (replace(spec, groups=groups), (WARNING,))
