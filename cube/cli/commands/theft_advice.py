"""Advice for the operator on what to change and review after a node's keys were stolen."""

from __future__ import annotations

from collections.abc import Sequence

from cube.cli.exits import clean
from cube.client.client import Client
from cube.model.network.certificates import ACCOUNT, ORDER
from cube.model.storage.repository import BACKUP_SECRETS
from cube.model.storage.stored_values import CERT, NOTIFY
from cube.model.units import listed
from cube.model.views.stored import StoredView

NAMED_MAX = 20  # maximum number of secrets named in one line
CERTIFICATES_REPLACED = (
    "site certificates that Cube obtained will be replaced, and the old ones revoked"
)


def exposed(client: Client, node_id: str) -> list[str]:
    """Return lines that list the secrets exposed by a compromised node.

    Site certificates are not included.
    """
    jobs = {task.job for task in client.tasks(node=node_id)}
    secrets = [
        secret
        for secret in client.stored("secret")
        if not secret.name.startswith(CERT) and secret.name not in (ACCOUNT, ORDER)
    ]
    used = [secret.name for secret in secrets if jobs.intersection(secret.used_by)]
    backup = [secret.name for secret in secrets if secret.name in BACKUP_SECRETS]
    others = [secret.name for secret in secrets if secret.name not in (*used, *backup)]
    lines = []
    if used:
        lines.append(f"secrets of jobs that ran on the node: {_names(used)}")
    if others:
        lines.append(f"all other secrets, because every node can decrypt them: {_names(others)}")
    if backup:
        lines.append(f"secrets that let an attacker read and delete all backups: {_names(backup)}")
    return [
        *lines,
        "anything else on its disk: volumes, SSH and TLS keys, Docker's registry credentials",
    ]


def next_steps(secrets: Sequence[StoredView]) -> list[str]:
    """Return advice on replacing site certificates and on finding an attacker's changes."""
    certificates = [secret for secret in secrets if secret.name.startswith(CERT)]
    ordered = [secret.name for secret in certificates if secret.versions[-1].actor == "cube"]
    uploaded = [secret.name for secret in certificates if secret.name not in ordered]
    lines = []
    if ordered:
        lines += [
            f"after the rotation, Cube replaces and revokes these certificates: {_names(ordered)}",
            "  the old ones are served until then; cube service ls shows which remain",
        ]
    if uploaded:
        lines.append("Cube cannot replace the certificates that you uploaded:")
        lines += [f"  {clean(name)}" for name in uploaded]
        lines.append(
            "  reissue each with a new key, run cube secret set cert/HOST, and revoke the "
            "old certificate"
        )
    if any(secret.name in BACKUP_SECRETS for secret in secrets):
        lines += [
            "revoke the backup repository's credentials at its provider, and set a new "
            "backup/credentials",
            "  a new password does not change restic's key: use a new repository for later backups",
            "  the cluster's state and keys are not backed up until you run both of these:",
            "  cube secret set backup/password; cube cluster settings volume_repository=NEW_ADDRESS",
        ]
    if urls := [secret.name for secret in secrets if secret.name.startswith(NOTIFY)]:
        lines.append(
            f"revoke these URLs, and replace them with cube notify rm and add: {_names(urls)}"
        )
    return [
        *lines,
        "each node keeps its node.key, and a copy of that file still gives full access:",
        "  if a node's files were copied, run cube node rm --compromised NODE, then rejoin it",
        "change secrets only after the rotation, with cube secret set NAME; cube secret ls lists them",
        "jobs, secrets and settings that an attacker changed are not reverted; review them:",
        "  cube events --topic audit -n 1000",
        "  cube job ls, cube job versions JOB, cube cluster settings   (a node can bypass "
        "the audit log)",
    ]


def _names(names: list[str]) -> str:
    return listed([clean(name) for name in names], NAMED_MAX)
