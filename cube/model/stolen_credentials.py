"""List the credentials that a thief can read from a node's disk, by name and never by value.

Every node has the whole state and the key to its secrets. Cube cannot tell a password from other
text, so the list has every place that can hold one.
"""

from collections import defaultdict
from collections.abc import Iterator

from cube.model.cluster import ClusterState, JobVersion
from cube.model.job import GroupSpec, JobSpec, MountType
from cube.model.network.certificates import ACCOUNT, LETS_ENCRYPT, OFF, ORDER
from cube.model.security.variables import may_be_password, variables_of
from cube.model.storage.repository import BACKUP_SECRETS
from cube.model.storage.stored_values import CERT, NOTIFY, StoredKind, refs_of
from cube.model.views.theft import ExposedJobView, ExposedView


def exposed(state: ClusterState, node_id: str = "") -> ExposedView:
    """Return what to replace after a theft. `node_id` is the stolen node, if there is one."""
    values = sorted(state.stored.values(), key=lambda value: value.name)
    secrets = [value for value in values if value.kind is StoredKind.SECRET]
    certificates = [secret for secret in secrets if secret.name.startswith(CERT)]
    names = [secret.name for secret in secrets if not secret.name.startswith((CERT, NOTIFY))]
    used = _secrets_used_on(state, node_id)
    listed_apart = {*used, *BACKUP_SECRETS, ACCOUNT, ORDER}
    has_own_acme = state.settings.certificates.acme not in (LETS_ENCRYPT, OFF)
    return ExposedView(
        used_secrets=tuple(name for name in names if name in used),
        other_secrets=tuple(name for name in names if name not in listed_apart),
        backup_secrets=tuple(name for name in names if name in BACKUP_SECRETS),
        notification_urls=tuple(s.name for s in secrets if s.name.startswith(NOTIFY)),
        ordered_certificates=tuple(s.name for s in certificates if not s.is_user_provided),
        uploaded_certificates=tuple(s.name for s in certificates if s.is_user_provided),
        jobs=tuple(_jobs(state)),
        configs=tuple(value.name for value in values if value.kind is StoredKind.CONFIG),
        images=tuple(sorted(state.repositories)),
        settings=("ingress_acme",) if has_own_acme else (),
    )


def _secrets_used_on(state: ClusterState, node_id: str) -> set[str]:
    job_ids = {task.job_id for task in state.tasks.values() if node_id and task.node_id == node_id}
    versions = (
        version for job in state.jobs.values() if job.id in job_ids for version in job.versions
    )
    refs = (ref for version in versions for ref in refs_of(version.spec))
    return {ref.name for ref in refs if ref.kind is StoredKind.SECRET}


def _jobs(state: ClusterState) -> Iterator[ExposedJobView]:
    """Yield the places in all versions of each job, its runs, and removed jobs of its name."""
    by_name: defaultdict[str, list[JobVersion]] = defaultdict(list)
    for job in state.jobs.values():
        by_name[job.name] += job.versions
    for name, versions in sorted(by_name.items()):
        variables = [variable for version in versions for variable in _variables(version)]
        likely = {variable for variable, is_likely in variables if is_likely}
        others = {variable for variable, _ in variables} - likely
        fields = {field for version in versions for field in _fields(version.spec)}
        if variables or fields:
            yield ExposedJobView(
                name=name,
                variables=tuple(sorted(likely)),
                other_variables=tuple(sorted(others)),
                fields=tuple(sorted(fields)),
            )


def _variables(version: JobVersion) -> Iterator[tuple[str, bool]]:
    """Yield the name of each variable with a value, and whether it is likely to be a password."""
    if version.checkout is not None:
        yield from ((name, True) for name in version.checkout.variables)
    for group_name, group in version.spec.groups.items():
        for name, value in variables_of(group):
            if value:
                yield f"{group_name}.{name}", may_be_password(name, value)


def _fields(spec: JobSpec) -> Iterator[str]:
    if spec.meta:
        yield "meta"
    yield from (f"volumes.{name}.before" for name, volume in spec.volumes.items() if volume.before)
    for name, group in spec.groups.items():
        yield from (f"{name}.{field}" for field in _group_fields(group))


def _group_fields(group: GroupSpec) -> list[str]:
    has_text = {
        "command": group.command,
        "entrypoint": group.entrypoint,
        "checks": any(check.command or check.path != "/" for check in group.checks),
        "post_start": group.docker.post_start,
        "pre_stop": group.docker.pre_stop,
        "labels": group.docker.labels,
        "middlewares": group.middlewares,
        "mounts": any(
            mount.type in (MountType.FILES, MountType.FILESYSTEM) for mount in group.mounts
        ),
    }
    return [field for field, text in has_text.items() if text]
