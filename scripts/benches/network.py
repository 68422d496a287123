"""Benchmark the network between tasks against its performance targets.

Results are ratios between two ways of doing the same thing. The two are measured alternately, so
that other load on the machine affects both equally. This needs root, Docker, cc and everything that
tests/network needs.

Hosts are network namespaces on this machine, each with a Docker Engine if needed. If the kernel has
no WireGuard, `wireguard` uses wireguard-go.
"""

import argparse
import contextlib
import functools
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import docker
import psutil

from cube.model.network.addressing import Transport, service_address
from cube.network.core.values import Endpoint
from tests.e2e.harness import ROOT
from tests.faults.networked import networked
from tests.network.conftest import skip_reason
from tests.network.lab import RANGE, Lab

PARTS = ("node", "hosts", "tables", "starts", "memory")
NAMES = ROOT / "tests" / "e2e" / "names.yaml"
PORT = 5001
SERVICE = service_address(RANGE, 1)
# duration of each measurement; many short alternating runs are more reliable than a few long runs
FLOW_MS = 400
PINGS = 2_000
IDLE_S = 10.0  # idle time before an agent's memory is measured

Measure = Callable[[], float]


def compare(measures: Mapping[str, Measure], rounds: int, *, base: str) -> dict[str, Any]:
    """Return the median of each measurement, and its median ratio to the `base` measurement.

    Each ratio compares two values from the same round.
    """
    samples: dict[str, list[float]] = {name: [] for name in measures}
    for _ in range(rounds):
        for name, measure in measures.items():
            samples[name].append(measure())
    return {
        name: {
            "median": round(statistics.median(values), 3),
            f"to_{base}": round(
                statistics.median(
                    one / baseline for one, baseline in zip(values, samples[base], strict=True)
                ),
                3,
            ),
        }
        for name, values in samples.items()
    }


class Flow:
    """A wrapper that runs flow.c in the network namespaces of tasks and hosts."""

    def __init__(self, directory: Path) -> None:
        self._program = str(directory / "flow")
        source = Path(__file__).with_name("flow.c")
        subprocess.run(["cc", "-O2", "-static", "-o", self._program, str(source)], check=True)
        self._serving: list[subprocess.Popen[bytes]] = []

    def serve(self, space: str) -> None:
        argv = ["nsenter", f"--net={space}", self._program, "serve", str(PORT)]
        self._serving.append(subprocess.Popen(argv))

    def _run(self, what: str, space: str, address: str, count: int) -> float:
        argv = ["nsenter", f"--net={space}", self._program, what, address, str(PORT), str(count)]
        return float(subprocess.run(argv, check=True, capture_output=True, timeout=60).stdout)

    def gbit_s(self, space: str, address: str) -> float:
        return self._run("send", space, address, FLOW_MS) * 8 / 1e9

    def round_trip_us(self, space: str, address: str) -> float:
        return self._run("ping", space, address, PINGS) / 1e3

    def close(self) -> None:
        for one in self._serving:
            one.kill()
            one.wait()


@contextlib.contextmanager
def engine(lab: Lab, host: int) -> Iterator[Any]:
    """Start a Docker Engine with default settings on the host, and yield a client for it."""
    with tempfile.TemporaryDirectory(prefix="cb-", dir="/tmp") as home:
        script = [sys.executable, "scripts/test-engine"]
        start = lab.wrap(host, [*script, "start", f"{home}/e", "--net", "stock"])
        subprocess.run(start, check=True, capture_output=True)
        try:
            url = f"unix://{home}/e/docker.sock"
            image = [sys.executable, "scripts/tools/busybox-image", "--host", url]
            subprocess.run(image, check=True, capture_output=True)
            with contextlib.closing(docker.APIClient(base_url=url)) as client:
                yield client
        finally:
            subprocess.run([*script, "stop", f"{home}/e"], check=True, capture_output=True)


def _container(client: Any, **options: Any) -> Any:
    container = client.create_container("busybox", ["sleep", "1000000"], **options)
    client.start(container["Id"])
    return client.inspect_container(container["Id"])


def on_a_node(directory: Path, rounds: int) -> dict[str, Any]:
    """Measure traffic between two tasks on one node, compared with Docker's bridge.

    The receiving task is reached both by its own address and by its service address.
    """
    lab, flow = Lab(directory / "nodes", {1: 1}), Flow(directory)
    try:
        lab.apply()
        lab.task(1, 2, "shop")
        own = lab.task(1, 3, "shop")
        lab.cluster.services = {1: (Endpoint(own),)}
        lab.apply()
        here, there = (f"/run/netns/{lab.space(task)}" for task in ("1t2", "1t3"))
        flow.serve(there)
        with engine(lab, 1) as client:
            found = [_container(client) for _ in range(2)]
            spaces = [f"/proc/{one['State']['Pid']}/ns/net" for one in found]
            flow.serve(spaces[1])
            bridged = (spaces[0], found[1]["NetworkSettings"]["IPAddress"])
            ways = {"task": (here, own), "service": (here, SERVICE)}
            return {
                "to_dockers_bridge": _throughput_and_latency(
                    flow, {"docker": bridged} | ways, rounds, base="docker"
                ),
                "by_service_address": _throughput_and_latency(flow, ways, rounds, base="task"),
            }
    finally:
        flow.close()
        lab.close()


def _throughput_and_latency(
    flow: Flow, ways: dict[str, tuple[str, str]], rounds: int, *, base: str
) -> dict[str, Any]:
    found = {}
    for name, measure in (("gbit_s", flow.gbit_s), ("round_trip_us", flow.round_trip_us)):
        measures = {way: functools.partial(measure, *where) for way, where in ways.items()}
        found[name] = compare(measures, rounds, base=base)
    return found


def between_hosts(directory: Path, rounds: int, transport: Transport) -> dict[str, Any]:
    """Measure traffic between tasks on different nodes, compared with host-to-host traffic."""
    lab, flow = Lab(directory / transport, {1: 1, 2: 2}, transport), Flow(directory)
    try:
        lab.apply()
        lab.task(1, 2, "shop")
        there = lab.task(2, 2, "shop")
        lab.apply()
        lab.run(2, "iptables", "-I", "INPUT", "-p", "tcp", "--dport", str(PORT), "-j", "ACCEPT")
        for space in (2, "2t2"):
            flow.serve(f"/run/netns/{lab.space(space)}")
        ways = {
            "host": (f"/run/netns/{lab.space(1)}", lab.address(2)),
            "task": (f"/run/netns/{lab.space('1t2')}", there),
        }
        return _throughput_and_latency(flow, ways, rounds, base="host")
    finally:
        flow.close()
        lab.close()


def starts(directory: Path, rounds: int) -> dict[str, Any]:
    """Measure container starts per second on Docker's bridge and on Cube's task network."""
    lab = Lab(directory / "starts", {1: 1})
    try:
        lab.apply()
        with engine(lab, 1) as client:
            pool = docker.types.IPAMPool(subnet="10.212.1.0/24", gateway="10.212.1.1")
            options = {"parent": lab.names(1).parent, "macvlan_mode": "vepa"}
            ipam = docker.types.IPAMConfig(pool_configs=[pool])
            client.create_network("tasks", "macvlan", options, ipam)
            published = client.create_host_config(port_bindings={80: None})
            at = client.create_endpoint_config(ipv4_address="10.212.1.9")
            ways = {
                "docker": {"ports": [80], "host_config": published},
                "task": {"networking_config": client.create_networking_config({"tasks": at})},
            }

            def per_s(how: dict[str, Any]) -> float:
                started = time.monotonic()
                found = _container(client, **how)
                took = time.monotonic() - started
                client.remove_container(found["Id"], force=True)
                return 1 / took

            measures = {name: functools.partial(per_s, how) for name, how in ways.items()}
            return {"per_s": compare(measures, rounds, base="docker")}
    finally:
        lab.close()


def memory() -> dict[str, Any]:
    """Measure the memory of an agent with two containers, with and without the task network."""
    found = {}
    for name, setting in (("with", "auto"), ("without", "false")):
        with networked(1, CUBE_NETWORK_ENABLED=setting) as cluster:
            cluster.cube("run", str(NAMES), "--detach")
            time.sleep(IDLE_S)
            [agent] = cluster.agents
            assert agent.process is not None
            found[name] = round(psutil.Process(agent.process.pid).memory_info().rss / (1 << 20), 1)
    return {"rss_mib": found, "more_mib": round(found["with"] - found["without"], 1)}


def node_tables() -> dict[str, Any]:
    """Run the _network_tables.py benchmark in a new network namespace."""
    program = str(Path(__file__).with_name("_network_tables.py"))
    done = subprocess.run(
        ["unshare", "--net", sys.executable, program, "10", "1000", "10000"],
        check=True,
        stdout=subprocess.PIPE,
        timeout=600,
    )
    return {"endpoints": json.loads(done.stdout)}


def main(arguments: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench network", description=__doc__)
    parser.add_argument("--rounds", type=int, default=9, help="rounds of each comparison")
    parser.add_argument(
        "--only", choices=PARTS, action="append", help="run only this part (repeatable)"
    )
    options = parser.parse_args(arguments)
    if reason := skip_reason():
        parser.error(reason)
    found: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="cube-bench-") as name:
        directory = Path(name)
        parts: dict[str, Callable[[], dict[str, Any]]] = {
            "node": lambda: on_a_node(directory, options.rounds),
            "hosts": lambda: {
                one.value: between_hosts(directory, options.rounds, one) for one in Transport
            },
            "tables": node_tables,
            "starts": lambda: starts(directory, options.rounds),
            "memory": memory,
        }
        for part in options.only or PARTS:
            started = time.monotonic()
            found[part] = parts[part]() | {"taken_s": round(time.monotonic() - started, 1)}
    return found
