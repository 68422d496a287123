"""Adapt a compose project to the cluster of `cube dev`, whose nodes share the user's Docker Engine."""

import json
import os
import secrets
import shlex
import shutil
import sys
from collections.abc import Container

from msgspec.structs import replace

from cube.cli.exits import FAILED, USAGE, CommandError
from cube.cli.files.job_files import ReadJob
from cube.cli.images import engine
from cube.cli.output import note
from cube.compose.project import rename_volumes
from cube.compose.routes.withdraw import without_group_sites
from cube.config import load
from cube.jobfile.render import render
from cube.model.job import DriverName, FailoverMode, GroupSpec, JobSpec, MountType
from cube.model.network.ingress import site_port
from cube.model.security.privileges import required_privileges


def adapt_project(job: ReadJob) -> ReadJob:
    """Return the job as it can run on this machine. Raise CommandError if it cannot."""
    spec = job.spec
    if spec is None or all(group.driver is DriverName.PROCESS for group in spec.groups.values()):
        return job
    _check_privileges(spec)
    _find_engine(spec.name)
    existing = engine.docker("volume", "ls", "--quiet").stdout.split()
    prefix = f"dev{secrets.token_hex(3)}-"
    spec = _on_one_machine(spec, existing, prefix)
    # Rename the project, so that Cube does not offer to take over its Docker Compose volumes.
    return job._replace(data=json.dumps(render(spec)).encode(), spec=spec, project=f"{prefix}cube")


def _find_engine(job: str) -> None:
    """Check that Docker works, and point the agents at the engine that `docker` uses."""
    if shutil.which("docker") is None:
        raise CommandError(
            FAILED,
            f"cannot run {job} without Docker",
            "the `docker` command is not installed on this machine",
            "apt-get install docker.io\ncube dev --run hello    runs an example without Docker",
        )
    engine.check()
    host = engine.docker("context", "inspect", "--format", "{{.Endpoints.docker.Host}}").stdout
    if host.startswith("unix://"):
        os.environ.setdefault("DOCKER_HOST", host.strip())


def _check_privileges(spec: JobSpec) -> None:
    """Raise CommandError if a service needs access to the host that the agents will not allow."""
    allowed = set(load(None, os.environ, {"insecure": True}).drivers.docker.allow)
    needed = {
        name: missing
        for name, group in spec.groups.items()
        if (missing := set(required_privileges(group.docker, group.mounts)) - allowed)
    }
    if needed:
        words = ",".join(sorted(allowed.union(*needed.values())))
        raise CommandError(
            USAGE,
            f"{spec.name} needs access to this machine, for {', '.join(needed)}",
            "such access can amount to root",
            f"CUBE_DRIVERS_DOCKER_ALLOW={words} cube {shlex.join(sys.argv[1:])}    to allow it",
        )


def _on_one_machine(spec: JobSpec, existing: Container[str], prefix: str) -> JobSpec:
    """Return the job without sites and standbys, and print a note for each difference.

    Volumes that are in `existing` get `prefix`, so that a trial never touches the user's data.
    """
    if spec.has_max_loss:
        note("note: max_loss has no effect here, because all nodes share one disk")
    mounts = [mount for group in spec.groups.values() for mount in group.mounts]
    names = {mount.source for mount in mounts if mount.type is MountType.VOLUME}
    taken = sorted(name for name in names if name in existing)
    if taken:
        note(f"note: Docker already has {', '.join(taken)}; this cluster uses new volumes instead")
    groups = {name: _with_port_for_site(name, group) for name, group in spec.groups.items()}
    spec = replace(spec, groups=groups, max_loss_ms=0, failover=FailoverMode.AUTOMATIC, volumes={})
    return rename_volumes(spec, {name: prefix + name for name in taken})


def _with_port_for_site(name: str, group: GroupSpec) -> GroupSpec:
    if not group.ingress:
        return group
    instead = f"to reach {name}, give it `ports`"
    if key := site_port(group):
        instead = f"{name} gets a local address instead"
        port = group.ports[key]
        port = replace(port, any_host=not (port.host or port.publish))
        group = replace(group, ports=group.ports | {key: port})
    note(f"note: this cluster does not serve {', '.join(group.ingress)}; {instead}")
    return without_group_sites(group, group.ingress)
