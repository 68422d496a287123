"""Helpers for simulation/test_simulation.py, which other tests use too."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

SIMULATE = Path(__file__).parents[3] / "scripts" / "campaigns" / "simulate"
SEEDS_MAX = 20  # most bugs are found with the first seed, but some need about six seeds


def simulate(*arguments: object) -> tuple[int, dict[str, Any], str]:
    """Run scripts/campaigns/simulate and return its exit code, summary and failure report.

    The script runs in a separate process, because injecting a bug patches Cube's code and because
    the hash seed must be fixed.
    """
    result = subprocess.run(
        [sys.executable, SIMULATE, *map(str, arguments)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.stdout, result.stderr
    return result.returncode, json.loads(result.stdout), result.stderr
