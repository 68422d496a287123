"""Tells the operator what to change and review after the theft of a node's keys."""

from __future__ import annotations

from collections.abc import Sequence

from cube.cli.exits import clean
from cube.client.client import Client
from cube.model.network.certificates import ACCOUNT, ORDER
from cube.model.storage.stored_values import CERT
from cube.model.units import listed
from cube.model.views.stored import StoredView

NAMED_MAX = 20  # secrets named in a line
CERTIFICATES_REPLACED = "site certificates that Cube ordered are replaced, and the old ones revoked"


def exposed(client: Client, node_id: str) -> list[str]:
    """Return a line for each kind of secret that was readable on a node, except site certificates."""
    jobs = {task.job for task in client.tasks(node=node_id)}
    secrets = [
        one
        for one in client.stored("secret")
        if not one.name.startswith(CERT) and one.name not in (ACCOUNT, ORDER)
    ]
    used = [one.name for one in secrets if jobs.intersection(one.used_by)]
    others = [one.name for one in secrets if one.name not in used]
    lines = []
    if used:
        lines.append(f"secrets of jobs that ran there: {_names(used)}")
    if others:
        lines.append(f"every node can open all secrets, so these too: {_names(others)}")
    return [
        *lines,
        "what else was on its disk: volumes, SSH and TLS keys, logins of the Docker Engine",
    ]


def next_steps(secrets: Sequence[StoredView], *, replaces_certificates: bool) -> list[str]:
    """Return what happens to site certificates, and how to find the changes that a thief made."""
    certificates = [one for one in secrets if one.name.startswith(CERT)]
    ordered = [one.name for one in certificates if one.versions[-1].actor == "cube"]
    uploaded = [one.name for one in certificates if one.name not in ordered]
    lines = []
    if ordered and replaces_certificates:
        lines += [
            f"after the rotation, Cube replaces and revokes these certificates: {_names(ordered)}",
            "  the old ones are served until then; cube service ls shows those that are left",
        ]
    elif ordered:
        lines += [
            f"the cluster's feature level is too low to replace these certificates: {_names(ordered)}",
            f"  after the rotation: cube secret rm {ACCOUNT}, and cube secret rm for each of them",
        ]
    if uploaded:
        lines.append("Cube cannot replace the certificates that you uploaded:")
        lines += [f"  {clean(name)}" for name in uploaded]
        lines.append(
            "  get each with a new key, run cube secret set cert/HOST, and have the old one revoked"
        )
    return [
        *lines,
        "change secrets only after the rotation, with cube secret set NAME; cube secret ls lists all",
        "jobs, secrets and settings that a thief changed stay as they are; review them:",
        "  cube events --topic audit -n 1000",
        "  cube job ls, cube job versions JOB, cube cluster settings   (a node can bypass the audit)",
    ]


def _names(names: list[str]) -> str:
    return listed([clean(name) for name in names], NAMED_MAX)
