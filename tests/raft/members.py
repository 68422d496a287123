"""Imports the Raft benchmark's code for running members as processes.

The code is loaded by file path, because scripts/ is not a package.
"""

import importlib.util
import sys
from pathlib import Path
from typing import Any

_SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "benches" / "_raft_members.py"


def _load() -> Any:
    if "bench_raft" not in sys.modules:
        spec = importlib.util.spec_from_file_location("bench_raft", _SCRIPT)
        assert spec is not None
        assert spec.loader is not None
        module = sys.modules["bench_raft"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    return sys.modules["bench_raft"]


Processes: Any = _load().Processes
