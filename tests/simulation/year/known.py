"""The faults that Cube is known to have. Remove an entry when its fault is fixed."""

from __future__ import annotations

import re

_SILENTLY = "is given up without a question"
_UNMIGRATED = r"shop:\d+ runs on \w+ from before its migration"

# The violations that each fault causes.
KNOWN = {
    "failover-forgets-migration": f".*: after a failover, {_UNMIGRATED}",
    "joining-deletes-a-standby": rf"add a volume: the only standby of \w+ {_SILENTLY}",
    "line-turns-backups-off": f"add the line: the backups of forum {_SILENTLY}",
    "volume-restore-forgets-migration": f"restore a volume: after a restore, {_UNMIGRATED}",
    "undo-forgets-migration": f"undo: after an undo, {_UNMIGRATED}",
    "backup-off-spreads": f"switch backups of uploads: the backups of forum {_SILENTLY}",
    "second-volume-ends-streaming": f"add a volume: the promise to lose no commit {_SILENTLY}",
    "returning-volume-stops-the-database": (
        "(?s)add a volume: a command fails .*(are on different nodes|was lost with node).*"
    ),
    "guest-ends-failover": f"mount uploads elsewhere: the failover {_SILENTLY}",
    "drain-ends-failover": f"drain: the failover {_SILENTLY}",
    "rollback-weakens-silently": f"roll back: .* {_SILENTLY}",
    "line-goes-silently": f"remove the line: the failover {_SILENTLY}",
}


def name_of_known(violation: str) -> str | None:
    return next((name for name, pattern in KNOWN.items() if re.fullmatch(pattern, violation)), None)
