"""How soon Cube answers: dist/cube, if scripts/build has made it, and the virtual environment, by turns.

`agent_ready`: from exec to the first 200 of /v1/readyz, of a new cluster of one. `ps`: asks that agent.
"""

from __future__ import annotations

import argparse
import http.client
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

from tests.e2e.harness import ROOT
from tests.support.ports import free_ports

LOOK_S = 0.005
WAIT_S = 60
ONEFILE, VENV = "onefile", "venv"


def _command(command: list[str], env: dict[str, str], *words: str) -> float:
    began = time.perf_counter()
    subprocess.run(
        [*command, *words],
        env=env,
        check=True,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    return time.perf_counter() - began


def _is_ready(port: int) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=1)
    try:
        connection.request("GET", "/v1/readyz")
        return connection.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()


def _agent(command: list[str], env: dict[str, str], directory: str) -> tuple[float, float]:
    """Until it was ready, and of `cube ps` then."""
    ports = free_ports(3)
    flags = [
        word
        for pair in zip(("--http", "--raft", "--gossip"), map(str, ports), strict=True)
        for word in pair
    ]
    began = time.perf_counter()
    with subprocess.Popen(
        [*command, "agent", "--insecure", "--data-dir", directory, *flags],
        env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    ) as agent:  # fmt: skip
        while not _is_ready(ports[0]):
            assert agent.poll() is None
            assert time.perf_counter() - began < WAIT_S
            time.sleep(LOOK_S)
        taken = time.perf_counter() - began
        ps = _command(command, env, "--addr", f"http://127.0.0.1:{ports[0]}", "ps")
        agent.terminate()
    return taken, ps


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench startup", description=__doc__)
    parser.add_argument("--runs", type=int, default=9)
    parser.add_argument("--file", type=Path, default=ROOT / "dist" / "cube")
    asked = parser.parse_args(args)
    commands = {VENV: [sys.executable, "-m", "cube"]}
    if asked.file.exists():
        commands = {ONEFILE: [str(asked.file)], **commands}
    seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory() as place:
        for run in range(asked.runs):
            # Unpacked anew in each run.
            env = {
                **os.environ,
                "CUBE_PROGRAMS": f"{place}/programs{run}",
                "CUBE_DRIVERS_DOCKER_ENABLED": "off",
            }
            if ONEFILE in commands:
                taken = _command(commands[ONEFILE], env, "version")
                seconds["version_first"][ONEFILE].append(taken)
            for kind, command in commands.items():
                seconds["version"][kind].append(_command(command, env, "version"))
                ready, ps = _agent(command, env, f"{place}/{kind}{run}")
                seconds["agent_ready"][kind].append(ready)
                seconds["ps"][kind].append(ps)
        unpacked = sum(
            path.stat().st_size for path in Path(place, "programs0").rglob("*") if path.is_file()
        )
    return {
        "file_bytes": asked.file.stat().st_size if ONEFILE in commands else None,
        "unpacked_bytes": unpacked,
        "runs": asked.runs,
        "median_ms": {
            what: {kind: round(statistics.median(taken) * 1000) for kind, taken in by_kind.items()}
            for what, by_kind in seconds.items()
        },
        "fastest_ms": {
            what: {kind: round(min(taken) * 1000) for kind, taken in by_kind.items()}
            for what, by_kind in seconds.items()
        },
    }
