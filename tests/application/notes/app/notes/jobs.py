"""Background jobs."""

from pathlib import Path


def export(key):
    Path("/srv/media", f"{key}.txt").write_text(f"{key}\n")
