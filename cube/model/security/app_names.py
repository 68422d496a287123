"""List the external resources that a job spec refers to, as `KIND=VALUE` names (see apps.py).

Every new spec field must either be handled here or be listed as harmless in
tests/unit/statemachine/test_apps.py. Otherwise that test fails.
"""

import re
from collections.abc import Iterator

from cube.model.derived import once_per_object
from cube.model.images.references import DEFAULT_REGISTRY, canonical, repository, split_registry
from cube.model.images.repository import split_own
from cube.model.job import DriverName, GroupSpec, JobSpec, MountType, Protocol, Ulimit
from cube.model.network.ingress import claimed_sites
from cube.model.network.service_names import split
from cube.model.security.apps import ANY_PORTS, NODE_IMAGES, NameKind
from cube.model.security.privileges import required_privileges, required_process_privileges
from cube.model.storage.bundles import bundles_in
from cube.model.storage.stored_values import refs_of

# The default job priority. A higher priority needs a grant, because it preempts other jobs' tasks.
PRIORITY_MAX = 50
# Applications can use these registries without a grant. Other registries need one, because nodes
# trust a registry when it says that a job may pull an image. An application that ran its own
# registry could therefore gain access to any image cached on a node.
PUBLIC_REGISTRIES = frozenset(
    {
        DEFAULT_REGISTRY,
        f"index.{DEFAULT_REGISTRY}",
        "gcr.io",
        "ghcr.io",
        "lscr.io",
        "mcr.microsoft.com",
        "public.ecr.aws",
        "quay.io",
        "registry.gitlab.com",
        "registry.k8s.io",
    }
)
# The highest ulimits that allow neither real-time scheduling nor a negative nice value.
_ORDINARY_CPU_LIMITS = {"rtprio": 0, "nice": 20}
# Docker accepts an image id prefix as short as one hex digit
_IMAGE_ID = re.compile(r"(sha256:)?[0-9a-f]{1,64}")


@once_per_object  # cached, because claiming a name requires scanning every job spec in the cluster
def names_in(spec: JobSpec) -> tuple[str, ...]:
    """Return the sorted `KIND=VALUE` names of the resources that the spec refers to.

    The result includes the job's own name, and every image that could be in the cluster's registry.
    """
    names = {NameKind.JOB.of(spec.name)}
    names.update(NameKind.IMAGE.of(name) for name, _ in bundles_in(spec))
    names.update(NameKind(ref.kind.value).of(ref.name) for ref in refs_of(spec))
    names.update(NameKind.SITE.of(str(site)) for site in claimed_sites(spec))
    if spec.priority > PRIORITY_MAX:
        names.add(NameKind.ALLOW.of("priority"))
    for group in spec.groups.values():
        names.update(
            _network_and_job_names(spec.name, group), _host_names(group), _image_names(group.image)
        )
    return tuple(sorted(names))


def image_aliases(spec: JobSpec) -> list[str]:
    """Return all names that a Docker Engine treats as equivalent to the spec's images, sorted.

    For example, an image built on a node as `web` is also known on that node as `library/web` and
    `docker.io/web`.
    """
    names: set[str] = set()
    for image in filter(None, (group.image for group in spec.groups.values())):
        path = repository(canonical(image)).removeprefix(f"{DEFAULT_REGISTRY}/")
        names.update((path, path.removeprefix("library/")))
    return sorted(map(NameKind.IMAGE.of, names))


def _network_and_job_names(job: str, group: GroupSpec) -> Iterator[str]:
    yield from map(NameKind.NETWORK.of, group.networks or (job,))
    for dependency in group.depends_on:
        yield NameKind.JOB.of(dependency.rpartition("/")[0] or job)
    for service in group.env_services.values():
        yield NameKind.JOB.of(split(service, job)[0])


def _host_names(group: GroupSpec) -> Iterator[str]:
    for mount in group.mounts:
        if mount.type is MountType.VOLUME:
            yield NameKind.VOLUME.of(mount.source)
    for port in group.ports.values():
        if port.any_host:
            yield ANY_PORTS
        suffix = "/udp" if port.protocol is Protocol.UDP else ""
        for first in filter(None, (port.host, port.publish)):
            last = f"-{first + port.count - 1}" if port.count > 1 else ""
            yield NameKind.PORT.of(f"{first}{last}{suffix}")
    yield from map(NameKind.ALLOW.of, required_privileges(group.docker, group.mounts))
    if group.driver is DriverName.PROCESS:
        yield NameKind.ALLOW.of("process")
        yield from map(NameKind.ALLOW.of, required_process_privileges(group.user))
    if group.docker.network_mode in ("bridge", "default"):
        yield NameKind.ALLOW.of("bridge")
    if group.docker.labels:  # programs such as Traefik are configured through labels
        yield NameKind.ALLOW.of("labels")
    if any(map(_raises_cpu_priority, (*group.ulimits, *group.docker.ulimits))):
        yield NameKind.ALLOW.of("realtime")


def _raises_cpu_priority(limit: Ulimit) -> bool:
    """Return True if the ulimit lets a task take CPU priority over the agent."""
    ordinary = _ORDINARY_CPU_LIMITS.get(limit.name)
    return ordinary is not None and not 0 <= limit.hard <= ordinary


def _image_names(image: str) -> Iterator[str]:
    host, _ = split_registry(image)
    if host and host not in PUBLIC_REGISTRIES:
        yield NameKind.REGISTRY.of(host)
    elif _IMAGE_ID.fullmatch(image):
        yield NODE_IMAGES  # an image id can select any image that the engine has
    own = split_own(image) if image else None
    if own is not None:
        yield NameKind.IMAGE.of(own[0])
