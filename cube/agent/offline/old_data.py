"""Recognise the data directory of a release that cannot be upgraded to this one.

The check only reads, so that the old release can still use the directory afterwards.
"""

from pathlib import Path

import msgspec

from cube.agent.addresses import RECORD_BYTES_MAX
from cube.trust.joining.record import DATA_FORMAT, RECORD


class _Format(msgspec.Struct, frozen=True):
    """The part of a NodeRecord that is readable regardless of which release wrote it."""

    cluster_id: str | None = None
    data_format: int = 0


def has_old_data(data_dir: Path) -> bool:
    """Return True if the directory's node entered its cluster under an unsupported release."""
    try:
        with (data_dir / RECORD).open("rb") as file:
            record = msgspec.json.decode(file.read(RECORD_BYTES_MAX), type=_Format)
    except OSError, msgspec.MsgspecError, ValueError, RecursionError:
        return False  # a damaged record is reported later, when it is loaded
    return record.cluster_id is not None and record.data_format < DATA_FORMAT
