"""Report the nodes that cannot save the cluster's state in the backup repository."""

from __future__ import annotations

from collections.abc import Iterable

from cube.model.units import listed
from cube.ports.cluster import MemberView

NAMED_MAX = 5  # maximum number of nodes named in a warning


def failed_backups(members: Iterable[MemberView]) -> list[str]:
    """Return one warning for each distinct reason why nodes cannot write backups."""
    names: dict[str, list[str]] = {}
    for member in members:
        if member.state == "alive" and member.stats is not None and member.stats.backup_fault:
            names.setdefault(member.stats.backup_fault, []).append(member.name)
    return [
        f"no new backups from {listed(sorted(found), NAMED_MAX)}: {fault}"
        for fault, found in sorted(names.items())
    ]
