"""One round of the outage campaign: new hosts, a random mix of jobs, and an outside observer.

The observer is an HTTP client and a webhook receiver on a host of their own. The client enters
through the published ports of the hosts that the fault does not hit.
"""

import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.e2e.harness import ROOT, Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.data.databases import connect
from tests.faults.engines import HostsWithEngines
from tests.faults.networked import INTERFACE, SERVER, TASK_LABEL, Networked, add_server, ask
from tests.faults.networks import CLIENTS
from tests.faults.observer import LATENESS_S_MAX, OUTAGE_S, REPORT_S, TAIL_S, Probe, Round, Service
from tests.raft.disks import directory_for_disks
from tests.support.servers.receivers import Inbox, webhook

DISK_MIB = 4096  # in memory, and nearly empty
FIRST_PORT = 8100
PROBE_INTERVAL_S, PROBE_TIMEOUT_S = 0.5, 1.5
OBSERVE_S_MIN = 45  # longer than a lease, and than the wait for a dead engine
STATUS_INTERVAL_S = 8
TIMEOUT_S = 180
LEAK_FILE = "data/leak"  # a task exceeds its memory limit while this file is not empty
# The response names the process's start, and the data that it found. A start needs the disk.
_SERVE = (
    f"[ ! -s /{LEAK_FILE} ] || exec tail /dev/zero; set -e; mkdir -p $DATA; "
    "[ -s $DATA/id ] || cat /proc/sys/kernel/random/uuid >$DATA/id; "
    "date +%s >$DATA/start.$(date +%s); exec server 80 $(date +%s),$(cat $DATA/id)"
).replace("$", "$$")
_ENVIRONMENT = {
    "CUBE_DRIVERS_DOCKER_ENABLED": "on",
    "CUBE_NETWORK_INTERFACE": INTERFACE,
    "CUBE_NODE_MEMORY": "1GiB",
}
_VOLUME_OPTIONS: dict[str, Json] = {
    "volume": {},
    "standby": {"max_loss": "2m"},
    "automatic": {"max_loss": "1m"},
}
_SERVICE_KEYS: dict[str, Json] = {
    "single": {},
    "pair": {"deploy": {"replicas": 2}},
    "everywhere": {"deploy": {"mode": "global"}},
    "large": {"mem_limit": "700m", "deploy": {"resources": {"reservations": {"memory": "600m"}}}},
    "leased": {"x-cube": {"on_partition": "stop", "lost_after": "15s"}},
    "local": {"image": "local", "pull_policy": "never"},  # only one engine has the image
    "pushed": {"image": "pushed:1"},  # the cluster's own store has the image
}
JOB_KINDS = (*_SERVICE_KEYS, "large", *_VOLUME_OPTIONS)
# Each round has one of these, and its host is often the victim, because others seldom stay down.
BOUND_KINDS = ("pinned", "local", *_VOLUME_OPTIONS)
BOUND_VICTIM_SHARE = 0.7


def compose_file(name: str, kind: str, port: int, node: str, version: int = 1) -> str:
    service: Json = {
        "image": SERVER,
        "command": ["sh", "-c", _SERVE],
        "environment": {"DATA": "/data", "VERSION": str(version)},
        "ports": [f"{port}:80"],
        "restart": "unless-stopped",
        "stop_grace_period": "1s",
        "mem_limit": "32m",
        **_SERVICE_KEYS.get(kind, {}),
    }
    project: Json = {"name": name, "services": {"web": service}}
    if kind == "pinned":
        service["deploy"] = {"placement": {"constraints": [f"node.hostname == {node}"]}}
    if kind in _VOLUME_OPTIONS:
        service["volumes"] = ["data:/data"]
        project["volumes"] = {"data": {"x-cube": _VOLUME_OPTIONS[kind]}}
    if kind == "standby":
        project["x-cube"] = {"failover": "manual"}
    return json.dumps(project)


@dataclass
class Job:
    """A job with one service. `data_ids` are the identities of the data that the client has seen."""

    kind: str
    port: int
    pinned_to: str
    service: Service
    data_ids: set[str] = field(default_factory=set)

    @property
    def name(self) -> str:
        return self.service.job

    def down_for_s(self) -> float | None:
        """Return the length of the current outage, or None if the last request succeeded."""
        if self.service.probes and self.service.probes[-1].started_s is not None:
            return None
        outages = self.service.outages()
        return outages[-1].length_s if outages else 0.0


@dataclass
class Stage:
    """A cluster with its jobs. `victim` is the host that the fault hits, and `story` lists the steps."""

    cluster: Networked
    inbox: Inbox
    rng: random.Random
    jobs: list[Job] = field(default_factory=list)
    story: list[str] = field(default_factory=list)
    seen: Round = field(default_factory=lambda: Round([]))
    victim: Agent = field(init=False)

    @property
    def hosts(self) -> HostsWithEngines:
        return self.cluster.network

    @property
    def others(self) -> list[Agent]:
        return [agent for agent in self.cluster.agents if agent is not self.victim]

    def cube(self, *args: str, codes: tuple[int, ...] = (0,)) -> str:
        """Run a command on a host other than the victim, and return its output."""
        agent = self.rng.choice(self.others)
        variables = {
            "CUBE_ADDR": agent.address,
            "CUBE_DATA_DIR": str(self.cluster.agents[0].directory),
        }
        done = subprocess.run(
            self.hosts.wrap(agent.number, [sys.executable, "-m", "cube", *args]),
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
            env=os.environ | variables,
        )
        assert done.returncode in codes, f"cube {' '.join(args)}: {done.stdout}{done.stderr}"
        return done.stdout

    def deploy(self, job: Job, version: int = 1) -> None:
        file = self.cluster.directory / f"{job.name}.yaml"
        file.write_text(compose_file(job.name, job.kind, job.port, job.pinned_to, version))
        self.cube("run", "--detach", str(file))

    def containers(self, agent: Agent, job: Job | None = None, **options: Any) -> list[str]:
        """Return the ids of the task containers on a host, according to its engine."""
        with connect(self.hosts.engine(agent.number)) as client:
            found = client.containers(filters={"label": TASK_LABEL}, **options)
        prefix = f"{job.name}." if job else ""
        return [one["Id"] for one in found if one["Labels"][TASK_LABEL].startswith(prefix)]

    def set_up(self) -> None:
        """Deploy a random mix of jobs, wait until they serve, and choose the victim."""
        agents, rng = self.cluster.agents, self.rng
        self.victim = agents[-1]
        self.cube("notify", "add", "observer", f"json://{CLIENTS}:{self.inbox.port}")
        kinds = [rng.choice(BOUND_KINDS), *rng.sample(JOB_KINDS, rng.randint(2, 4))]
        for number, kind in enumerate(kinds):
            service = Service(f"{kind}{number}", "web")
            self.jobs.append(Job(kind, FIRST_PORT + number, rng.choice(agents).name, service))
        # Large tasks go first, so that everything fits.
        for job in sorted(self.jobs, key=lambda job: job.kind != "large"):
            self._provide_image(job)
            self.deploy(job)
        self.seen.services = [job.service for job in self.jobs]
        wait_for("the jobs are running", self._is_deployed, TIMEOUT_S)
        for job in self.jobs:
            job.service.nodes = {one.name for one in agents if self.containers(one, job)}
        targets = self.jobs[:1] if rng.random() < BOUND_VICTIM_SHARE else self.jobs
        name = rng.choice(sorted(name for job in targets for name in job.service.nodes))
        self.victim = next(agent for agent in agents if agent.name == name)
        places = (f"{job.name} on {'+'.join(sorted(job.service.nodes))}" for job in self.jobs)
        self.story += [*places, f"leader {self.cluster.leader().name}", f"victim {name}"]

    def _provide_image(self, job: Job) -> None:
        if job.kind not in ("local", "pushed"):
            return
        agent = self.rng.choice(self.others)
        with connect(self.hosts.engine(agent.number)) as client:
            client.tag(SERVER, job.kind, "1" if job.kind == "pushed" else "latest")
        if job.kind == "pushed":
            self.cluster.cube("image", "push", "pushed:1", at=agent.number)

    def _is_deployed(self) -> bool:
        agent = self.others[0]
        volumes = (agent.try_get("/v1/volumes") or {"items": []})["items"]
        copies = [one["standby"] for one in volumes if one["standby"]]
        wanted = sum(bool(_VOLUME_OPTIONS.get(job.kind)) for job in self.jobs)
        jobs = (agent.try_get("/v1/jobs") or {"items": []})["items"]
        groups = [group for job in jobs for group in job["groups"].values()]
        return (
            len(groups) == len(self.jobs)
            and all(group["running"] >= group["count"] for group in groups)
            and sum(copy["status"] == "ok" for copy in copies) == wanted
        )

    @contextlib.contextmanager
    def observed(self) -> Iterator[None]:
        """Run a client for each job, and record the notifications, until the end of the block."""
        is_over = threading.Event()

        def repeat(step: Callable[[], None]) -> None:
            while not is_over.wait(PROBE_INTERVAL_S):
                step()

        steps = [self._collect_messages, *(self._client(job) for job in self.jobs)]
        threads = [threading.Thread(target=repeat, args=(step,), daemon=True) for step in steps]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            is_over.set()
            for thread in threads:
                thread.join()

    def _collect_messages(self) -> None:
        new = self.inbox.messages[len(self.seen.messages) :]
        self.seen.messages += [(time.time(), body) for _, body in new]

    def _client(self, job: Job) -> Callable[[], None]:
        rng = random.Random(job.port)

        def request() -> None:
            started_s = None
            address = rng.choice(self.others).host
            with (
                contextlib.suppress(OSError),
                self.hosts.dial(address, job.port, PROBE_TIMEOUT_S) as connection,
            ):
                start, data_id = ask(connection, is_last=True)[0].split()[0].split(",")
                started_s = float(start) + 1  # `date` rounds down
                job.data_ids.add(data_id)
            job.service.probes.append(Probe(time.time(), started_s))

        return request

    def wait_until_served(self) -> None:
        wait_for(
            "the client is served by every job",
            lambda: all(job.down_for_s() is None for job in self.jobs),
            TIMEOUT_S,
        )

    def read_status(self) -> None:
        text = self.cube("status", codes=(0, 1))
        self.seen.statuses.append((time.time(), text))

    def observe_fault(self) -> None:
        """Wait until every service is either steady, or has been down long enough to be reported."""
        promised_ms = [
            group.get("back_after_ms") or 0
            for job in (self.seen.forecast or {"jobs": []})["jobs"]
            for group in job["groups"]
        ]
        due_s = max(promised_ms, default=0) / 1000 + LATENESS_S_MAX + TAIL_S

        def is_decided(job: Job) -> bool:
            if (down_s := job.down_for_s()) is not None:
                return down_s > REPORT_S and time.time() - self.seen.fault_s > due_s
            outages = job.service.outages()
            is_steady = not outages or time.time() - outages[-1].ended_s > TAIL_S
            return is_steady or time.time() - self.seen.fault_s > max(due_s, REPORT_S)

        def is_over() -> bool:
            read_s = self.seen.statuses[-1][0] if self.seen.statuses else 0
            lengths_s = [job.down_for_s() or 0 for job in self.jobs]
            is_due = any(OUTAGE_S - STATUS_INTERVAL_S < one < REPORT_S for one in lengths_s)
            if is_due and time.time() - read_s > STATUS_INTERVAL_S:
                self.read_status()
            return time.time() - self.seen.fault_s > OBSERVE_S_MIN and all(
                map(is_decided, self.jobs)
            )

        wait_for("the fault has had its effect", is_over, 2 * TIMEOUT_S + due_s)

    def wait_for_all_clear(self) -> None:
        """Acknowledge failovers as an operator would, and give Cube time to send its all-clears."""
        # The list waits for a forecast, which can take longer than one request of the harness may.
        listed = wait_for("the volumes are listed", lambda: self.others[0].try_get("/v1/volumes"))
        assert listed is not None
        for name in {one["name"] for one in listed["items"] if one["failover"]}:
            self.cube("volume", "ack", name)
        with contextlib.suppress(AssertionError):  # the verdict names what is missing
            wait_for("the all-clears", lambda: not self.seen.unresolved(), TIMEOUT_S)

    def replaced_data(self) -> list[str]:
        """Return the jobs whose volume was replaced by an empty one."""
        return [
            job.name for job in self.jobs if job.kind in _VOLUME_OPTIONS and len(job.data_ids) > 1
        ]

    def save(self, logs: Path) -> None:
        """Copy the agents' logs and the observations to a directory."""
        logs.mkdir(parents=True, exist_ok=True)
        for agent in self.cluster.agents:
            shutil.copy(agent.log, logs)
            views = {
                name: agent.try_get(f"/v1/{name}") for name in ("attention", "tasks", "volumes")
            }
            (logs / f"{agent.name}.json").write_text(json.dumps(views, indent=1))
        seen = self.seen
        lines = [
            (seen.fault_s, "the fault"),
            (seen.healed_s, "healed"),
            *seen.messages,
            *seen.statuses,
        ]
        lines += [
            (outage.began_s, f"{job.name} is down for {outage.length_s:.0f} s")
            for job in self.jobs
            for outage in job.service.outages()
        ]
        timeline = (
            f"{time.strftime('%T', time.gmtime(at_s))} {text}" for at_s, text in sorted(lines)
        )
        (logs / "observed").write_text("\n".join([json.dumps(seen.forecast), *timeline, ""]))


def disk_of(agent: Agent) -> Path:
    return agent.directory.parent


@contextlib.contextmanager
def stage(count: int, rng: random.Random, logs: Path) -> Iterator[Stage]:
    """Yield a new cluster of `count` hosts. Afterwards, save its logs in the directory `logs`."""
    with directory_for_disks() as directory, contextlib.ExitStack() as stack:
        hosts = HostsWithEngines(count, "--disk", str(DISK_MIB), "--no-live-restore")
        cluster = Networked(directory, hosts, _ENVIRONMENT)
        stack.callback(cluster.close)
        for number in range(1, count + 1):
            add_server(hosts.engine(number))
            (disk := directory / f"n{number}").mkdir()
            mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", str(disk)]
            subprocess.run(mount, check=True)
        with hosts.outside():
            inbox = stack.enter_context(webhook(CLIENTS))
        staged = Stage(cluster, inbox, rng)
        try:
            cluster.form(count)
            yield staged
        finally:
            staged.save(logs)
