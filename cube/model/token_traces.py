"""Find what an API token started, changed and could read.

Records are matched by the token's id, so a reused description or job name cannot be confused with
them, and they are found even after the token's own record is gone.
"""

from collections.abc import Iterable, Iterator

from cube.model.cluster import ClusterState, Job
from cube.model.security.apps import App, NameKind
from cube.model.security.trust import TokenRecord, TokenRole
from cube.model.storage.stored_values import NOTIFY, StoredKind, is_reserved, refs_of
from cube.model.task import Task


def one_offs_by_token(state: ClusterState) -> Iterator[tuple[str, Task]]:
    """Yield the token's id and the task of each one-off command that may still be running.

    This includes lost tasks, because their node may come back.
    """
    for job in state.jobs.values():
        kind, _, token_id = job.versions[-1].actor.partition(":")
        if job.one_off and kind == "token":
            yield from ((token_id, one) for one in state.tasks_of_job(job.id) if not one.released)


def lingering_tasks(state: ClusterState, actor: str) -> Iterator[Task]:
    """Yield the tasks of the actor's versions that a new deployment would not end.

    These are cron runs, and tasks that are being stopped but may have a very long `stop_timeout`.
    """
    for job in state.jobs.values():
        versions = {one.version for one in job.versions if one.actor == actor}
        for task in state.tasks_of_job(job.id) if versions and not job.one_off else ():
            if task.version in versions and not task.ended and (job.parent or not task.live):
                yield task


def versions_by(state: ClusterState, actor: str) -> dict[str, tuple[int, ...]]:
    """Map each job to those of its remaining versions that the actor deployed."""
    found = (
        (job.name, tuple(one.version for one in job.versions if one.actor == actor))
        for job in state.jobs.values()
        if job.listed
    )
    return {name: versions for name, versions in sorted(found) if versions}


def written_by(state: ClusterState, actor: str) -> list[str]:
    """Return the secrets, configs and images with a version from the actor, as `KIND=VALUE`."""
    stored = (
        NameKind(value.kind.value).of(value.name)
        for value in state.stored.values()
        if any(version.actor == actor for version in value.versions)
    )
    images = (
        NameKind.IMAGE.of(name)
        for name, repository in state.repositories.items()
        if any(image.actor == actor for image in repository.images)
    )
    return sorted((*stored, *images))


def controlled_jobs(state: ClusterState, token: TokenRecord) -> list[Job]:
    """Return the jobs whose variables and data the token could read."""
    if token.role in (TokenRole.METRICS, TokenRole.VIEWER):
        return []
    owned = state.apps.get(token.app, App()).owned
    jobs = (job for job in state.jobs.values() if job.listed)
    return [job for job in jobs if not token.app or NameKind.JOB.of(job.name) in owned]


def readable_secrets(state: ClusterState, token: TokenRecord) -> list[str]:
    """Return the secrets that the token could read, except the URLs of notification targets."""
    if token.role in (TokenRole.METRICS, TokenRole.VIEWER):
        return []
    names = sorted(one.name for one in state.stored.values() if one.kind is StoredKind.SECRET)
    if token.app:
        # Tasks keep a secret after its grant has been revoked.
        app = state.apps.get(token.app, App())
        used = _secrets_of(controlled_jobs(state, token))
        return [name for name in names if name in used or app.may_use(NameKind.SECRET.of(name))]
    if token.role is TokenRole.OPERATOR:
        return [name for name in names if not name.startswith(NOTIFY)]
    return [name for name in names if not is_reserved(name)]


def _secrets_of(jobs: Iterable[Job]) -> set[str]:
    refs = (ref for job in jobs for version in job.versions for ref in refs_of(version.spec))
    return {ref.name for ref in refs if ref.kind is StoredKind.SECRET}
