"""Refuse a data directory that has not completed its upgrade to the oldest supported release.

The check only reads, so that release can still use the directory afterwards.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from cube.agent.offline.recovery import RAFT
from cube.agent.runtime.fatal_errors import EXIT_TOO_OLD, Ended
from cube.model.commands import InitCluster
from cube.model.encoding.codec import decode_command
from cube.model.errors import BadPacket, DataTooOld
from cube.model.levels import OLDEST_LEVEL, OLDEST_RELEASE, check_level
from cube.raft.directory import SNAPSHOT
from cube.raft.offline import read_contents
from cube.raft.storage.snapshots import read_snapshot
from cube.statemachine.snapshot import check_dump_level


def refuse_old_data(data_dir: Path) -> None:
    """Raise Ended if the node's log begins below the oldest supported feature level."""
    # Missing or damaged files are left to the code that opens them.
    with contextlib.suppress(BadPacket, OSError, msgspec.DecodeError):
        try:
            _check_first_level(data_dir / RAFT)
        except DataTooOld:
            raise Ended(
                f"cannot use the data in {data_dir}",
                f"it is in a format from before Cube {OLDEST_RELEASE}",
                f"run Cube {OLDEST_RELEASE} on this host; nothing has been changed\n"
                "cube cluster settings level=auto\n"
                f"cube cluster settings    wait for level ({OLDEST_LEVEL}), 10 minutes after every "
                f"node runs {OLDEST_RELEASE}\n"
                f"restart {OLDEST_RELEASE} once with [raft] snapshot_every = 2, to convert its data\n"
                "when the node is ready, remove that setting and upgrade again",
                EXIT_TOO_OLD,
            ) from None


def _check_first_level(directory: Path) -> None:
    """Check the level at which replaying the log would begin."""
    if (directory / SNAPSHOT).exists():
        check_dump_level(read_snapshot(directory / SNAPSHOT)[1])
        return
    for entry in read_contents(directory).entries:
        if entry.data and isinstance(body := decode_command(entry.data).body, InitCluster):
            check_level(body.level)
            return
