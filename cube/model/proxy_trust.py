"""Decide which versions of the proxy job may receive the private keys of the hosted sites."""

from __future__ import annotations

from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.images.repository import split_own
from cube.model.network.ingress import INGRESS_JOB
from cube.model.security.trust import TokenRole, TrustState

RESERVED = (
    f"only an operator may change job {INGRESS_JOB}, or a secret, config or image that it uses"
)


def is_operator(trust: TrustState, actor: str) -> bool:
    """Return True if the actor is an operator token or the cluster itself."""
    kind, _, token_id = actor.partition(":")
    if kind != "token":
        return True
    token = trust.tokens.get(token_id)
    return token is not None and token.role is TokenRole.OPERATOR


def is_trusted(state: ClusterState, job: Job, version: JobVersion) -> bool:
    """Return True if an operator or the leader chose this version's spec and images.

    An upgraded cluster may still run a version from before the `approved` flag existed. Such a
    version is judged by the job's history.
    """
    if version.approved:
        return True
    if untrusted_image(state, version):
        return False
    return any(
        other.spec == version.spec and _is_by_operator(state, other) for other in job.versions
    )


def _is_by_operator(state: ClusterState, version: JobVersion) -> bool:
    # An automatic rollback, or a rollout caused by a changed secret, only copies another version's
    # spec.
    is_copy = version.reason or version.actor == "cube" or version.actor.startswith("rollback")
    return not is_copy and is_operator(state.trust, version.actor)


def untrusted_image(state: ClusterState, version: JobVersion) -> str:
    """Return the version's first image that was pushed to the cluster by a non-operator.

    Return an empty string if there is no such image.
    """
    for image in sorted({group.image for group in version.spec.groups.values()}):
        name, reference = split_own(image) or ("", "")
        repository = state.repositories.get(name)
        reference = version.digests.get(image, reference)
        pushed = None if repository is None else repository.image(reference)
        if pushed is not None and not is_operator(state.trust, pushed.actor):
            return image
    return ""
