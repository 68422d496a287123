"""Show the agent's response to a theft: the user's new token, and what to change and review."""

import contextlib
import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from cube.cli.context import Settings
from cube.cli.exits import clean
from cube.cli.output import age, note, out
from cube.client.errors import ApiProblem, NoAgent
from cube.model.paths import NODE_RECORD_FILE
from cube.model.views.theft import ExposedView, TheftView

CERTIFICATES_REPLACED = (
    "site certificates that Cube obtained will be replaced, and the old ones revoked"
)
_NO_RESPONSE = (
    "the cluster may have revoked your token; if so, get a new one as root on a node: delete any "
    "operator-token file there, unset CUBE_TOKEN and CUBE_CACERT, and run "
    "cube token create --role operator"
)


@contextlib.contextmanager
def explaining_failure() -> Iterator[None]:
    """Say what to do if a request that reports a theft gets no response."""
    try:
        yield
    except NoAgent, KeyboardInterrupt:
        note(_NO_RESPONSE)
        raise
    except ApiProblem as problem:
        if problem.code == "outcome_unknown":
            note(_NO_RESPONSE)
        raise


def hand_over_token(settings: Settings, theft: TheftView, stolen_node_id: str = "") -> TheftView:
    """Save or print the user's new token, and return the view without it if it was saved."""
    if theft.token is None:
        return theft
    source = settings.token_source()
    token = theft.token.token
    if source is not None and _save(Path(source).resolve(), token, stolen_node_id):
        note(f"saved your new API token in {source}")
        return msgspec.structs.replace(theft, token=None)
    note("your new API token (it will not be shown again):")
    if settings.output != "json":
        out(token)
    return theft


def _save(path: Path, token: str, stolen_node_id: str) -> bool:
    """Replace a token file atomically.

    Return False if the file cannot be written or is on the compromised node.
    """
    from cube.host.file_disk import sync_path

    with contextlib.suppress(OSError):
        if (
            stolen_node_id
            and stolen_node_id.encode() in path.with_name(NODE_RECORD_FILE).read_bytes()
        ):
            return False
    try:
        if not path.is_file():
            return False
        fd, new = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        try:
            with open(fd, "w") as file:
                # keep the file's owner when running under sudo
                os.fchown(fd, path.stat().st_uid, -1)
                file.write(f"{token}\n")
                file.flush()
                os.fsync(fd)
            os.replace(new, path)
        finally:
            Path(new).unlink(missing_ok=True)
        sync_path(path.parent)
    except OSError:
        return False
    return True


def advice(theft: TheftView) -> Iterator[str]:
    """Yield the lines that say what to change and to review."""
    yield "change these credentials, because the thief could read them:"
    yield from (f"  {line}" for line in _credentials(theft.exposed))
    yield from next_steps(theft.exposed)
    yield "nodes that joined in the last 30 days:" + ("" if theft.recent_nodes else " none")
    for node in theft.recent_nodes:
        yield clean(f"  {node.name} at {node.http_address}, {age(node.joined_at)} ago")
    yield "every node gets the new keys; if you do not recognize one: cube node rm --compromised"


def _credentials(exposed: ExposedView) -> Iterator[str]:
    yield from _line("secrets of jobs that ran on the node", exposed.used_secrets)
    yield from _line(
        "all other secrets, because every node can decrypt them", exposed.other_secrets
    )
    yield from _line(
        "secrets that let an attacker read and delete all backups", exposed.backup_secrets
    )
    for job in exposed.jobs:
        yield f"passwords in job {clean(job.name)}, including its older versions:"
        yield from _line("  variables", job.variables)
        yield from _line("  variables that look harmless", job.other_variables)
        yield from _line("  any in", job.fields)
    yield from _line("passwords in configs", exposed.configs)
    yield from _line("passwords in images and copied project files", exposed.images)
    yield from _line("passwords in cluster settings", exposed.settings)
    yield "passwords of removed jobs, which the log and its backups may still hold"
    yield "anything else on a stolen disk: volumes, SSH and TLS keys, Docker's registry credentials"


def next_steps(exposed: ExposedView) -> Iterator[str]:
    """Yield advice on replacing site certificates and on finding an attacker's changes."""
    if ordered := exposed.ordered_certificates:
        yield from _line(
            "after the rotation, Cube replaces and revokes these certificates", ordered
        )
        yield "  the old ones are served until then; cube service ls shows which remain"
    if exposed.uploaded_certificates:
        yield "Cube cannot replace the certificates that you uploaded:"
        yield from (f"  {clean(name)}" for name in exposed.uploaded_certificates)
        yield (
            "  reissue each with a new key, run cube secret set cert/HOST, and revoke the "
            "old certificate"
        )
    if exposed.backup_secrets:
        yield from (
            "revoke the backup repository's credentials at its provider, and set a new "
            "backup/credentials",
            "  a new password does not change restic's key: use a new repository for later backups",
            "  the cluster's state and keys are not backed up until you run both of these:",
            "  cube secret set backup/password; cube cluster settings volume_repository=NEW_ADDRESS",
        )
    yield from _line(
        "revoke these URLs, and replace them with cube notify rm and add", exposed.notification_urls
    )
    yield from (
        "each node keeps its node.key, and a copy of that file still gives full access:",
        "  if a node's files were copied, run cube node rm --compromised NODE, then rejoin it",
        "change secrets only after the rotation, with cube secret set NAME; cube secret ls lists them",
        "jobs, secrets and settings that an attacker changed are not reverted; review them:",
        "  cube events --topic audit -n 1000",
        "  cube job ls, cube job versions JOB, cube cluster settings   (a node can bypass "
        "the audit log)",
    )


def _line(title: str, names: Sequence[str]) -> list[str]:
    return [f"{title}: {', '.join(map(clean, names))}"] if names else []
