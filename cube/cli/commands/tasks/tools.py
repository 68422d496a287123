"""Prepare a service that is behind an inactive profile, so that `cube task run` can run it once.

As with `docker compose run`, its definition comes from the compose file, and is not deployed.
"""

import json
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from cube.cli.confirm import confirm
from cube.cli.context import Settings
from cube.cli.exits import USAGE, CommandError
from cube.cli.files.job_files import JobFiles, ReadJob, read_job
from cube.cli.files.origin import origin_of
from cube.cli.files.stored_values import NAMED_MAX, PendingValue, compare, overwritten, store
from cube.cli.files.volumes import copy_conflicts
from cube.cli.images.build import ensure_images
from cube.cli.images.bundles import send_bundles
from cube.cli.output import note, note_each
from cube.client.client import Client
from cube.compose.service import group_name
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.model.checkouts import BUILDS_KEY
from cube.model.images.references import pinned
from cube.model.job import JobSpec, JobType, VolumeOptions
from cube.model.origin import origins_differ
from cube.model.storage.bundles import bundles_in, split_source
from cube.model.storage.stored_values import refs_of
from cube.model.storage.volumes import volumes_of
from cube.model.units import listed
from cube.model.views.jobs import JobView


def prepare_tool(
    settings: Settings, job: JobView, service: str, files: JobFiles, *, is_chosen: bool, yes: bool
) -> tuple[str, dict[str, object]] | None:
    """Send what the service needs, and return its group's name and a job with only that group.

    Return None if the files have no such service. `is_chosen` is False if the user has not named
    them, so that they may be another project's. May raise CommandError, ApiProblem or NoAgent.
    """
    client = settings.client
    files = files._replace(tool=service)
    read = read_job(files, client)
    name = group_name(service)
    if read.spec is None or name not in read.spec.groups:
        return None
    if read.name != job.name:
        is_elsewhere = origins_differ(job.origin, origin_of(files.names[0], is_compose=True))
        has_other_services = not read.spec.groups.keys() - {name} <= {
            *job.groups,
            *read.spec.groups[name].depends_on,
        }
        if not is_chosen and (is_elsewhere or has_other_services):
            raise CommandError(
                USAGE,
                f"{job.name} has no service {service!r}",
                f"{files.names[0]} has one, but it describes the project {read.name}",
                f"cube task run -f FILE {job.name}/{service}    with the file of {job.name}",
            )
        files = files._replace(project=files.project or job.name)
        read = read_job(files, client)
    spec = read.spec
    assert spec is not None
    group = replace(spec.groups[name], depends_on=(), depends_on_started=(), depends_on_restart=())
    # A volume's other options may refer to services that the tool's job lacks.
    borrowed = {one for one, options in spec.volumes.items() if options.external}
    external = {one: VolumeOptions(external=True) for one in volumes_of(group) if one in borrowed}
    tool = JobSpec(
        job.name,
        JobType.SERVICE,
        {name: group},
        volumes=external,
        confidential=spec.confidential,
    )
    needed = set(bundles_in(tool))
    read = read._replace(
        to_store=tuple(one for one in read.to_store if one.ref in refs_of(tool)),
        to_send=tuple(one for one in read.to_send if split_source(one.source) in needed),
    )
    # The project's running services keep their secrets, configs and image, and so does the tool.
    compared = compare(client, read.to_store)
    deployed = [one for one in compared if one.stored and one.stored.used_by]
    values = [one for one in compared if one not in deployed]
    if not yes and (losses := _losses(client, job, tool, read, values)):
        confirm(f"replace these to run {service}", losses, yes=False)
    if group.image and group.image not in job.digests:
        builds = [one for one in read.builds if group.image in one.images]
        digests = ensure_images(settings, files, builds, tool, is_built=True) if builds else {}
        data = json.dumps(render(tool) | {BUILDS_KEY: digests}).encode()
        if rolled_back := client.prepare_job(data, format_=read.format_).rolled_back:
            confirm("run a build that was rolled back", rolled_back, yes=yes)
        if digests:
            group = replace(group, image=pinned(group.image, digests[group.image]))
    store(client, job.name, [one.value for one in values], values)
    send_bundles(client, read.to_send)
    note(f"{service} is not deployed; running it as {files.names[0]} defines it")
    if outdated := [one.value.origin for one in deployed if one.is_changed]:
        names = listed(outdated, NAMED_MAX)
        note(f"warning: {service} gets {names} as deployed; cube run deploys your changes")
    note_each(_warnings(job, spec, name))
    return name, render(replace(tool, groups={name: group}))


def _losses(
    client: Client, job: JobView, tool: JobSpec, read: ReadJob, values: Sequence[PendingValue]
) -> list[str]:
    """Return a sentence for each stored value or copied file that running the tool would replace."""
    [group] = tool.groups.values()
    return [
        *overwritten(job.name, values),
        *(read.deletions[volume] for volume in volumes_of(group) if volume in read.deletions),
        *copy_conflicts(client, parse_tree(job.spec), tool, values, read.to_send),
    ]


def _warnings(job: JobView, spec: JobSpec, name: str) -> Iterator[str]:
    """Yield what the tool lacks because it is not deployed."""
    group = spec.groups[name]
    if absent := [other for other in group.depends_on if other not in job.groups]:
        yield (
            f"warning: {name} depends on {', '.join(absent)}, which Cube does not start for it; "
            "to deploy that first, add its profile to cube run --profile"
        )
    deployed = (spec.groups[other] for other in job.groups if other in spec.groups)
    covered = {volume for other in deployed for volume in volumes_of(other)}
    covered |= {volume for volume, options in spec.volumes.items() if options.external}
    if own := [volume for volume in volumes_of(group) if volume not in covered]:
        yield (
            f"warning: no deployed service mounts {', '.join(own)}, so that data has no backup or "
            "standby, and cube volume ls lists it as unused; to protect it, mount it in one"
        )
