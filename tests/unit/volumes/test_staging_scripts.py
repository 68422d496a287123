"""Tests that run the staging scripts on plain directories."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from cube.volumes.core.staging_scripts import BEGIN_LIVE

FILE_BYTES = 1 << 20


def test_file_name_cannot_inflate_the_space_that_a_pass_reserves(tmp_path: Path) -> None:
    for directory in ("volumes/db", "staging/db"):
        (tmp_path / directory).mkdir(parents=True)
    file = tmp_path / "volumes/db/x\n999999999999\ttotal"
    file.write_bytes(b"x" * FILE_BYTES)
    script = re.sub("/(volumes|staging|notes)", lambda found: f"{tmp_path}{found[0]}", BEGIN_LIVE)
    # Flushing the host's whole file system would only make the test slow.
    command = ["sh", "-c", f"sync() {{ :; }}\n{script}"]
    output = subprocess.run(command, capture_output=True, check=True).stdout
    changed_bytes, _free_bytes = map(int, output.split())
    assert 0 < changed_bytes < 2 * FILE_BYTES
