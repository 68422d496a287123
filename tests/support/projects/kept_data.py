"""Helpers for e2e/jobs/test_kept_data.py, which other tests use too."""

from pathlib import Path

IMAGE = "cube-test-user:1"
DOCKERFILE = b"FROM busybox\nRUN echo app:x:1234:2345::/:/bin/sh >>/etc/passwd\nUSER app\n"
SERVICE = """
    command: ["sleep", "1000"]
    stop_grace_period: 0s
    x-cube: { update: { min_healthy: 0s } }
"""


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
