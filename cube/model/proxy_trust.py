"""Decide who may change the proxy job, which receives the private keys of the hosted sites."""

from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.images.repository import split_own
from cube.model.network.ingress import INGRESS_JOB
from cube.model.security.trust import TokenRole, TrustState

ACTOR = "leader"  # the actor recorded for versions that the leader submits automatically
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


def is_unmodified(job: Job) -> bool:
    """Return True if the proxy job still has a spec that a leader submitted automatically.

    A manual restart does not count as a modification.
    """
    return any(version.actor == ACTOR and version.spec == job.spec for version in job.versions)
