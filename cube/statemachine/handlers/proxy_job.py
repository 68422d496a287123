"""Allow only operators to change the proxy job, whose tasks have the private keys of all sites."""

from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.images.repository import split_own
from cube.model.network.certificates import ACCOUNT, ORDER
from cube.model.network.ingress import INGRESS_JOB
from cube.model.outcome import Rejected, RejectReason
from cube.model.proxy_trust import RESERVED, is_operator, untrusted_image
from cube.model.storage.stored_values import CERT, StoredRef
from cube.statemachine.draft import Draft


def refusal(draft: Draft, body: c.Body) -> Rejected | None:
    """Reject a command that affects the proxy's job or certificates, unless an operator sent it."""
    if is_operator(draft.trust, draft.actor):
        return None
    if isinstance(body, c.StoreVersion | c.RemoveStored) and _is_for_certificates(body.name):
        return Rejected(RejectReason.REFUSED, f"only an operator may change secret {body.name}")
    return Rejected(RejectReason.REFUSED, RESERVED) if _affects_proxy(draft, body) else None


def _is_for_certificates(name: str) -> bool:
    # Only operators may change these secrets, because a certificate covers every job that uses its
    # host name, and API tokens are not tied to a job.
    return name.startswith(CERT) or name in (ACCOUNT, ORDER)


def _affects_proxy(draft: Draft, body: c.Body) -> bool:
    job = draft.job_named(INGRESS_JOB)
    match body:
        case c.SubmitJob():
            return body.spec.name == INGRESS_JOB
        case c.RestartTask() | c.StopTask():
            task = draft.task(body.task_id)
            return job is not None and task is not None and task.job_id == job.id
        case c.StoreVersion() | c.RemoveStored():
            key = StoredRef(body.kind, body.name).key
            return job is not None and any(key in version.uses for version in job.versions)
        case c.PushImage() | c.RemoveImage():
            return any(
                own and own[0] == body.repository for own in map(split_own, _images(draft, job))
            )
        case _:
            # All other job commands, including any added in the future, identify the job in their
            # `job` field.
            return getattr(body, "job", None) == INGRESS_JOB


def _images(draft: Draft, job: Job | None) -> set[str]:
    """Return the proxy's current image, its rollback images, and the image for a new proxy job."""
    versions = () if job is None else job.versions
    used = {group.image for version in versions for group in version.spec.groups.values()}
    return used | {draft.settings.ingress.source}


def image_refusal(draft: Draft, body: c.Body) -> Rejected | None:
    """Reject a new version of the proxy job if its image is untrusted.

    An earlier version's image stays trusted even if the token that pushed it has been removed.
    """
    if not isinstance(body, c.SubmitJob | c.RestartJob | c.RollBackJob):
        return None
    name = body.spec.name if isinstance(body, c.SubmitJob) else body.job
    job = draft.job_named(INGRESS_JOB)
    before = draft.base.job_named(INGRESS_JOB)
    if name != INGRESS_JOB or job is None:
        return None
    newest = job.versions[-1]
    is_known = before is not None and any(
        (old.spec, old.digests) == (newest.spec, newest.digests) for old in before.versions
    )
    if not is_known and (image := untrusted_image(draft.base, newest)):
        return Rejected(
            RejectReason.REFUSED,
            f"{INGRESS_JOB} holds the keys of all sites, so its image {image} must come from an "
            "operator; push it under a new name with an operator's token",
        )
    return None
