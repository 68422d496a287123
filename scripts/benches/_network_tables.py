"""Measure how fast a node applies state changes to the kernel and answers DNS queries.

network.py runs this as a separate process in an empty network namespace:

    python scripts/benches/_network_tables.py [COUNT ...]
"""

import asyncio
import itertools
import json
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from cube.host.file_disk import FileDisk
from cube.model import commands as c
from cube.model.network.addressing import NetworkSettings, Transport
from cube.network.adapters.linux.network import LinuxNetwork
from cube.network.adapters.name_server import AsyncNameServer
from cube.network.network_loop import NetworkLoop
from cube.network.resolver import Resolver
from cube.worker.adapters.held_ports import HeldPorts
from tests.fakes.mesh_cluster import RANGE, MeshCluster, container, mesh_facts
from tests.support.builders import job

TASKS_PER_SERVICE = 10  # tasks per service
TASKS_PER_NODE = 200  # tasks per node; at most 253 can have addresses
CHANGES = 40
# number of concurrent DNS queries (the most that one task may send), and the duration of the test
CONCURRENT_QUERIES, QUERY_DURATION_S = 32, 3.0


def cluster_of(count: int) -> MeshCluster:
    """Return a cluster with `count` tasks, ten per service, on as many nodes as needed."""
    nodes = [f"n{number}" for number in range(1, max(3, count // TASKS_PER_NODE + 1) + 1)]
    addresses = (f"10.0.{high}.{low}" for high in range(9) for low in range(1, 250))
    facts = [mesh_facts(name, advertise=next(addresses)) for name in nodes]
    cluster = MeshCluster(*facts)
    settings = NetworkSettings(enabled=True, range=RANGE, transport=Transport.PLAIN)
    cluster.do(c.ChangeSettings(network=settings))
    places = itertools.cycle(nodes)
    for number in range(count // TASKS_PER_SERVICE):
        cluster.submit(job(f"j{number}", {"g": container(count=TASKS_PER_SERVICE)}))
        cluster.run(f"j{number}", "g", *itertools.islice(places, TASKS_PER_SERVICE))
    return cluster


async def measure(count: int) -> dict[str, Any]:
    machine = cluster_of(count)
    with tempfile.TemporaryDirectory() as directory:
        disk = FileDisk(Path(directory))
        network = LinuxNetwork(
            disk, interface="bench", port=7703, address="10.0.0.1", owner=directory
        )
        me = machine.state.node_names["n1"]
        loop = NetworkLoop(node_id=me, network=network, states=machine, holder=HeldPorts())
        running = asyncio.create_task(loop.run(dict))
        loop.on_caught_up()
        real = await loop.changed(None)
        assert real is not None
        whole = []
        for _ in range(5):
            started = time.perf_counter()
            await network.apply(real)  # applying the same tables again rewrites them completely
            whole.append((time.perf_counter() - started) * 1000)
        changes = []
        for task in list(machine.state.tasks.values())[:: max(1, count // CHANGES)][:CHANGES]:
            machine.report(task.id, "stopping")
            real = loop.real
            started = time.perf_counter()
            await loop.changed(real)
            changes.append((time.perf_counter() - started) * 1000)
            await asyncio.sleep(0.1)
        found = {
            "whole_table_ms": round(statistics.median(whole), 1),
            "change_ms": {
                "n": len(changes),
                "median": round(statistics.median(changes), 1),
                "max": round(max(changes), 1),
            },
        }
        if count == 1_000:
            found["names_per_s"] = await names_per_s(loop, machine)
        running.cancel()
        await network.take_down()
        network.close()
        disk.close()
        return found


async def names_per_s(loop: NetworkLoop, machine: MeshCluster) -> int:
    """Measure how many DNS queries per second a dedicated server process answers over sockets.

    The queries come from a separate client process.
    """
    server = AsyncNameServer()
    resolver = Resolver(loop, server, lambda: machine.state, ())
    running = asyncio.create_task(resolver.run())
    assert loop.real is not None
    client_address = next(iter(loop.real.clients))
    await asyncio.sleep(0.2)
    address = RANGE.replace("0.0/14", "1.1")
    argv = [sys.executable, __file__, "ask", client_address, address]
    client = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE)
    output, _ = await client.communicate()
    running.cancel()
    return int(output)


def ask(source: str, address: str) -> int:
    """Send DNS queries, CONCURRENT_QUERIES at a time, and return the answers per second."""
    subprocess.run(["ip", "address", "add", f"{source}/32", "dev", "lo"], check=True)
    question = b"\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x01g\x00\x00\x01\x00\x01"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(5)
        client.bind((source, 0))
        client.connect((address, 53))
        for _ in range(CONCURRENT_QUERIES):
            client.send(question)
        count, started = 0, time.monotonic()
        while time.monotonic() - started < QUERY_DURATION_S:
            answer = client.recv(512)
            # check that the DNS response has exactly one answer record
            assert answer[7] == 1, answer
            client.send(question)
            count += 1
    return round(count / QUERY_DURATION_S)


if __name__ == "__main__":
    if sys.argv[1] == "ask":
        print(ask(*sys.argv[2:]))
    else:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        subprocess.run(["ip", "address", "add", "10.0.0.1/32", "dev", "lo"], check=True)
        print(json.dumps({one: asyncio.run(measure(int(one))) for one in sys.argv[1:]}))
