"""Recognise the files in which databases and queues keep their data.

Such files must not be copied like configuration. The program may still be writing them, and a later
deploy would replace some of them and not others.
"""

import re

HEAD_BYTES = 512
_MAGIC = (b"SQLite format 3\0", b"REDIS0", b"VALKEY0")
# Files that exist only in a data directory. The pattern must also suit `grep -E`.
MARKERS = re.compile(
    r"PG_VERSION|pg_control|ibdata1|aria_log_control|WiredTiger|mongod\.lock|MANIFEST-[0-9]{6,}"
    r"|node\.lock|segments_[0-9a-z]{1,3}|nodes_running_at_shutdown|raft_state\.json|schema\.DAT"
    r"|recovery-point-offset-checkpoint|queries\.active|format_version\.txt|xl\.meta|meta\.inf"
    r"|.*\.aof(\.manifest)?"
)
# Names that mean data if the file is not text.
_BINARY = re.compile(
    r"db|neostore.*|(log|snapshot)\.[0-9a-f]+|\d{8,}(\.log)?"
    r"|.*\.(db|db3|sqlite3?|sqlitedb|duckdb|bolt|boltdb|mdb|ldb|fdb|kdbx|rdb|rrd|wsp|sst|vlog|wal"
    r"|tsm|wt|ibd|frm|myd|mad|mdf|ldf|dbf|couch|dets|dcd|rdq|snap)(-wal|-shm|-journal)?",
    re.IGNORECASE,
)


def is_database_file(path: str, head: bytes) -> bool:
    """Return True if a file's name, or its first HEAD_BYTES, show that it belongs to a database."""
    name = path.rpartition("/")[2]
    if head.startswith(_MAGIC) or MARKERS.fullmatch(name):
        return True
    is_binary = b"\0" in head or "\ufffd" in head.decode(errors="replace")[: HEAD_BYTES // 8]
    return is_binary and bool(_BINARY.fullmatch(name)) and name.lower() != "thumbs.db"
