"""What a change costs a node: from the cluster's state to its kernel, and names. A part of network.py, as a
process of its own in an empty network namespace: python scripts/benches/_network_tables.py [COUNT ...]
"""

from __future__ import annotations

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

EACH = 10  # tasks of a service
ON_A_NODE = 200  # tasks; 253 have addresses
CHANGES = 40
QUESTIONS, ASKING_S = 32, 3.0  # under way at once: as many as one task may have; and for how long


def cluster_of(count: int) -> MeshCluster:
    """Services of ten tasks each, over as many nodes as it takes."""
    nodes = [f"n{number}" for number in range(1, max(3, count // ON_A_NODE + 1) + 1)]
    addresses = (f"10.0.{high}.{low}" for high in range(9) for low in range(1, 250))
    facts = [mesh_facts(name, advertise=next(addresses)) for name in nodes]
    made = MeshCluster(*facts)
    settings = NetworkSettings(enabled=True, range=RANGE, transport=Transport.PLAIN)
    made.do(c.ChangeSettings(network=settings))
    places = itertools.cycle(nodes)
    for number in range(count // EACH):
        made.submit(job(f"j{number}", {"g": container(count=EACH)}))
        made.run(f"j{number}", "g", *itertools.islice(places, EACH))
    return made


async def measured(count: int) -> dict[str, Any]:
    machine = cluster_of(count)
    with tempfile.TemporaryDirectory() as directory:
        disk = FileDisk(Path(directory))
        network = LinuxNetwork(
            disk, interface="bench", port=7703, address="10.0.0.1", owner=directory
        )
        me = machine.state.node_names["n1"]
        loop = NetworkLoop(me, network, machine, HeldPorts())
        running = asyncio.create_task(loop.run(dict))
        loop.on_caught_up()
        real = await loop.changed(None)
        assert real is not None
        whole = []
        for _ in range(5):
            began = time.perf_counter()
            await network.apply(real)  # the same again: all of it
            whole.append((time.perf_counter() - began) * 1000)
        changes = []
        for task in list(machine.state.tasks.values())[:: max(1, count // CHANGES)][:CHANGES]:
            machine.report(task.id, "stopping")
            real = loop.real
            began = time.perf_counter()
            await loop.changed(real)
            changes.append((time.perf_counter() - began) * 1000)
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
    """Over sockets, by one process that does nothing else; who asks is another."""
    server = AsyncNameServer()
    resolver = Resolver(loop, server, lambda: machine.state, ())
    running = asyncio.create_task(resolver.run())
    assert loop.real is not None
    asker = next(iter(loop.real.clients))
    await asyncio.sleep(0.2)
    address = RANGE.replace("0.0/14", "1.1")
    words = [sys.executable, __file__, "ask", asker, address]
    asking = await asyncio.create_subprocess_exec(*words, stdout=subprocess.PIPE)
    told, _ = await asking.communicate()
    running.cancel()
    return int(told)


def ask(source: str, address: str) -> int:
    """Answers a second, with QUESTIONS under way."""
    subprocess.run(["ip", "address", "add", f"{source}/32", "dev", "lo"], check=True)
    question = b"\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x01g\x00\x00\x01\x00\x01"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one:
        one.settimeout(5)
        one.bind((source, 0))
        one.connect((address, 53))
        for _ in range(QUESTIONS):
            one.send(question)
        count, began = 0, time.monotonic()
        while time.monotonic() - began < ASKING_S:
            answer = one.recv(512)
            assert answer[7] == 1, answer  # one record
            one.send(question)
            count += 1
    return round(count / ASKING_S)


if __name__ == "__main__":
    if sys.argv[1] == "ask":
        print(ask(*sys.argv[2:]))
    else:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        subprocess.run(["ip", "address", "add", "10.0.0.1/32", "dev", "lo"], check=True)
        print(json.dumps({one: asyncio.run(measured(int(one))) for one in sys.argv[1:]}))
