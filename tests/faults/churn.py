"""Random membership churn: nodes join, die, restart and are removed while clients write.

A majority of the voters stays alive at all times. The cluster chooses its voters automatically.
"""

import contextlib
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.e2e.harness import Json
from tests.faults.cluster import Agent, FaultCluster
from tests.faults.lincheck import Operation, Verdict, Write, check
from tests.faults.networks import Loopback
from tests.faults.registers import Workload
from tests.faults.rounds import final_reads
from tests.raft.disks import directory_for_disks

INITIAL_NODES = 3
NODES_MIN, NODES_MAX = 3, 7  # These limits count dead members as well as live ones.
VOTERS_MAX = 5
# maximum pause between events; short enough that some events overlap with voter changes
PAUSE_S_MAX = 2.5
REPORTED_GAP_MIN_S = 0.7
POLL_INTERVAL_S = 0.02
_KINDS = {"join": 3, "death": 4, "return": 4, "removal": 2}
ENVIRONMENT = {
    "CUBE_CLUSTER_DEAD_VOTER_GRACE": "2s",
    "CUBE_CLUSTER_NODE_GRACE": "2s",
    "CUBE_CLUSTER_AGENT_GRACE": "0s",
}


@contextlib.contextmanager
def on_loopback() -> Iterator[FaultCluster]:
    """Yield a loopback cluster of INITIAL_NODES nodes.

    Dead nodes are marked down, and dead voters are replaced, after two seconds.
    """
    with directory_for_disks() as directory:
        cluster = FaultCluster(directory, Loopback(), ENVIRONMENT)
        try:
            cluster.form(INITIAL_NODES)
            yield cluster
        finally:
            cluster.close()


class LeaderWatch:
    """A background monitor that records the periods without a leader, and each leader's term."""

    def __init__(self, cluster: FaultCluster) -> None:
        self.leaderless: list[tuple[float, float]] = []
        self.terms: set[int] = set()
        self._cluster = cluster
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> LeaderWatch:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        last: Agent | None = None
        seen_at = time.monotonic()
        while not self._stopped.wait(POLL_INTERVAL_S):
            polled_at = time.monotonic()
            for agent in sorted(self._cluster.running(), key=lambda one: one is not last):
                status = agent.try_get("/v1/status", 0.5)
                if status is None or status["role"] != "leader" or not status["quorum"]:
                    continue
                if status["term"] not in self.terms:
                    # The period without a leader starts when the old leader was last seen and ends
                    # when the new leader is first seen.
                    self.terms.add(status["term"])
                    self.leaderless.append((seen_at, time.monotonic()))
                last, seen_at = agent, polled_at
                break

    def beyond(self, begin: float, end: float) -> float:
        """Return the number of seconds in this interval during which the cluster had a leader."""
        out = sum(max(0.0, min(end, b) - max(begin, a)) for a, b in self.leaderless)
        return max(0.0, end - begin - out)


@dataclass
class Churn:
    """A random sequence of membership changes. run() raises AssertionError if a check fails."""

    cluster: FaultCluster
    seed: int
    pause_s_max: float = PAUSE_S_MAX
    events: Counter[str] = field(default_factory=Counter)
    story: list[str] = field(default_factory=list)
    gaps_s: list[float] = field(default_factory=list)
    gaps_beyond_elections_s: list[float] = field(default_factory=list)
    elections: int = 0
    acknowledged: int = 0

    def __post_init__(self) -> None:
        self._rng = random.Random(self.seed)
        self._started_at = time.monotonic()
        self._removed: set[Agent] = set()

    def run(self, events: int) -> None:
        keys = [f"churn-{self.seed}-{number}" for number in range(8)]
        workload = Workload(self.cluster, keys, self.seed, members_change=True)
        watch = LeaderWatch(self.cluster)
        try:
            with watch:
                workload.start()
                for _ in range(events):
                    self._event()
                    time.sleep(self._rng.uniform(0.0, self.pause_s_max))
                for agent in self._dead():
                    self._return(agent)
                self._settle()
                self.cluster.check_logs()
        except AssertionError as error:
            raise AssertionError(f"seed {self.seed}: {error}\n{self.cluster.logs()}") from None
        finally:
            workload.stop()
            self._measure(workload.history, watch)
        assert not workload.wrong, workload.wrong[:5]
        history = workload.history + final_reads(self.cluster.running(), keys)
        bad = [one for one in check(history) if one.verdict is not Verdict.GOOD]
        assert not bad, [f"{one.key}: {one.verdict} {one.why}" for one in bad]

    # Membership events

    def _event(self) -> None:
        possible = {
            "join": len(self._members()) < NODES_MAX,
            "death": bool(self._killable()),
            "return": bool(self._dead()),
            "removal": bool(self._dead()) and len(self._members()) > NODES_MIN,
        }
        kinds = [kind for kind in _KINDS if possible[kind]]
        kind = self._rng.choices(kinds, [_KINDS[kind] for kind in kinds])[0]
        self.events[kind] += 1
        match kind:
            case "join":
                self._join()
            case "death":
                killable = self._killable()
                if killable:  # the voters may have changed since the check above
                    self._kill(self._rng.choice(killable))
            case "return":
                self._return(self._rng.choice(self._dead()))
            case _:
                self._remove(self._rng.choice(self._dead()))
        self.cluster.check_alive()

    def _join(self) -> None:
        agent = self.cluster.add()
        self._record("join", agent)
        self.cluster.start(agent, *self.cluster.running())
        self.cluster.wait_ready(agent)

    def _kill(self, agent: Agent) -> None:
        self._record("kill", agent)
        agent.kill()

    def _return(self, agent: Agent) -> None:
        self._record("return", agent)
        self.cluster.start(agent)
        self.cluster.wait_ready(agent)

    def _remove(self, agent: Agent) -> None:
        """Wait until the node is marked down and then remove it, as an operator would."""
        self._record("remove", agent)
        keys = (f"rm-{number}" for number in itertools.count())

        def is_removed() -> bool:
            through = self._rng.choice(self.cluster.running())
            listed = through.try_get("/v1/nodes?consistent=1", 5)
            if listed is None:
                return False
            node = next((n for n in listed["items"] if n["name"] == agent.name), None)
            if node is None:
                return True
            if node["status"] == "down":
                headers = {"Idempotency-Key": f"{next(keys)}-{node['id']}"}
                with contextlib.suppress(OSError), contextlib.closing(through.connection(10)) as to:
                    to.ask("DELETE", f"/v1/nodes/{node['id']}", None, headers)
            return False

        self.cluster.wait_for(f"{agent.name} is removed", is_removed)
        self._removed.add(agent)

    def _record(self, what: str, agent: Agent) -> None:
        self.story.append(f"{time.monotonic() - self._started_at:.2f} {what} {agent.name}")

    # Membership queries

    def _members(self) -> list[Agent]:
        return [agent for agent in self.cluster.agents if agent not in self._removed]

    def _dead(self) -> list[Agent]:
        return [agent for agent in self._members() if not agent.runs]

    def _killable(self) -> list[Agent]:
        """Return the agents that can be killed without losing quorum, even during a voter change."""
        voters = self._voters()
        live = {agent.name for agent in self.cluster.running()}

        def survives(agent: Agent) -> bool:
            left = len(voters & (live - {agent.name}))
            return left > len(voters) // 2 and len(live) > 2

        return [agent for agent in self.cluster.running() if survives(agent)]

    def _voters(self) -> set[str]:
        """Wait until the running nodes agree on the leader and voters, and return the voters' names."""
        found: set[str] = set()

        def agreed() -> bool:
            views = [agent.try_get("/v1/raft") for agent in self.cluster.running()]
            sets = {tuple(sorted(v["name"] for v in view["voters"])) for view in views if view}
            leaders = {(view["leader"] or {}).get("id") for view in views if view}
            found.clear()
            found.update(*sets)
            return (
                None not in views and len(sets) == 1 and len(leaders) == 1 and None not in leaders
            )

        self.cluster.wait_for("all agree who votes", agreed)
        return found

    def _settle(self) -> None:
        """Wait until all members are ready and the cluster has the expected number of voters."""
        members = self._members()
        most = min(len(members), VOTERS_MAX)
        target = most if most % 2 else most - 1
        for agent in members:
            self.cluster.wait_ready(agent)
        self.cluster.wait_for(f"{target} vote", lambda: len(self._voters()) == target)

        def all_listed() -> bool:
            for agent in members:
                listed: Json = agent.try_get("/v1/nodes") or {"items": []}
                if {(n["name"], n["status"]) for n in listed["items"]} != {
                    (one.name, "ready") for one in members
                }:
                    return False
            return True

        self.cluster.wait_for("every node lists every member, ready", all_listed)

    def _measure(self, history: list[Operation], watch: LeaderWatch) -> None:
        ends = sorted(one.end for one in history if isinstance(one.action, Write))
        self.acknowledged = len(ends)
        self.elections = len(watch.terms) - 1
        for begin, end in itertools.pairwise(ends):
            self.gaps_s.append(end - begin)
            self.gaps_beyond_elections_s.append(watch.beyond(begin, end))
            if end - begin > REPORTED_GAP_MIN_S:
                at = begin - self._started_at
                self.story.append(
                    f"{at:.2f} no write for {end - begin:.2f} s, "
                    f"of which somebody led for {self.gaps_beyond_elections_s[-1]:.2f} s"
                )
        self.story.sort(key=lambda line: float(line.split()[0]))
