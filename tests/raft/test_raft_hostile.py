"""Tests that attacks on the Raft port cause no crash, memory growth or leader change.

Set CUBE_RAFT_HOSTILE=10000 to run the full attack, which takes minutes and needs an idle machine.
CI runs a shorter attack on every push, with election timeouts suited to a busy machine.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.raft.hostile import Attack
from tests.raft.members import Processes
from tests.support.raft_tls import Authority

COUNT = int(os.environ.get("CUBE_RAFT_HOSTILE", "500"))
WARM_UP = 110
IS_FULL_ATTACK = COUNT >= 10_000
# These timeouts are longer than scheduling delays on a busy machine, but shorter than the stalls
# that an attack could cause (a single frame once blocked PySyncObj's thread for 25 s).
RELAXED_TIMEOUTS = {"heartbeat_ms": 300, "election_min_ms": 2_000, "election_max_ms": 3_000}
GROWTH_BYTES_MAX = 64 << 20


@pytest.fixture(params=["plain", "tls"])
async def processes(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Any]:
    made = Processes(
        tmp_path, has_tls=request.param == "tls", **({} if IS_FULL_ATTACK else RELAXED_TIMEOUTS)
    )
    yield made
    await made.close()


def resident_bytes(processes: Any) -> list[int]:
    found = []
    for process in processes.all:
        status = Path(f"/proc/{process.pid}/status").read_text()
        (line,) = [line for line in status.splitlines() if line.startswith("VmRSS:")]
        found.append(int(line.split()[1]) * 1024)
    return found


class Witness:
    """An observer that writes entries through a follower and monitors every member.

    It records each member's term, leader and memory usage.
    """

    def __init__(self, processes: Any, writer: Any) -> None:
        self.processes = processes
        self.writer = writer
        self.beliefs: set[tuple[int, str | None]] = set()
        self.commit_ms: list[float] = []
        self.peak: list[int] = []
        self.is_stopping = False

    async def watch(self) -> None:
        number = 0
        while not self.is_stopping:
            for process in self.processes.all:
                status = await process.request("status")
                self.beliefs.add((status["term"], status["leader"]))
            started_at = time.perf_counter()
            data = f"honest-{number}".encode().hex()
            await self.writer.request("propose", data=data, timeout_ms=10_000)
            self.commit_ms.append((time.perf_counter() - started_at) * 1000)
            number += 1
            now = resident_bytes(self.processes)
            self.peak = [max(pair) for pair in zip(self.peak or now, now, strict=True)]
            await asyncio.sleep(0.05)


async def test_attack_on_raft_port_causes_no_crash_memory_growth_or_leader_change(
    processes: Any, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    await processes.found(3)
    leader = await processes.leader()
    term = (await leader.request("status"))["term"]
    authority = None
    if processes.authority is not None:
        authority = Authority("bench")
        authority.key, authority.pem = processes.authority.key, processes.authority.pem
    addresses = [process.options["address"] for process in processes.all]
    attack = Attack(addresses, str(processes.directory), tmp_path, authority)
    await attack.run(WARM_UP)
    follower = next(process for process in processes.all if process is not leader)
    witness = Witness(processes, follower)
    before = resident_bytes(processes)
    watching = asyncio.create_task(witness.watch())
    started_at = time.perf_counter()
    await attack.run(COUNT)
    seconds = time.perf_counter() - started_at
    # Cancelling could leave a write under way, which would commit while the logs are compared.
    witness.is_stopping = True
    await watching
    grown = [after - was for after, was in zip(witness.peak, before, strict=True)]
    ordered = sorted(witness.commit_ms)
    print(
        f"attacks={COUNT} seconds={seconds:.1f} grown_mib={[one >> 20 for one in grown]} "
        f"turned_away={attack.turned_away} honest_writes={len(ordered)} "
        f"p50_ms={ordered[len(ordered) // 2]:.1f} max_ms={ordered[-1]:.1f}"
    )
    leader_address = leader.options["address"]
    missed = {(term, None)}  # on a busy machine, heartbeats may be missed for two seconds
    assert witness.beliefs - (set() if IS_FULL_ATTACK else missed) == {(term, leader_address)}
    assert max(grown) < GROWTH_BYTES_MAX
    # After the attack, all members must still work, and no member may have logged a traceback.
    assert sum(attack.made.values()) == WARM_UP + COUNT
    assert min(attack.made.values()) > 0
    for process in processes.all:
        await process.request("barrier", timeout_ms=10_000)
    logs = [await process.request("payloads") for process in processes.all]
    assert logs[0] == logs[1] == logs[2]
    assert b"evil".hex() not in logs[0]
    output = capfd.readouterr()
    assert "Traceback" not in output.err, output.err[-4000:]
    print(output.out)
