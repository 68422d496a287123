"""Smoke test for `scripts/bench orchestrate` on a tiny cluster. Timings are not checked."""

import json
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_orchestration_benchmark_completes_with_10_nodes_and_300_tasks() -> None:
    done = subprocess.run(
        [sys.executable, ROOT / "scripts" / "bench", "orchestrate", "--sizes", "10:300"],
        stdout=subprocess.PIPE,
        timeout=240,
        check=True,
    )
    found = json.loads(done.stdout)["10_nodes_300_tasks"]
    assert (found["nodes"], found["tasks"], found["jobs"]) == (10, 300, 100)
    assert found["report_entries"] >= 10
    assert found["reads_ms"]["while_reporting"]["all"]["n"] > 0
