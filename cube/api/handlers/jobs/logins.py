"""Check the secrets that hold the users of sites' logins."""

from collections.abc import Iterator

from cube.api.call import Call
from cube.api.errors import Problem, invalid
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.errors import BadPacket
from cube.model.job import JobSpec
from cube.model.logins import parse_users, users_of
from cube.model.middlewares import login_secrets
from cube.model.spelling import Spelling
from cube.model.storage.stored_values import StoredKind, StoredRef


def check_job(call: Call, spec: JobSpec, spelling: Spelling) -> None:
    """Raise Problem if the secret of a login holds no usable users.

    The state machine reports the secrets that are missing, or that the caller may not use.
    """
    for name, group in sorted(spec.groups.items()):
        for secret in login_secrets(group.middlewares):
            is_visible = StoredRef(StoredKind.SECRET, secret).key in call.state.stored
            if is_visible and (data := call.api.read_secret(secret)) is not None:
                try:
                    parse_users(data)
                except BadPacket as error:
                    raise Problem(
                        "refused",
                        f"{spelling.group(name)}: cannot use secret {secret} for a login: {error}",
                        hint=f"cube secret set {secret} FILE",
                    ) from None


def check_secret(call: Call, name: str, value: bytes) -> None:
    """Raise Problem if a login uses the secret, and the value would lock everyone out."""
    key = StoredRef(StoredKind.SECRET, name).key
    jobs = (job for job in call.state.jobs.values() if job.listed and key in job.versions[-1].uses)
    groups = (group for job in jobs for group in job.spec.groups.values())
    if any(name in login_secrets(group.middlewares) for group in groups):
        try:
            parse_users(value)
        except BadPacket as error:
            raise invalid("value", f"a site's login uses this secret, but {error}") from None


def explain_logins(call: Call, spec: JobSpec) -> Iterator[Explanation]:
    """Explain each of the job's logins that admits nobody."""
    for name, group in sorted(spec.groups.items()):
        for secret in login_secrets(group.middlewares):
            try:
                users_of(call.state, spec.name, secret, call.api.read_secret)
            except BadPacket as error:
                yield Explanation(
                    job=spec.name,
                    group=name,
                    slots=(),
                    kind=ExplanationKind.WAITING,
                    summary=f"nobody can log in with secret {secret}: {error}",
                    reasons=(),
                    nodes=(),
                    suggestions=(f"cube secret set {secret} FILE",),
                )
