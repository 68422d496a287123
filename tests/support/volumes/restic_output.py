"""Helpers for unit/volumes/test_restic_output.py, which other tests use too."""

from cube.ports.volume_backups import StoredBackup
from cube.volumes.core import restic_output as output
from cube.volumes.core.restic_listing import Listing


def parse_backups(listed: bytes, piece_bytes: int = 1, name: str = "") -> list[StoredBackup]:
    found = output.BackupList(name, keeps_sizes=True)
    listing = Listing(found.add)
    for start in range(0, len(listed), piece_bytes):
        listing.feed(listed[start : start + piece_bytes])
    listing.finish()
    return found.oldest_first()
