"""Helpers for faults/data/test_postgres_restore.py, which other tests use too."""

import datetime
import json
import os
import subprocess
from pathlib import Path

PASSWORD = "correct horse battery staple"


def newest_snapshot(repository: Path, prefix: str) -> tuple[float, str]:
    """Return the time and the tag of the last snapshot with such a tag, according to restic."""
    argv = "restic", "-r", str(repository), "--no-lock", "--no-cache", "snapshots", "--json"
    listed = subprocess.check_output(argv, env=os.environ | {"RESTIC_PASSWORD": PASSWORD})
    found = (
        (datetime.datetime.fromisoformat(snapshot["time"]).timestamp(), tag)
        for snapshot in json.loads(listed)
        for tag in snapshot["tags"]
        if tag.startswith(prefix)
    )
    return max(found, default=(0, ""))
