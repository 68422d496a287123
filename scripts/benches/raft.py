"""Benchmark Raft by itself, with three voters as three processes on loopback.

fdatasync is on, and the voters use TLS as agents do. `--plain` turns TLS off, and `--compare`
measures both with and without TLS. `--busy` keeps every core busy with other work. Afterwards, etcd
(if installed) and Cube's own API are measured. `--only release` measures this code beside the
last release.

Metrics that vary between runs are measured several times, and both the median and all values are
reported.
"""

import argparse
import asyncio
import contextlib
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benches import cluster, etcd
from benches._raft_members import (
    OPERATION_BYTES,
    SIZE,
    Process,
    busy_cores,
    cluster_of,
    summary,
)

# Number of times that each repeated measurement is run.
REPETITIONS = 5


async def run_latency(count: int = 2_000, **settings: Any) -> dict[str, Any]:
    """Measure the latency of sequential proposals, on the leader and through a follower."""
    async with cluster_of(SIZE, **settings) as processes:
        leader = await processes.leader()
        follower = next(process for process in processes.all if process is not leader)
        await leader.request("latency", count=100)
        return {
            "leader": summary(await leader.request("latency", count=count)),
            "follower": summary(await follower.request("latency", count=count)),
            "count": count,
        }


async def run_throughput(
    count: int = 20_000, window: int = 512, size: int = OPERATION_BYTES, **settings: Any
) -> dict[str, Any]:
    """Measure throughput with `window` proposals in flight, on the leader and via a follower."""
    workload = {"count": count, "window": window, "size": size}
    results: dict[str, Any] = {**workload, "runs": REPETITIONS}
    async with cluster_of(SIZE, **settings) as processes:
        leader = await processes.leader()
        follower = next(process for process in processes.all if process is not leader)
        for name, member in (("leader", leader), ("follower", follower)):
            await member.request("throughput", workload={**workload, "count": 2_000})
            before = [await process.request("cpu") for process in processes.all]
            runs = [
                await member.request("throughput", workload=workload) for _ in range(REPETITIONS)
            ]
            after = [await process.request("cpu") for process in processes.all]
            rates = [run["per_s"] for run in runs]
            cpu_s = sum(after) - sum(before)
            results[name] = {
                "per_s": round(statistics.median(rates)),
                "all_per_s": rates,
                # Total CPU time of all members per operation. On a busy machine, this is more
                # reliable than wall time.
                "cpu_us": round(cpu_s / (REPETITIONS * count) * 1e6),
                "failed": sum(run["failed"] for run in runs),
            }
    return results


async def run_batches(count: int = 100, items: int = 1_000, **settings: Any) -> dict[str, Any]:
    """Measure throughput with large entries, first sequentially and then four at a time.

    Each entry has 1,000 items of 200 bytes, like a plan that places 1,000 tasks.
    """
    size = items * OPERATION_BYTES
    results: dict[str, Any] = {"items": items, "bytes": size, "count": count, "runs": REPETITIONS}
    async with cluster_of(SIZE, **settings) as processes:
        leader = await processes.leader()
        follower = next(process for process in processes.all if process is not leader)
        for name, member in (("leader", leader), ("follower", follower)):
            for window in (1, 4):
                workload = {"count": count, "window": window, "size": size}
                runs = [
                    await member.request("throughput", workload=workload)
                    for _ in range(REPETITIONS)
                ]
                rates = [run["per_s"] * items for run in runs]
                results[f"{name}_{window}_in_flight_items_per_s"] = round(statistics.median(rates))
    return results


async def run_failover(kills: int = 50, **settings: Any) -> dict[str, Any]:
    """Measure the time from killing the leader until a write to a surviving member commits."""
    times = []
    async with cluster_of(SIZE, **settings) as processes:
        for number in range(kills):
            leader = await processes.leader()
            survivors = [process for process in processes.running() if process is not leader]
            for survivor in survivors:
                await survivor.request("barrier", timeout_ms=10_000)
            start_time = time.perf_counter()
            await leader.kill()
            times.append((await first_commit(survivors, number) - start_time) * 1000)
            await leader.start()
    return {
        "kills": kills,
        "min_ms": round(min(times), 1),
        "median_ms": round(statistics.median(times), 1),
        "max_ms": round(max(times), 1),
        "all_ms": [round(one) for one in times],
    }


async def first_commit(survivors: list[Process], number: int) -> float:
    """Retry a write on each surviving member in turn, and return the time of the first commit."""
    attempt = 0
    while True:
        attempt += 1
        survivor = survivors[attempt % len(survivors)]
        data = f"{number}-{attempt}".encode().hex()
        try:
            await survivor.request("propose", data=data, timeout_ms=2_000)
        except RuntimeError:
            await asyncio.sleep(0.002)
        else:
            return time.perf_counter()


async def run_restart(entries: int = 100_000, **settings: Any) -> dict[str, Any]:
    """Measure how long a killed member takes to restart and replay `entries` log entries.

    No snapshot covers the entries. Both a follower in a cluster of three and a single-member
    cluster are measured.
    """
    results: dict[str, Any] = {"entries": entries}
    for size in (SIZE, 1):
        workload = {"count": entries, "window": 512, "size": OPERATION_BYTES}
        async with cluster_of(size, snapshot_every=10 * entries, **settings) as processes:
            leader = await processes.leader()
            await leader.request("throughput", workload=workload)
            index = await leader.request("barrier", timeout_ms=10_000)
            member = processes.all[-1]
            await member.request("barrier", timeout_ms=10_000)
            await member.kill()
            start_time = time.perf_counter()
            await member.start()
            started = time.perf_counter() - start_time
            while True:
                status = await member.request("status")
                if status["ready"] and status["applied"] >= index:
                    break
                await asyncio.sleep(0.005)
            whole = time.perf_counter() - start_time
            path = Path(member.options["data_dir"]) / "journal"
            results[f"of_{size}"] = {
                "listening_s": round(started, 3),
                "applied_and_ready_s": round(whole, 3),
                "cpu_s": round(await member.request("cpu"), 2),
                "journal_bytes": sum(one.stat().st_size for one in path.iterdir()),
            }
    return results


async def run_idle(seconds: float = 10.0, **settings: Any) -> dict[str, Any]:
    """Measure each idle member's CPU usage, as a percentage of one core."""
    async with cluster_of(SIZE, **settings) as processes:
        leader = await processes.leader()
        await asyncio.sleep(2)
        ordered = [leader, *(process for process in processes.all if process is not leader)]
        before = [await process.request("cpu") for process in ordered]
        await asyncio.sleep(seconds)
        after = [await process.request("cpu") for process in ordered]
    percent = [round((b - a) / seconds * 100, 2) for a, b in zip(before, after, strict=True)]
    return {"leader_percent": percent[0], "followers_percent": percent[1:], "seconds": seconds}


async def run_catch_up(entries: int = 100_000, **settings: Any) -> dict[str, Any]:
    """Measure how long a follower takes to fetch `entries` entries that no snapshot covers."""
    async with cluster_of(SIZE, snapshot_every=10 * entries, **settings) as processes:
        leader = await processes.leader()
        follower = next(process for process in processes.all if process is not leader)
        await follower.kill()
        workload = {"count": entries, "window": 512, "size": OPERATION_BYTES}
        await leader.request("throughput", workload=workload)
        before = await leader.request("status")
        await follower.start()
        start_time = time.perf_counter()
        while True:
            status = await follower.request("status")
            if status["applied"] >= before["applied"]:
                break
            await asyncio.sleep(0.005)
        elapsed_s = round(time.perf_counter() - start_time, 2)
    return {"seconds": elapsed_s, "had_election": status["term"] != before["term"]}


async def write_rates(clients: int, sources: list[Path | None], **settings: Any) -> dict[str, Any]:
    """Return the median rates of two clusters that take turns, and the second's ratio to the first."""
    workload = {"count": 1_000 * min(clients, 4), "window": clients, "size": OPERATION_BYTES}
    runs: dict[str, list[list[int]]] = {"leader": [[], []], "follower": [[], []]}
    async with contextlib.AsyncExitStack() as stack:
        clusters = [
            await stack.enter_async_context(cluster_of(SIZE, source=source, **settings))
            for source in sources
        ]
        for _ in range(2 * REPETITIONS - 1):
            for number, processes in enumerate(clusters):
                leader = await processes.leader()
                follower = next(process for process in processes.all if process is not leader)
                for name, member in (("leader", leader), ("follower", follower)):
                    run = await member.request("throughput", workload=workload)
                    runs[name][number].append(run["per_s"])
    medians = {name: [statistics.median(one) for one in rates] for name, rates in runs.items()}
    return {
        name: {"per_s": [old, new], "ratio": round(new / old, 2)}
        for name, (old, new) in medians.items()
    }


async def run_beside_release(kills: int, **settings: Any) -> dict[str, Any]:
    """Measure the last release and this code. Each pair lists the release first."""
    from tests.e2e.upgrades import released
    from tests.releases.supported import RELEASES

    with tempfile.TemporaryDirectory(prefix="cube-bench-raft-") as directory:
        sources = [released(RELEASES[-1], Path(directory, "release")), None]
        return {
            "release": RELEASES[-1].version,
            "1_client": await write_rates(1, sources, **settings),
            "8_clients": await write_rates(8, sources, **settings),
            "failover": [await run_failover(kills, source=one, **settings) for one in sources],
            "catch_up": [await run_catch_up(source=one, **settings) for one in sources],
        }


def sync_cost() -> dict[str, float]:
    """Measure a 300-byte append plus fdatasync on the disk that holds the members' files."""
    times = []
    with tempfile.NamedTemporaryFile(prefix="cube-bench-raft-") as file:
        for _ in range(1_000):
            start_time = time.perf_counter()
            os.write(file.fileno(), bytes(300))
            os.fdatasync(file.fileno())
            times.append((time.perf_counter() - start_time) * 1000)
    return summary(times)


async def run_all(options: argparse.Namespace) -> dict[str, Any]:
    settings: dict[str, Any] = {"fsync": not options.no_fsync}
    for name in ("heartbeat_ms", "election_min_ms", "election_max_ms"):
        if getattr(options, name) is not None:
            settings[name] = getattr(options, name)
    runs: dict[str, Callable[[], Any]] = {
        "latency": lambda: run_latency(**settings),
        "throughput": lambda: run_throughput(**settings),
        "throughput_2k": lambda: run_throughput(size=2_000, **settings),
        "batches": lambda: run_batches(**settings),
        "restart": lambda: run_restart(**settings),
        "failover": lambda: run_failover(options.kills, **settings),
        "idle": lambda: run_idle(**settings),
    }
    if options.only == "release":
        runs = {"release": lambda: run_beside_release(options.kills, **settings)}
    cores = os.cpu_count() or 1
    results: dict[str, Any] = {
        "settings": dict(settings),
        "busy": options.busy,
        "append_and_fdatasync": sync_cost(),
    }
    async with busy_cores(cores if options.busy else 0):
        for name, run in runs.items():
            if options.only not in (None, name):
                continue
            if options.compare or options.plain:
                settings["has_tls"] = False
                results[f"{name}_plain"] = await run()
            if options.compare or not options.plain:
                settings["has_tls"] = True
                results[name] = await run()
    return results


RUNS = ("latency", "throughput", "throughput_2k", "batches", "failover", "idle", "restart")
OTHERS = ("etcd", "api")


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench raft", description=__doc__)
    parser.add_argument("--no-fsync", action="store_true")
    parser.add_argument("--busy", action="store_true")
    parser.add_argument("--plain", action="store_true", help="disable TLS")
    parser.add_argument("--compare", action="store_true", help="run without TLS, then with TLS")
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--only", choices=(*RUNS, *OTHERS, "release"))
    parser.add_argument("--heartbeat-ms", type=int)
    parser.add_argument("--election-min-ms", type=int)
    parser.add_argument("--election-max-ms", type=int)
    options = parser.parse_args(args)
    results = asyncio.run(run_all(options)) if options.only not in OTHERS else {}
    if options.only in (None, "etcd"):
        results["etcd"] = asyncio.run(etcd.compare(has_tls=not options.plain))
    if options.only in (None, "api"):
        results |= cluster.main(["--only", "api"])
    return results
