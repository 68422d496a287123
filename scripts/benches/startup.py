"""Measure Cube's startup time, both in the virtual environment and as dist/cube (if built).

`agent_ready` is the time from exec until /v1/readyz first returns 200, for a new single-node
cluster. `ps` is the time that `cube ps` takes against that agent.
"""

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

POLL_INTERVAL_S = 0.005
WAIT_S = 60
ONEFILE, VENV = "onefile", "venv"


def _command(command: list[str], env: dict[str, str], *args: str) -> float:
    started = time.perf_counter()
    subprocess.run(
        [*command, *args],
        env=env,
        check=True,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    return time.perf_counter() - started


def _is_ready(port: int) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=1)
    try:
        connection.request("GET", "/v1/readyz")
        return connection.getresponse().status == 200
    except OSError, http.client.HTTPException:
        return False
    finally:
        connection.close()


def _agent(command: list[str], env: dict[str, str], directory: str) -> tuple[float, float]:
    """Start an agent, and return its startup time and the duration of `cube ps`, in seconds."""
    ports = free_ports(3)
    flags = [
        word
        for pair in zip(("--http", "--raft", "--gossip"), map(str, ports), strict=True)
        for word in pair
    ]
    started = time.perf_counter()
    with subprocess.Popen(
        [*command, "agent", "--insecure", "--data-dir", directory, *flags],
        env=env,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as agent:
        while not _is_ready(ports[0]):
            assert agent.poll() is None
            assert time.perf_counter() - started < WAIT_S
            time.sleep(POLL_INTERVAL_S)
        elapsed = time.perf_counter() - started
        ps = _command(command, env, "--addr", f"http://127.0.0.1:{ports[0]}", "ps")
        agent.terminate()
    return elapsed, ps


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench startup", description=__doc__)
    parser.add_argument("--runs", type=int, default=9)
    parser.add_argument("--file", type=Path, default=ROOT / "dist" / "cube")
    options = parser.parse_args(args)
    commands = {VENV: [sys.executable, "-m", "cube"]}
    if options.file.exists():
        commands = {ONEFILE: [str(options.file)], **commands}
    seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory() as directory:
        for run in range(options.runs):
            # Use a new directory, so that dist/cube has to unpack itself on every run.
            env = {
                **os.environ,
                "CUBE_PROGRAMS": f"{directory}/programs{run}",
                "CUBE_DRIVERS_DOCKER_ENABLED": "off",
            }
            if ONEFILE in commands:
                elapsed = _command(commands[ONEFILE], env, "version")
                seconds["version_first"][ONEFILE].append(elapsed)
            for kind, command in commands.items():
                seconds["version"][kind].append(_command(command, env, "version"))
                ready, ps = _agent(command, env, f"{directory}/{kind}{run}")
                seconds["agent_ready"][kind].append(ready)
                seconds["ps"][kind].append(ps)
        unpacked = sum(
            path.stat().st_size
            for path in Path(directory, "programs0").rglob("*")
            if path.is_file()
        )
    return {
        "file_bytes": options.file.stat().st_size if ONEFILE in commands else None,
        "unpacked_bytes": unpacked,
        "runs": options.runs,
        "median_ms": {
            what: {
                kind: round(statistics.median(elapsed) * 1000) for kind, elapsed in by_kind.items()
            }
            for what, by_kind in seconds.items()
        },
        "fastest_ms": {
            what: {kind: round(min(elapsed) * 1000) for kind, elapsed in by_kind.items()}
            for what, by_kind in seconds.items()
        },
    }
