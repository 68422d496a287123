"""The faults of the failover campaign. Each one is aimed at one database, and is over on return."""

import contextlib
import os
import random
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from tests.e2e.harness import Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.data.databases import connect
from tests.faults.data.failovers import (
    DATA,
    FAILOVER_AFTER_S,
    LOST_AFTER_S,
    MAX_LOSS_S,
    STOP_TIMEOUT_S,
    TIMEOUT_S,
    Banks,
    seconds,
    volume_of,
)
from tests.faults.nemeses import CLOCK_STEP_MS_MAX, fill
from tests.faults.networked import TASK_LABEL
from tests.raft.disks import Disk

# A failover is required only if the copy was this much younger than max_loss. If the leader fails,
# its successor must assume that the home was alive until the election.
ELECTION_MARGIN_S = 8
LEASE_MARGIN_S = 2  # the leader waits this much longer than a lease and its stop_timeout
# A fault that need not cause a failover lasts this long after one would be due.
OUTAGE_MARGIN_S = 6
CHURN_S = 40  # long enough for several rounds
_CHURN = f"while :; do echo changed 1<> {DATA}/churn; done"

Failure = Callable[[Agent], contextlib.AbstractContextManager[None]]


@dataclass
class Strike:
    """One fault against the database `job`. `story` records the actions."""

    banks: Banks
    job: str
    rng: random.Random
    story: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        volume = self.banks.volume(self.job)
        self.home = self.banks.agent(volume["node_name"])
        self.standby = self.banks.agent(volume["standby"]["copy_node"])
        self.leader = self.banks.cluster.leader()
        self._failed_at = 0.0
        lease_s = LOST_AFTER_S[self.job] + STOP_TIMEOUT_S + LEASE_MARGIN_S
        self._due_s = max(FAILOVER_AFTER_S, lease_s)  # from the home's failure to the failover
        self.story.append(
            f"{self.job} on {self.home.name}, standby {self.standby.name},"
            f" leader {self.leader.name}"
        )

    def _record(self, what: str, agent: Agent) -> None:
        self.story.append(f"{what} {agent.name}")
        if agent is self.home:
            self._failed_at = time.time()

    def _disks(self, agent: Agent) -> tuple[Disk, Disk]:
        assert agent.disk is not None
        return self.banks.disks[agent.number], agent.disk

    # Failures, which last until the end of their `with` block

    @contextlib.contextmanager
    def power_cut(self, agent: Agent) -> Iterator[None]:
        cluster = self.banks.cluster
        self._record("power cut", agent)
        agent.signal(signal.SIGSTOP)  # so that it cannot report the disks' errors
        for disk in self._disks(agent):
            disk.cut_power()
        cluster.network.set_plugged(agent.number, False)
        agent.kill()
        cluster.network.crash(agent.number)
        yield
        cluster.network.set_plugged(agent.number, True)
        for disk in self._disks(agent):
            disk.restore_power()
        cluster.network.start_engine(agent.number)
        cluster.start(agent)

    @contextlib.contextmanager
    def partition(self, agent: Agent) -> Iterator[None]:
        hosts = self.banks.cluster.network
        self._record("partition", agent)
        hosts.heal()  # recreates the firewall chain, which a crash deletes
        for other in self.banks.cluster.agents:
            if other is not agent:
                hosts.cut(agent.number, other.number)
                hosts.cut(other.number, agent.number)
        yield
        hosts.heal()

    @contextlib.contextmanager
    def one_way_partition(self, agent: Agent) -> Iterator[None]:
        hosts, is_mute = self.banks.cluster.network, self.rng.random() < 0.5
        self._record("nothing from" if is_mute else "nothing to", agent)
        hosts.heal()
        for other in self.banks.cluster.agents:
            if other is not agent:
                source, target = (agent, other) if is_mute else (other, agent)
                hosts.cut(source.number, target.number)
        yield
        hosts.heal()

    @contextlib.contextmanager
    def sigkill(self, agent: Agent) -> Iterator[None]:
        self._record("SIGKILL", agent)
        agent.kill()
        yield
        self.banks.cluster.start(agent)

    @contextlib.contextmanager
    def sigstop(self, agent: Agent) -> Iterator[None]:
        self._record("SIGSTOP", agent)
        agent.signal(signal.SIGSTOP)
        yield
        agent.signal(signal.SIGCONT)

    @contextlib.contextmanager
    def full_disks(self, agent: Agent) -> Iterator[None]:
        self._record("full disks", agent)
        files = [disk.path / "ballast" for disk in self._disks(agent)]
        for file in files:
            free = os.statvfs(file.parent)
            with file.open("wb") as opened, contextlib.suppress(OSError):
                os.posix_fallocate(opened.fileno(), 0, free.f_bfree * free.f_frsize)
            fill(file.with_suffix(".rest"))
        yield
        for file in files:
            file.unlink()
            file.with_suffix(".rest").unlink(missing_ok=True)
            # Otherwise a later power cut would bring the files back.
            subprocess.run(["sync", file.parent], check=True)

    @contextlib.contextmanager
    def wrong_clock(self, agent: Agent) -> Iterator[None]:
        assert agent.clock is not None
        error_ms = self.rng.choice((-1, 1)) * self.rng.choice((4_000, 60_000, CLOCK_STEP_MS_MAX))
        self._record(f"clock {error_ms / 1000:+g} s", agent)
        agent.clock.step(error_ms)
        yield
        agent.clock.step(0)

    def any_failure(self, agent: Agent) -> contextlib.AbstractContextManager[None]:
        return self.rng.choice((self.power_cut, self.partition, self.sigkill, self.sigstop))(agent)

    # Waiting

    def pause(self, low_s: float, high_s: float) -> None:
        time.sleep(self.rng.uniform(low_s, high_s))

    def outlast_lease(self) -> None:
        time.sleep(self._due_s + OUTAGE_MARGIN_S)

    def _is_copy_recent(self) -> bool:
        volume = self.banks.volume(self.job, avoid=self.home)
        if volume["failover"]:
            return True
        age_s = self._failed_at - seconds(volume["standby"]["good_until"])
        return age_s < MAX_LOSS_S - ELECTION_MARGIN_S

    def expect_failover(self) -> None:
        """Wait until another host takes writes, unless the copy is too old to require that."""
        if not self._is_copy_recent():
            self.story.append("the copy is old")
            self.outlast_lease()
            return
        self.banks.wait_for_commits(self.job, avoid=self.home)
        self.story.append(f"writes again after {time.time() - self._failed_at:.0f} s")

    def approach_failover(self) -> None:
        """Wait until the failover has just begun, or until shortly before it is due."""

        def has_begun() -> bool:
            active = self.banks.active_failovers(avoid=self.home)
            return any(volume_of(self.job) in item["volumes"] for item in active) or bool(
                self.banks.volume(self.job, avoid=self.home)["failover"]
            )

        lead_s = self.rng.choice((0, self.rng.uniform(0, 3)))
        time.sleep(max(0, self._failed_at + self._due_s - (lead_s or 2) - time.time()))
        if not lead_s and self._is_copy_recent():
            wait_for("the failover begins", has_begun, TIMEOUT_S)

    def wait_for_round(self) -> None:
        """Wait until the standby has a new copy, and then until the next round is due."""

        def standby() -> Json:
            return dict(self.banks.volume(self.job)["standby"])

        before = standby()
        wait_for("a round ends", lambda: standby()["good_until"] != before["good_until"], TIMEOUT_S)
        due_in_s = seconds(standby()["good_until"]) + before["interval"] - time.time()
        time.sleep(min(max(0, due_in_s), before["interval"]))  # the home's clock may be wrong

    def provoke_freeze(self) -> None:
        """Keep a file changing until the database is frozen. Most rounds need no freeze."""
        label = f"{TASK_LABEL}={self.job}.db.0"
        with connect(self.banks.cluster.network.engine(self.home.number)) as client:
            [container] = client.containers(filters={"label": label})
            since = int(time.time())
            churn = client.exec_create(container, ["timeout", str(CHURN_S), "sh", "-c", _CHURN])
            client.exec_start(churn["Id"], detach=True)
            events = client.events(since, since + CHURN_S, {"event": "pause", "label": label})
            with contextlib.closing(events):
                assert next(events, None), "the database was not frozen"

    # Faults

    def home_fails(self, failure: Failure) -> None:
        self.pause(0, 3)
        with failure(self.home):
            self.expect_failover()

    def home_fails_briefly(self) -> None:
        with self.any_failure(self.home):
            self.pause(0, self._due_s)

    def home_is_impaired(self, failure: Failure) -> None:
        with failure(self.home):
            self.outlast_lease()

    def standby_is_full(self) -> None:
        """Let the copy age to either side of max_loss before the home fails."""
        with contextlib.ExitStack() as stack:
            with self.full_disks(self.standby):
                self.pause(10, MAX_LOSS_S + 5)
                stack.enter_context(self.any_failure(self.home))
            self.outlast_lease()

    def clock_is_wrong(self, agent: Agent) -> None:
        """Set a clock wrong during a round, and then fail the home."""
        with self.wrong_clock(agent):
            self.wait_for_round()
            self.pause(2, 4)
            with self.any_failure(self.home):
                self.expect_failover()

    def second_failure(self, agent: Agent) -> None:
        with self.any_failure(self.home):
            self.approach_failover()
            if agent is self.home:  # the home was the leader
                others = [one for one in self.banks.cluster.agents if one is not self.home]
                leader = (others[0].try_get("/v1/status") or {}).get("leader") or {}
                agent = next(
                    (one for one in others if one.address == leader.get("http")), others[0]
                )
            with self.rng.choice((self.power_cut, self.sigkill, self.sigstop))(agent):
                self.pause(1, 8)
            self.pause(3, 10)

    def home_returns(self) -> None:
        with self.any_failure(self.home):
            self.approach_failover()

    def home_fails_in_freeze(self) -> None:
        self.provoke_freeze()
        with self.any_failure(self.home):
            self.expect_failover()

    def home_fails_in_transfer(self) -> None:
        self.wait_for_round()
        self.pause(0, 1.5)
        with self.any_failure(self.home):
            self.expect_failover()

    def standby_loses_power_in_transfer(self) -> None:
        """Fail the home too before the standby is back, so that its disk's copy must be used."""
        self.wait_for_round()
        self.pause(0, 3)
        with contextlib.ExitStack() as stack:
            with self.power_cut(self.standby):
                stack.enter_context(self.sigkill(self.home))
            self.outlast_lease()


KINDS: dict[str, Callable[[Strike], None]] = {
    "power cut": lambda s: s.home_fails(s.power_cut),
    "partition": lambda s: s.home_fails(s.partition),
    "agent killed": lambda s: s.home_fails(s.sigkill),
    "agent stopped": lambda s: s.home_fails(s.sigstop),
    "brief failure": Strike.home_fails_briefly,
    "one-way partition": lambda s: s.home_is_impaired(s.one_way_partition),
    "home full": lambda s: s.home_is_impaired(s.full_disks),
    "standby full": Strike.standby_is_full,
    "home's clock": lambda s: s.clock_is_wrong(s.home),
    "standby's clock": lambda s: s.clock_is_wrong(s.standby),
    "leader's clock": lambda s: s.clock_is_wrong(s.leader),
    "target fails too": lambda s: s.second_failure(s.standby),
    "leader fails too": lambda s: s.second_failure(s.leader),
    "home returns": Strike.home_returns,
    "home in freeze": Strike.home_fails_in_freeze,
    "home in transfer": Strike.home_fails_in_transfer,
    "standby in transfer": Strike.standby_loses_power_in_transfer,
}


def choose(seed: int, number: int, kinds: list[str]) -> tuple[str, str, random.Random]:
    """Return the kind, the database and the random generator of a campaign's fault.

    Every kind occurs once before any is repeated.
    """
    cycle, position = divmod(number, len(kinds))
    kind = random.Random(f"{seed} cycle {cycle}").sample(kinds, len(kinds))[position]
    rng = random.Random(f"{seed} fault {number}")
    return kind, rng.choice(list(LOST_AFTER_S)), rng
