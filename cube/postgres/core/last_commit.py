"""Find out from the end of a server's WAL whether any write was committed after a given time."""

import datetime
import re

from cube.model.sessions import INTERRUPTIBLE

SEGMENTS_MAX = 4  # how far back the WAL is read; a base backup alone skips two segments
RECORDS_MAX = 500  # of each kind

# In the database's container. Print the last records about transactions, and those that include the
# restore points, in the segments from $1 to $2. pg_waldump always fails at the end of the WAL.
LAST_RECORDS = f"""{INTERRUPTIBLE}
export LC_ALL=C TZ=UTC
for kind in XLOG Transaction; do
    pg_waldump -p "$PGDATA/pg_wal" -r $kind "$1" "$2" | tail -n {RECORDS_MAX} | cut -c 1-200
done
"""

# The gaps are bounded, because the container chooses the text.
_RECORD = r"^rmgr: {kind} .{{0,80}}?tx: +(\d+),.{{0,80}}? desc: "
_MARKER = re.compile(_RECORD.format(kind="XLOG") + "RESTORE_POINT cube$", re.MULTILINE)
_TRANSACTION = re.compile(
    _RECORD.format(kind="Transaction") + r"(\w+)(?: ([\d-]{10} [\d:.]{15}) UTC)?", re.MULTILINE
)


def is_unchanged_since(records: str, since_ms: int, last_xid: int) -> bool:
    """Return True if LAST_RECORDS proves that only Cube's empty transactions follow `since_ms`.

    That time is by the server's clock. `last_xid` is an empty transaction that was committed before
    the WAL was read. Unless the records reach from before the time up to it, they prove nothing.
    """
    since = datetime.datetime.fromtimestamp(since_ms / 1000, datetime.UTC)
    since_text = f"{since:%Y-%m-%d %H:%M:%S.%f}"
    empty = set(_MARKER.findall(records)) - {"0"}  # 0 stands for no transaction
    found = _TRANSACTION.findall(records)
    xids = [xid for xid, _, _ in found]
    if str(last_xid) not in xids:
        return False
    for xid, kind, at in reversed(found[: xids.index(str(last_xid))]):
        if at and at < since_text:
            return True
        if kind != "ABORT" and xid not in empty:
            return False
    return False
