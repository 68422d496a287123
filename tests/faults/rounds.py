"""One round of fault testing: run clients, inject one fault, then check the invariants."""

import contextlib
import http.client
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.e2e.harness import Json, wait_for
from tests.faults import clocks
from tests.faults.cluster import Agent, FaultCluster
from tests.faults.lincheck import Operation, Read, Verdict, check
from tests.faults.nemeses import ALL, LARGE_JOB, Nemesis
from tests.faults.networks import Hosts, why_no_hosts
from tests.faults.registers import Workload, register
from tests.raft import disks
from tests.raft.disks import directory_for_disks

KEYS = 5
BEFORE_S = 0.5
FAULT_S = 3.0
AFTER_S = 1.0
# The timeout is generous to allow for loaded machines. Long test campaigns report the actual
# convergence time.
CONVERGE_S = 60.0
POLL_INTERVAL_S = 0.1
# The write timeout is shorter than the client timeout, so that clients receive and check an agent's
# 503 and 504 responses.
WRITE_TIMEOUT = "1s"


@contextlib.contextmanager
def on_hosts(count: int, *, is_bare: bool = False) -> Iterator[FaultCluster]:
    """Yield a cluster with one host per node, then clean it up.

    Unless `is_bare` is set, each host has a disk and a clock that can fail.
    """
    with directory_for_disks() as directory:
        if not is_bare:
            clocks.build(directory)
        cluster = FaultCluster(
            directory,
            Hosts(count),
            {"CUBE_CLUSTER_WRITE_TIMEOUT": WRITE_TIMEOUT},
            disks=not is_bare,
            clocks=None if is_bare else directory,
        )
        try:
            cluster.form(count)
            yield cluster
        finally:
            cluster.close()


def why_no_hosts_with_everything() -> str:
    """Return the reason why this machine cannot inject every kind of fault, or "" if it can."""
    reason = why_no_hosts() or clocks.why_no_clocks()
    if not reason:
        with directory_for_disks() as directory:
            reason = disks.why_unavailable(directory)
    return reason


@dataclass
class Result:
    seed: int
    nemesis: str
    story: list[str]
    counts: Counter[str]
    undecided: int
    converged_s: float  # seconds from the end of the fault until the cluster converged


class Watch:
    """A background monitor that polls every agent and records the leaders of each term."""

    def __init__(self, agents: list[Agent]) -> None:
        self.leaders: dict[int, set[str]] = {}
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._poll, args=(agent,), daemon=True) for agent in agents
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _poll(self, agent: Agent) -> None:
        while not self._stopped.wait(POLL_INTERVAL_S):
            status = agent.try_get("/v1/status")
            if status is not None and status["role"] == "leader":
                self.leaders.setdefault(status["term"], set()).add(status["node"]["name"])

    def check(self) -> None:
        for term, names in self.leaders.items():
            assert len(names) == 1, f"term {term} had several leaders: {sorted(names)}"

    @property
    def term_max(self) -> int:
        return max(self.leaders, default=0)


@dataclass
class Round:
    """A client workload with one injected fault. run() raises AssertionError if a check fails."""

    cluster: FaultCluster
    nemesis: str
    seed: int
    fault_s: float = FAULT_S
    keys: list[str] = field(init=False)

    def __post_init__(self) -> None:
        self.keys = [f"r{self.seed}-{number}" for number in range(KEYS)]

    def run(self) -> Result:
        nemesis = Nemesis(self.cluster, random.Random(self.seed), self.fault_s)
        workload = Workload(self.cluster, self.keys, self.seed)
        watch = Watch(self.cluster.agents)
        try:
            try:
                workload.start()
                watch.start()
                time.sleep(BEFORE_S)
                with ALL[self.nemesis](nemesis):
                    pass
                healed = time.monotonic()
                self._converge(watch.term_max)
                converged_s = time.monotonic() - healed
                time.sleep(AFTER_S)
            finally:
                workload.stop()
                watch.stop()
            self._converge(watch.term_max, is_quiet=True)
            self.cluster.check_alive()
            self.cluster.check_logs()
            watch.check()
            history = workload.history + final_reads(self.cluster.agents, self.keys)
            undecided = _check_history(history, workload)
            self._check_replicas_agree()
        except AssertionError as error:
            story = "; ".join(nemesis.story)
            raise AssertionError(
                f"seed {self.seed}, {self.nemesis} ({story}): {error}\n{self.cluster.logs()}"
            ) from None
        self._clear()
        return Result(
            self.seed, self.nemesis, nemesis.story, workload.counts, undecided, converged_s
        )

    def _converge(self, term_min: int, *, is_quiet: bool = False) -> None:
        """Wait until all nodes are ready, agree on the leader and term, and have caught up.

        Each node must have applied the entries that were committed at the time of the call. With
        `is_quiet`, all nodes must be at exactly the same index.
        """
        statuses: list[Json | None] = []
        commit_min = 0

        def agreed() -> bool:
            nonlocal commit_min
            statuses[:] = [agent.try_get("/v1/status") for agent in self.cluster.agents]
            good = [status for status in statuses if status is not None]
            commit_min = commit_min or max((s["commit_index"] for s in good), default=0)
            if len(good) < len(statuses) or not all(s["quorum"] and s["leader"] for s in good):
                return False
            logs = {(s["commit_index"], s["applied_index"]) for s in good}
            has_log = (
                len(logs) == 1 if is_quiet else min(applied for _, applied in logs) >= commit_min
            )
            leader_terms = {(s["leader"]["id"], s["term"]) for s in good}
            return (
                has_log
                and len(leader_terms) == 1
                and [s["role"] for s in good].count("leader") == 1
            )

        try:
            wait_for("all nodes agree on leader, term and log", agreed, CONVERGE_S)
        except AssertionError as error:
            raise AssertionError(f"{error}; last seen: {statuses}") from None
        term = statuses[0]["term"] if statuses[0] else 0
        assert term >= term_min, f"the term went back from {term_min} to {term}"
        for agent in self.cluster.agents:
            self.cluster.wait_ready(agent)

    def _check_replicas_agree(self) -> None:
        """Assert that nodes at the same log index return the same jobs."""

        def same() -> bool:
            views = set()
            for agent in self.cluster.agents:
                with contextlib.closing(agent.connection(10)) as connection:
                    status, body, sent = connection.ask("GET", "/v1/jobs?limit=1000")
                    assert status == 200, body
                    views.add((sent["X-Cube-Index"], json.dumps(body["items"])))
            indexes = {index for index, _ in views}
            assert len(views) == len(indexes), f"nodes differ at one index: {views}"
            return len(views) == 1

        wait_for("all nodes tell of the same jobs", same, CONVERGE_S)

    def _clear(self) -> None:
        """Delete this round's registers. Failures are ignored, as the next round uses new keys."""
        with contextlib.closing(self.cluster.agents[0].connection(10)) as connection:
            for key in [*self.keys, LARGE_JOB]:
                with contextlib.suppress(OSError, http.client.HTTPException):
                    connection.ask("DELETE", f"/v1/jobs/{key}")


def final_reads(agents: list[Agent], keys: list[str]) -> list[Operation]:
    """Read every register from every idle node, using both a consistent read and a local read.

    Adding these reads to the history reveals acknowledged writes that were lost.
    """
    found = []
    for agent in agents:
        with contextlib.closing(agent.connection(10)) as connection:
            for key in keys:
                for query in ("?consistent=1", ""):
                    call = time.monotonic()
                    status, body, _ = connection.ask("GET", f"/v1/jobs/{key}{query}")
                    assert status in (200, 404), f"final read of {key} at {agent.name}: {body}"
                    seen = Read(register(status, body))
                    found.append(Operation(-1, key, seen, call, time.monotonic()))
    return found


def _check_history(history: list[Operation], workload: Workload) -> int:
    """Assert that the history is linearizable, and return how many registers could not be verified."""
    wrong = workload.wrong
    assert not wrong, "\n".join(wrong[:5])
    findings = check(history)
    bad = [finding for finding in findings if finding.verdict is Verdict.BAD]
    assert not bad, "\n".join(f"{one.key} is not linearizable: {one.why}" for one in bad)
    assert workload.acknowledged() > 0, "nothing was acknowledged in this round"
    return sum(finding.verdict is Verdict.UNDECIDED for finding in findings)
