"""The Raft port under attack: nothing breaks, nothing grows, nobody loses office.

CUBE_RAFT_HOSTILE=10000 makes it the whole attack (minutes, on a machine with nothing else to do);
every push runs a part of it, with election timeouts for a busy one.
"""

from __future__ import annotations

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
IS_WHOLE = COUNT >= 10_000
# Longer than a busy machine keeps a thread waiting, shorter than what an attack could make of it
# (one frame busied the library's thread for 25 s).
PATIENT = {"heartbeat_ms": 300, "election_min_ms": 2_000, "election_max_ms": 3_000}
GROWTH_BYTES_MAX = 64 << 20


@pytest.fixture(params=["plain", "tls"])
async def processes(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Any]:
    made = Processes(tmp_path, has_tls=request.param == "tls", **({} if IS_WHOLE else PATIENT))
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
    """Writes through a follower meanwhile, and looks at what each member believes."""

    def __init__(self, processes: Any, writer: Any) -> None:
        self.processes = processes
        self.writer = writer
        self.beliefs: set[tuple[int, str | None]] = set()
        self.commit_ms: list[float] = []
        self.peak: list[int] = []

    async def watch(self) -> None:
        number = 0
        while True:
            for process in self.processes.all:
                status = await process.request("status")
                self.beliefs.add((status["term"], status["leader"]))
            began = time.perf_counter()
            data = f"honest-{number}".encode().hex()
            await self.writer.request("propose", data=data, timeout_ms=10_000)
            self.commit_ms.append((time.perf_counter() - began) * 1000)
            number += 1
            now = resident_bytes(self.processes)
            self.peak = [max(pair) for pair in zip(self.peak or now, now, strict=True)]
            await asyncio.sleep(0.05)


async def test_nothing_breaks_grows_or_changes_hands(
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
    began = time.perf_counter()
    await attack.run(COUNT)
    seconds = time.perf_counter() - began
    assert not watching.done(), watching.exception()
    watching.cancel()
    grown = [after - was for after, was in zip(witness.peak, before, strict=True)]
    ordered = sorted(witness.commit_ms)
    print(
        f"attacks={COUNT} seconds={seconds:.1f} grown_mib={[one >> 20 for one in grown]} "
        f"turned_away={attack.turned_away} honest_writes={len(ordered)} "
        f"p50_ms={ordered[len(ordered) // 2]:.1f} max_ms={ordered[-1]:.1f}"
    )
    here = leader.options["address"]
    missed = {(term, None)}  # a heartbeat, on a machine too busy for one in two seconds
    assert witness.beliefs - (set() if IS_WHOLE else missed) == {(term, here)}
    assert max(grown) < GROWTH_BYTES_MAX
    # And no worse off than before: all of them go on, with nothing said on the way out.
    assert sum(attack.made.values()) == WARM_UP + COUNT
    assert min(attack.made.values()) > 0
    for process in processes.all:
        await process.request("barrier", timeout_ms=10_000)
    logs = [await process.request("payloads") for process in processes.all]
    assert logs[0] == logs[1] == logs[2]
    assert b"evil".hex() not in logs[0]
    said = capfd.readouterr()
    assert "Traceback" not in said.err, said.err[-4000:]
    print(said.out)
