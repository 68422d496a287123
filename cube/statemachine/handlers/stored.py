"""Store versions of secrets and configs, and track which ones each job version uses.

`JobVersion.uses` maps each secret or config to one of its versions. Version 0 means that the value
is looked up when needed. It is used for the logins of registries and sites, and for all secrets and
configs of a cron job, because each run records its own versions. Storing a new value never changes
an existing job version, so a rollback restores the old values too.
"""

import msgspec

from cube.data.deploys.belongings import is_from_project
from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.dns import DNS_SECRET
from cube.model.events import ConfigEvent, SecretEvent
from cube.model.job import JobSpec, JobType
from cube.model.outcome import Done, Outcome, Rejected, RejectReason, StoredAccepted
from cube.model.proxy_trust import is_operator
from cube.model.security.apps import NameKind
from cube.model.storage.repository import BACKUP_SECRETS, PASSWORD_SECRET
from cube.model.storage.stored_values import (
    FINGERPRINT_BYTES,
    FROM_FILES,
    JOBS_MAX_EACH,
    MANUAL,
    NAME_ACCEPTED,
    NAMES_MAX,
    NOTIFY,
    OPERATOR_SECRETS,
    SEALED_BYTES_MAX,
    STORE_BYTES_MAX,
    VERSIONS_KEPT,
    Stored,
    StoredKind,
    StoredRef,
    StoredVersion,
    is_name,
    parse_key,
    refs_of,
)
from cube.model.units import listed
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import deployments, rotation
from cube.statemachine.handlers.apps import actor_app, is_withheld, revoked, shown_job
from cube.statemachine.handlers.backup_repository import expose_reused_password
from cube.statemachine.handlers.volumes import follow_spec

MESSAGE_NAMES_MAX = 5  # maximum number of names listed in a message
LISTED_MAX = 20  # maximum number of jobs listed in an outcome
_ROLLED = (JobType.SERVICE, JobType.SYSTEM)


# References from jobs


def uses_of(draft: Draft, spec: JobSpec) -> dict[str, int]:
    """Return the secret and config versions that a new job version with this spec would use."""
    uses: dict[str, int] = {}
    for ref, is_in_tasks in refs_of(spec).items():
        stored = draft.stored(ref.key)
        is_fixed = is_in_tasks and spec.type is not JobType.CRON
        uses[ref.key] = stored.newest.version if stored is not None and is_fixed else 0
    return uses


def refusal(draft: Draft, spec: JobSpec) -> Rejected | None:
    """Return a rejection if a secret or config in the spec is missing or used by too many jobs."""
    refs = list(refs_of(spec))
    if any(ref.name in BACKUP_SECRETS for ref in refs):
        return Rejected(RejectReason.REFUSED, "no job may use the secrets of the backup repository")
    if any(ref.name == DNS_SECRET and draft.stored(ref.key) for ref in refs):
        return Rejected(RejectReason.REFUSED, "no job may use the credentials of the DNS provider")
    if draft.notifications.targets and any(ref.name.startswith(NOTIFY) for ref in refs):
        return Rejected(RejectReason.REFUSED, "no job may use the URL of a notification target")
    missing = [ref for ref in refs if draft.stored(ref.key) is None]
    if missing:
        what = ", ".join(f"no {ref}" for ref in missing[:MESSAGE_NAMES_MAX])
        more = (
            f" (and {len(missing) - MESSAGE_NAMES_MAX} more)"
            if len(missing) > MESSAGE_NAMES_MAX
            else ""
        )
        first = missing[0]
        return Rejected(
            RejectReason.REFUSED,
            f"there is {what}{more}; create it with `cube {first.kind.value} set {first.name}`",
        )
    if not refs:
        return None
    for ref in refs:
        others = (job for job in draft.jobs_using(ref.key) if job.listed and job.name != spec.name)
        if sum(ref.key in job.versions[-1].uses for job in others) >= JOBS_MAX_EACH:
            return Rejected(
                RejectReason.LIMIT,
                f"{ref} is already used by {JOBS_MAX_EACH} jobs, which is the limit",
            )
    return None


def lost(draft: Draft, uses: dict[str, int]) -> str:
    """Describe the first referenced secret or config that has been removed.

    Return an empty string if all of them still exist.
    """
    for key, version in sorted(uses.items()):
        stored = draft.stored(key)
        if stored is None or (version and stored.at(version) is None):
            return f"version {version} of {parse_key(key)}" if version else str(parse_key(key))
    return ""


# Storing values


def store(draft: Draft, body: c.StoreVersion) -> Outcome:
    """Store the value as the newest version, and redeploy the services that use it.

    Each such service, except `except_job`, gets a new job version and a deployment that records the
    reason. Storing the same value again changes nothing.
    """
    if error := _validation_error(body):
        return Rejected(RejectReason.INVALID, error)
    ref = StoredRef(body.kind, body.name)
    if rejection := _admit_operator_secret(draft, ref):
        return rejection
    existing = draft.stored(ref.key)
    current_version = 0 if existing is None else existing.newest.version
    if body.expected_version is not None and body.expected_version != current_version:
        at = f"is at version {current_version}" if current_version else "does not exist"
        wanted = (
            f", not {body.expected_version}" if body.expected_version and current_version else ""
        )
        return Rejected(RejectReason.CONFLICT, f"{ref} {at}{wanted}")
    origin = FROM_FILES if body.except_job else MANUAL
    if existing is not None and _is_same(existing.newest, body):
        if body.is_confidential and not existing.is_confidential:
            draft.put_stored(existing := msgspec.structs.replace(existing, is_confidential=True))
        # The value was set manually, but the job's files now contain the same value, so update its
        # origin.
        if origin == FROM_FILES != existing.newest.origin:
            _set_origin(draft, existing, origin)
        return StoredAccepted(body.kind, body.name, current_version, changed=False)
    if body.kind is StoredKind.SECRET and not rotation.is_sealed_with_valid_key(
        draft.trust, body.data
    ):
        return Rejected(RejectReason.REFUSED, rotation.OLD_SEAL)
    jobs_using = draft.jobs_using(ref.key)
    version = StoredVersion(
        version=current_version + 1
        if existing is not None
        else _highest_used_version(jobs_using, ref.key) + 1,
        data=body.data,
        fingerprint=body.fingerprint,
        size_bytes=body.size_bytes,
        created_at_ms=draft.now_ms,
        actor=draft.actor,
        origin=origin,
    )
    after = _with_version(draft, ref, existing, version, jobs_using)
    over = _over_limits(draft, existing, after)
    if over:
        return Rejected(RejectReason.LIMIT, over)
    if body.is_confidential:
        after = msgspec.structs.replace(after, is_confidential=True)
    draft.put_stored(after)
    if ref == StoredRef(StoredKind.SECRET, PASSWORD_SECRET):
        expose_reused_password(draft)
    _announce(draft, ref, "set", version.version)
    others = [job for job in jobs_using if job.name != body.except_job]
    rolled = _roll(draft, ref, version.version, others)
    shown = [name for name in rolled if shown_job(draft, name) == name]
    return StoredAccepted(
        body.kind, body.name, version.version, True, tuple(shown[:LISTED_MAX]), len(shown)
    )


def _admit_operator_secret(draft: Draft, ref: StoredRef) -> Rejected | None:
    """Reject a change to one of the cluster's own credentials unless an operator makes it.

    Setting the password also clears `is_password_unsaved`, because the operator evidently knows it.
    """
    if ref.name not in OPERATOR_SECRETS:
        return None
    if not is_operator(draft.trust, draft.actor):
        return Rejected(RejectReason.FORBIDDEN, f"only an operator may change {ref}")
    if ref.name == PASSWORD_SECRET and draft.settings.volumes.is_password_unsaved:
        volumes = msgspec.structs.replace(draft.settings.volumes, is_password_unsaved=False)
        draft.settings = msgspec.structs.replace(draft.settings, volumes=volumes)
    return None


def _validation_error(body: c.StoreVersion) -> str:
    is_secret = body.kind is StoredKind.SECRET
    if not is_name(body.kind, body.name):
        return f"invalid {body.kind.value} name; use {NAME_ACCEPTED}"
    if not 0 <= body.size_bytes <= body.kind.bytes_max:
        return f"a {body.kind.value} can have at most {body.kind.bytes_max} bytes"
    if len(body.fingerprint) != (FINGERPRINT_BYTES if is_secret else 0):
        return "missing or invalid secret fingerprint"
    if is_secret and not body.size_bytes < len(body.data) <= SEALED_BYTES_MAX:
        return "the secret is not sealed"
    if not is_secret and len(body.data) != body.size_bytes:
        return "the size does not match the value"
    return ""


def _is_same(newest: StoredVersion, body: c.StoreVersion) -> bool:
    # The ciphertext differs each time a secret is sealed, so compare fingerprints.
    if body.kind is StoredKind.SECRET:
        return newest.has_fingerprint(body.fingerprint)
    return newest.data == body.data


def _highest_used_version(using: list[Job], key: str) -> int:
    """Return the highest version of the secret or config that any job version refers to.

    New versions are numbered above it, so that an old job version never gets a different value by
    mistake.
    """
    numbers = [entry.uses.get(key, 0) for job in using for entry in job.versions]
    return max(numbers, default=0)


def _with_version(
    draft: Draft,
    ref: StoredRef,
    existing: Stored | None,
    version: StoredVersion,
    using: list[Job],
) -> Stored:
    """Return the record with the new version added and old, unused versions dropped."""
    if existing is None:
        return Stored(kind=ref.kind, name=ref.name, versions=(version,), created_at_ms=draft.now_ms)
    recent = existing.versions[1 - VERSIONS_KEPT :]
    used = {entry.uses.get(ref.key, 0) for job in using for entry in job.versions}
    older = [entry for entry in existing.versions[: 1 - VERSIONS_KEPT] if entry.version in used]
    return msgspec.structs.replace(existing, versions=(*older, *recent, version))


def _over_limits(draft: Draft, existing: Stored | None, after: Stored) -> str:
    if existing is None and draft.count_stored(after.kind) >= NAMES_MAX:
        return f"the cluster has reached the limit of {NAMES_MAX} {after.kind.value}s"
    total = draft.stored_bytes() - (existing.size_bytes if existing else 0) + after.size_bytes
    if total > STORE_BYTES_MAX:
        return f"secrets and configs would total {total} bytes; the limit is {STORE_BYTES_MAX}"
    return ""


def _roll(draft: Draft, ref: StoredRef, version: int, using: list[Job]) -> list[str]:
    """Redeploy the services that use the changed value, and return their sorted names."""
    jobs = [
        job
        for job in using
        if job.listed
        and not job.stopped
        and job.spec.type in _ROLLED
        and job.versions[-1].uses.get(ref.key, 0)
        and not is_withheld(draft, job.name, NameKind(ref.kind.value).of(ref.name))
        # Without this check, an application could run new code by changing a config, even after one
        # of its permissions was revoked.
        and not (actor_app(draft) and revoked(draft, job.spec))
    ]
    jobs.sort(key=lambda job: job.name)
    reason = f"{ref} is at version {version}"
    for job in jobs:
        newest = job.versions[-1]
        uses = {**newest.uses, ref.key: version}
        wanted = msgspec.structs.replace(newest, uses=uses, actor=draft.actor, reason=reason)
        after = deployments.add_version(draft, job, wanted)
        # Keep the image digests, so that changing a secret does not also change the image.
        entry = msgspec.structs.replace(
            after.versions[-1], digests={**after.versions[-1].digests, **newest.digests}
        )
        after = msgspec.structs.replace(after, versions=(*after.versions[:-1], entry))
        draft.put_job(after, f"{ref.kind.value}_changed")
        follow_spec(draft, after)
    return [job.name for job in jobs]


# Removing secrets and configs


def remove(draft: Draft, body: c.RemoveStored) -> Outcome:
    """Remove all versions of a secret or config, unless a job needs it to run or to roll back."""
    ref = StoredRef(body.kind, body.name)
    existing = draft.stored(ref.key)
    if existing is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no {ref}")
    if ref.name.startswith(NOTIFY):
        command = f"cube notify rm {ref.name.removeprefix(NOTIFY)}"
        return Rejected(
            RejectReason.REFUSED, f"{ref} belongs to a notification target; run {command}"
        )
    if rejection := _admit_operator_secret(draft, ref):
        return rejection
    users = sorted({shown_job(draft, name) for name in users_of(draft, ref.key)})
    if users:
        return Rejected(
            RejectReason.REFUSED,
            f"{ref} is used by {listed(users, MESSAGE_NAMES_MAX)}; update or remove those jobs first",
        )
    draft.drop_stored(ref.key)
    _announce(draft, ref, "removed", existing.newest.version)
    return Done()


def users_of(draft: Draft, key: str) -> list[str]:
    """Return the sorted names of the jobs that need the secret or config.

    A job needs the value if its running tasks, its newest version or its rollback target use it.
    """
    return sorted({job.name for job in draft.jobs_using(key) if _needs(draft, job, key)})


def _needs(draft: Draft, job: Job, key: str) -> bool:
    using = {entry.version for entry in job.versions if key in entry.uses}
    if not using or job.deleted:
        return False
    if not job.parent and not using.isdisjoint({job.version, deployments.last_stable(job)}):
        return True
    if job.parent and not job.one_off:
        parent = draft.job(job.parent)
        if parent is not None and parent.cron is not None:
            return any(run.job_id == job.id for run in parent.cron.active)
    return any(task.version in using for task in draft.tasks_of_job(job.id) if not task.released)


def _announce(draft: Draft, ref: StoredRef, kind: str, version: int) -> None:
    event = SecretEvent if ref.kind is StoredKind.SECRET else ConfigEvent
    draft.events.append(event(ref.name, kind, version))


# Secrets that Cube manages itself


def store_managed_secret(draft: Draft, body: c.OwnSecret) -> Rejected | None:
    """Store a secret that Cube manages itself, replacing all of its older versions.

    Return None on success, or a rejection on failure.
    """
    ref = StoredRef(StoredKind.SECRET, body.name)
    existing = draft.stored(ref.key)
    if existing is not None and existing.is_user_provided:
        return Rejected(
            RejectReason.CONFLICT, f"{ref} was set by a user and will not be overwritten"
        )
    if len(body.fingerprint) != FINGERPRINT_BYTES:
        return Rejected(RejectReason.INVALID, "missing or invalid secret fingerprint")
    if not 0 < body.size_bytes < len(body.data) <= SEALED_BYTES_MAX:
        return Rejected(RejectReason.INVALID, "the secret is not sealed")
    if not rotation.is_sealed_with_valid_key(draft.trust, body.data):
        return Rejected(RejectReason.REFUSED, rotation.OLD_SEAL)
    version = StoredVersion(
        version=1 if existing is None else existing.newest.version + 1,
        data=body.data,
        fingerprint=body.fingerprint,
        size_bytes=body.size_bytes,
        created_at_ms=draft.now_ms,
        actor="cube",
        is_ordered=True,
    )
    created_at_ms = draft.now_ms if existing is None else existing.created_at_ms
    after = Stored(kind=ref.kind, name=ref.name, versions=(version,), created_at_ms=created_at_ms)
    # A full secret store must not block certificate renewals. These secrets are limited by
    # CERTIFICATES_MAX instead.
    draft.put_stored(after)
    return None


def disown_external(draft: Draft, job: Job) -> None:
    """Mark the job's external values that once came with its files as set manually.

    After the job is removed, a purge has only the name and origin of a value to go by.
    """
    for key in job.spec.external:
        found = draft.stored(key)
        if found and found.newest.origin == FROM_FILES and is_from_project(job.name, found.name):
            _set_origin(draft, found, MANUAL)


def _set_origin(draft: Draft, stored: Stored, origin: str) -> None:
    newest = msgspec.structs.replace(stored.newest, origin=origin)
    draft.put_stored(msgspec.structs.replace(stored, versions=(*stored.versions[:-1], newest)))
