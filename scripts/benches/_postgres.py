"""Measure a streaming standby under pgbench. See `scripts/bench volumes --help`."""

import json
import re
import statistics
import time
from typing import Any

from tests.application.base_images import POSTGRES
from tests.faults.data.databases import connect
from tests.faults.data.postgres import VOLUME, Bank

MB_PER_SCALE = 15  # the size of pgbench's tables
LOAD_S = 15
OUTAGES = 3
# PostgreSQL's synchronous replication, as its manual sets it up.
_BY_HAND = (
    "pg_basebackup -d 'host=db.bank user=bank password=secret application_name=by_hand' "
    "-D /tmp/copy -R -c fast && exec postgres -D /tmp/copy"
)


def _pgbench(bank: Bank, *arguments: str) -> str:
    return bank.team.cube("exec", "bank.db.0", "--", "pgbench", "-U", "bank", *arguments, "bank")


def _commits_per_s(bank: Bank) -> float:
    bank.sql("checkpoint")
    output = _pgbench(bank, "-n", "--client=4", f"--time={LOAD_S}")
    return round(float(re.findall(r"tps = ([\d.]+)", output)[0]), 1)


def _by_hand(bank: Bank) -> float:
    team = bank.team
    allow = 'echo "host replication bank all scram-sha-256" >>"$PGDATA/pg_hba.conf"'
    team.cube("exec", "bank.db.0", "--", "sh", "-c", allow)
    bank.sql("select pg_reload_conf()")
    replica = {
        "image": POSTGRES,
        "user": "postgres",
        "entrypoint": ["sh", "-c", _BY_HAND],
        "networks": ["bank"],
        "deploy": {
            "placement": {"constraints": [f"node.hostname != {bank.volume()['node_name']}"]}
        },
    }
    networks = {"bank": {"name": "bank_default", "external": True}}
    project = {"name": "by-hand", "services": {"replica": replica}, "networks": networks}
    (team.checkout / "by-hand.yaml").write_text(json.dumps(project))
    team.cube("run", "--detach", "by-hand.yaml")
    streaming = "select count(*) from pg_stat_replication where replay_lsn = pg_current_wal_lsn()"
    bank.wait("the replica streams", lambda: bank.sql(streaming) == "1")
    bank.sql("alter system set synchronous_standby_names = by_hand", "select pg_reload_conf()")
    bank.wait(
        "commits wait", lambda: bank.sql("select sync_state from pg_stat_replication") == "sync"
    )
    rate = _commits_per_s(bank)
    bank.sql("alter system reset synchronous_standby_names", "select pg_reload_conf()")
    team.cube("rm", "--yes", "by-hand")
    return rate


def _outages_s(bank: Bank) -> tuple[list[float], list[float]]:
    """Return the longest gaps between commits in swaps and in failovers, in seconds."""
    swaps, failovers = [], []
    with bank.writing():
        for _ in range(OUTAGES):
            _, target, _ = bank.wait_until_in_sync()
            _pgbench(
                bank, "-n", "--client=4", "--time=3"
            )  # leaves pages to write and WAL to replay
            began = time.monotonic()
            bank.team.cube("volume", "move", VOLUME, target.name)
            bank.wait_for_commit()
            swaps.append(round(bank.longest_gap_s(began), 1))
            home, _, _ = bank.wait_until_in_sync()
            _pgbench(bank, "-n", "--client=4", "--time=3")
            began = time.monotonic()
            bank.pull_plug(home)
            bank.wait_for_commit()
            failovers.append(round(bank.longest_gap_s(began), 1))
            bank.power_on(home)
    return swaps, failovers


def _freezes(bank: Bank, since: int) -> int:
    count, cluster = 0, bank.team.cluster
    for agent in cluster.agents:
        with connect(cluster.network.engine(agent.number)) as engine:
            count += len(list(engine.events(since, int(time.time()), {"event": "pause"})))
    return count


def measure(bank: Bank, size_mb: int, pairs: int) -> dict[str, Any]:
    began = int(time.time())
    bank.deploy("off")
    bank.sql("select 1")
    for steps in ("dt", "g", "v", "p"):  # together, they would exceed a command's time limit
        _pgbench(bank, "-iq", f"-I{steps}", f"--scale={max(1, round(size_mb / MB_PER_SCALE))}")
    rates = []
    for _ in range(pairs):
        bank.deploy("off")
        bank.wait("no standby is left", lambda: bank.sql("select to_regrole('cube_standby')") == "")
        alone, by_hand = _commits_per_s(bank), _by_hand(bank)
        bank.deploy("1m")
        bank.wait_until_in_sync()
        rates.append({"alone": alone, "by_hand": by_hand, "cube": _commits_per_s(bank)})
    freezes = _freezes(bank, began)  # an engine forgets its events when its host dies
    swaps, failovers = _outages_s(bank)
    bank.check_ledger()
    return {
        "commits_per_s": rates,
        "ratio_to_by_hand": [round(one["cube"] / one["by_hand"], 2) for one in rates],
        "ratio_to_no_standby": [round(one["cube"] / one["alone"], 2) for one in rates],
        "freezes": freezes,
        "swap_s": swaps,
        "failover_s": failovers,
        "median_failover_s": statistics.median(failovers),
    }
