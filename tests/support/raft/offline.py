"""Helpers for unit/raft/test_raft_offline.py, which other tests use too."""

from pathlib import Path


def files(directory: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in sorted(directory.rglob("*"))
        if path.is_file() and path.name != "lock"
    }
