"""Deploy a project many times to three hosts, and check that their cost levels off. Requires root.

    scripts/bench deploys
    scripts/bench deploys --deploys 40

Every deploy builds a new image on the first host. The project has two sites, a volume with a
standby, and backups. The figures are the sums for all hosts, and those that are still growing in the
last quarter of the run count as failed.

An agent keeps a fixed number of events, request ids and log entries, which would take thousands of
deploys to reach. Cheap writes therefore fill these histories first.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import psutil

from cube.cluster.state_feed import EVENTS_KEPT
from tests.application.team import Team
from tests.faults.cluster import Agent
from tests.faults.networked import Networked, add_server, networked
from tests.faults.traffic.proxies import IMAGE, import_proxy
from tests.support.sites.rig import Site

SAMPLE_EVERY = 10  # deploys; a backup is made as often
LAYER_BYTES = 1 << 20
WRITERS = 24
GROWTH_MAX = 1.1  # of the last quarter's peak, relative to the peak before it
COMPOSE = """
name: shop
x-cube: {max_loss: 1m}
services:
  web:
    build: .
    command: [server, "80", web, abrupt]
    expose: [80]
    deploy: {replicas: 3, update_config: {parallelism: 3}}
    x-cube: {ingress: web.example.com, update: {min_healthy: 0s}}
  files:
    build: .
    command: [sh, -c, "cp /page /data; seq 10000; exec server 80 files abrupt"]
    expose: [80]
    volumes: ["data:/data"]
    x-cube: {ingress: files.example.com, update: {min_healthy: 0s}}
volumes: {data: {x-cube: {backup: 15m}}}
"""


def set_up(cluster: Networked) -> Team:
    team = Team(cluster, cluster.directory / "shop")
    repository = cluster.directory / "backups"
    repository.mkdir()
    team.checkout.mkdir()
    (team.checkout / "compose.yaml").write_text(COMPOSE)
    (team.checkout / "Dockerfile").write_text("FROM server\nCOPY page /page\nENV PAGE=/page\n")
    add_server(cluster.network.engine(1))
    for agent in cluster.agents:
        import_proxy(cluster.network.engine(agent.number))
    team.cube("secret", "set", "backup/password", stdin=os.urandom(16).hex())
    sites = (f"ingress_image={IMAGE}", "ingress_acme=off")
    team.cube("cluster", "settings", *sites, f"volume_repository={repository}")
    return team


def fill_histories(agent: Agent) -> None:
    def write(writer: int) -> None:
        headers = {"Content-Type": "application/json"}
        with contextlib.closing(agent.connection()) as connection:
            for number in range(writer, EVENTS_KEPT, WRITERS):
                body = json.dumps({"value": str(number)}).encode()
                status, answer, _ = connection.ask("PUT", f"/v1/secrets/s{writer}", body, headers)
                assert status < 300, answer

    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, range(WRITERS)))


def disk_kib(*arguments: Path | str) -> int:
    # du fails if a file vanishes meanwhile, but still prints the total.
    done = subprocess.run(["du", "-sckx", *arguments], capture_output=True, text=True, check=False)
    return int(done.stdout.split()[-2])


def usage(cluster: Networked, agent: Agent) -> dict[str, int]:
    process = psutil.Process(agent.pid)
    engine = cluster.network.engine_data(agent.number)
    ruleset = json.loads(cluster.run(agent.number, "nft", "-j", "list", "ruleset"))["nftables"]
    objects = [value for entry in ruleset for value in entry.values()]
    return {
        "agent MiB": process.memory_info().rss >> 20,
        "open files": process.num_fds(),
        "threads": process.num_threads(),
        "nft rules and elements": sum(1 + len(found.get("elem", ())) for found in objects),
        "state KiB": len(agent.read("/v1/raft/snapshot", "POST")) >> 10,
        "Raft MiB": disk_kib(agent.directory / "raft") >> 10,
        "blobs MiB": disk_kib(agent.directory / "blobs") >> 10,
        # The request log has a budget of its own, which depends on visitors instead of deploys.
        "other data KiB": disk_kib(
            agent.directory, "--exclude=raft", "--exclude=blobs", "--exclude=requests*"
        ),
        "images": len(cluster.run(agent.number, "docker", "images", "-aq").split()),
        "images MiB": disk_kib(engine, "--exclude=containers", "--exclude=volumes") >> 10,
        "task logs KiB": disk_kib(engine / "containers"),
        "volumes MiB": disk_kib(engine / "volumes") >> 10,
    }


def deploy(team: Team) -> None:
    (team.checkout / "page").write_bytes(os.urandom(LAYER_BYTES))
    team.cube("run", "--build", "--yes", "compose.yaml")
    for agent in team.cluster.agents:
        for name in ("web", "files"):
            site = Site(team.cluster, agent, f"{name}.example.com")
            team.cluster.wait_for(f"{name} answers", partial(is_served, site))


def is_served(site: Site) -> bool:
    response = site.try_ask()
    return response is not None and response[0] == 200


def is_growing(values: list[int]) -> bool:
    split = len(values) * 3 // 4
    return max(values[split:]) > GROWTH_MAX * max(values[:split])


def main(args: list[str]) -> dict[str, object]:
    parser = argparse.ArgumentParser(
        "scripts/bench deploys",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--deploys", type=int, default=200)
    options = parser.parse_args(args)
    if options.deploys < 4 * SAMPLE_EVERY:
        parser.error(f"--deploys must be at least {4 * SAMPLE_EVERY}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the hosts are removed
    Agent.timeout_s = 30
    samples: list[Counter[str]] = []
    with networked(3) as cluster, contextlib.redirect_stdout(sys.stderr):
        team = set_up(cluster)
        deploy(team)
        fill_histories(cluster.agents[0])
        for number in range(1, options.deploys + 1):
            deploy(team)
            if number % SAMPLE_EVERY:
                continue
            team.cube("volume", "backup", "shop")
            total: Counter[str] = Counter()
            for agent in cluster.agents:
                total.update(usage(cluster, agent))
            samples.append(total)
            print(time.strftime("%T"), f"after {number} deploys:", json.dumps(total))
        cluster.check_logs()
    series = {name: [sample[name] for sample in samples] for name in samples[0]}
    return {"failed": [name for name in series if is_growing(series[name])], "series": series}
