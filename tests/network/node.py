"""Runs one node's real network adapter, controlled through JSON lines on stdin and stdout.

Usage: python -m tests.network.node DIRECTORY INTERFACE ADDRESS PORT
"""

import asyncio
import functools
import sys
import time
from pathlib import Path

import msgspec

from cube.host.file_disk import FileDisk
from cube.model.cluster import ClusterState
from cube.model.errors import CubeError
from cube.model.ids import NodeId, TaskId
from cube.model.levels import LEVEL
from cube.model.network.addressing import PathReport
from cube.network import path_probes
from cube.network.adapters.linux.network import PROBE_ID, LinuxNetwork
from cube.network.adapters.linux.probe import LinuxProbe
from cube.network.core.values import NodeNetwork
from tests.fakes.mesh_cluster import MeshCluster, mesh_facts

ROUND_S = 0.3


@functools.cache
def probed_state() -> ClusterState:
    """Return a state in which nodes 1 and 2 answer probes."""
    mesh = msgspec.structs.replace(mesh_facts("n1").mesh, path=PathReport())
    facts = [mesh_facts(name, id=NodeId(name), mesh=mesh, level=LEVEL) for name in ("n1", "n2")]
    return MeshCluster(*facts).state


class Order(msgspec.Struct):
    do: str
    wanted: NodeNetwork | None = None


async def main(directory: str, interface: str, address: str, port: int) -> None:
    disk = FileDisk(Path(directory))
    network = LinuxNetwork(disk, interface=interface, port=port, address=address, owner=directory)
    last: NodeNetwork | None = None
    mended = 0

    def on_external_change() -> None:
        tasks.add(asyncio.create_task(mend()))

    async def mend() -> None:
        nonlocal mended
        if last is not None:
            await network.apply(last)
            mended += 1

    path_probes.ROUND_S = ROUND_S
    probe = LinuxProbe(interface, lambda: network.identities.mac_address(PROBE_ID))
    probes = path_probes.PathProbes(probe, network, lambda: last, probed_state, lambda: None)
    probing: asyncio.Task[None] | None = None
    tasks: set[asyncio.Task[None]] = set()
    network.on_external_change(on_external_change)
    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        order = msgspec.json.decode(line, type=Order)
        answer: object = None
        started_at = time.perf_counter()
        try:
            match order.do:
                case "look":
                    answer = await network.detect_capabilities()
                case "apply":
                    assert order.wanted is not None
                    last = order.wanted
                    await network.apply(last)
                case "take_down":
                    last = None
                    await network.take_down()
                case "probe":
                    probing = asyncio.create_task(probes.run())
                case "stop_probing":
                    assert probing is not None
                    probing.cancel()
                    await asyncio.wait([probing])
                case "report":
                    answer = probes.report
                case "mended":
                    answer = mended
                case command if command.startswith("mac "):
                    answer = network.identities.mac_address(TaskId(command.split()[1]))
                case _:
                    raise AssertionError(order.do)
        except CubeError as error:
            answer = {"error": str(error)}
        ms = round((time.perf_counter() - started_at) * 1000, 1)
        sys.stdout.buffer.write(msgspec.json.encode({"answer": answer, "ms": ms}) + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])))
