"""The scenario that the simulation runs for each random seed.

The scenario forms a cluster and then runs two rounds. In each round, users work while faults are
injected, the cluster converges, and an idle period follows.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

import msgspec

from tests.simulation.api import forget_apps
from tests.simulation.cluster import Cluster, Failure
from tests.simulation.convergence import unsettled
from tests.simulation.faults import Faults
from tests.simulation.operators import Operator
from tests.simulation.pace import WAKE_UP_S
from tests.simulation.users import User

SIZES = (3, 3, 3, 4, 5, 7)
STORM_S = (60.0, 400.0)
# Possible lengths of an idle period. For all but the shortest length, cron jobs and jobs that need
# leases are stopped first, because simulating them would dominate the run time.
QUIET_S = (3_600.0, 36_000.0, 86_400.0, 259_200.0)
# Time allowed for convergence after the last fault. It covers a few minutes of backoff, a lease
# expiry and a rollout.
SETTLE_S = 600.0
SETTLE_POLL_INTERVAL_S = 2.0


class RunResult(msgspec.Struct):
    """The result and statistics of one simulation run.

    `failure` describes the violation and is empty on success. `history` holds the most recent
    events.
    """

    seed: int
    nodes: int
    storm_s: float = 0.0  # all durations except cpu_s are in virtual time
    quiet_s: float = 0.0
    settled_s: float = 0.0  # longest time from the last fault to convergence
    cpu_s: float = 0.0
    events: int = 0
    entries: int = 0
    commands: int = 0
    tasks: int = 0  # number of task starts and exits
    # number of occurrences of each action and fault
    counts: Counter[str] = msgspec.field(default_factory=Counter)
    digest: str = ""
    failure: str = ""
    history: list[str] = msgspec.field(default_factory=list)


# A scenario's arguments are the cluster, the result to fill in, a source of randomness, the number
# of rounds, and whether to include idle periods.
Scenario = Callable[[Cluster, RunResult, random.Random, int, bool], Coroutine[Any, Any, None]]


def play(
    seed: int, rounds: int = 2, *, rests: bool = True, scenario: Scenario | None = None
) -> RunResult:
    """Run a scenario deterministically with the given random seed.

    `scenario` defaults to the one in this module. If `rests` is True, the run includes idle
    periods.
    """
    rng = random.Random(f"scenario/{seed}")
    cluster = Cluster(seed, rng.choice(SIZES))
    result = RunResult(seed, len(cluster.hosts))
    started_s = time.process_time()
    try:
        cluster.run((scenario or _run_scenario)(cluster, result, rng, rounds, rests))
    except Failure as failure:
        result.failure = str(failure)
    forget_apps()
    result.history = list(cluster.history)
    result.cpu_s = time.process_time() - started_s
    result.events = cluster.time.events
    result.entries = cluster.watch.checked
    result.tasks = cluster.touched
    result.digest = cluster.digest
    result.counts = cluster.counts
    result.counts["job: run by schedule"] = cluster.watch.schedules.runs
    return result


async def _run_scenario(
    cluster: Cluster, result: RunResult, rng: random.Random, rounds: int, rests: bool
) -> None:
    now_s = asyncio.get_running_loop().time
    await form(cluster)
    users = [User(cluster, f"user{n}") for n in range(rng.randint(1, 3))]
    operator = Operator(cluster, "operator")
    faults = Faults(cluster)
    for _ in range(rounds):
        started_s = now_s()
        await storm(users, operator, faults, rng)
        healed_s = now_s()
        await settle(cluster, users, healed_s + SETTLE_S)
        result.settled_s = max(result.settled_s, now_s() - healed_s)
        result.storm_s += now_s() - started_s
        result.commands = sum(len(user.acknowledged) for user in (*users, operator))
        if rests:
            quiet_s = rng.choice(QUIET_S)
            if quiet_s > QUIET_S[0]:
                for user in users:
                    await user.stop_busy()
                await settle(cluster, users, now_s() + SETTLE_S)
            result.quiet_s += await rest(cluster, quiet_s)
            await settle(cluster, users, now_s() + 30)


async def form(cluster: Cluster) -> None:
    """Start all agents and wait until they form one cluster."""
    for name in cluster.hosts:
        cluster.start(name)
    await settle(cluster, (), 120.0)


async def storm(
    users: Sequence[User],
    operator: Operator,
    faults: Faults,
    rng: random.Random,
    pause_s: tuple[float, float] = (5, 60),
) -> None:
    """Simulate users, the operator and faults for a while.

    Afterwards, repair all faults and wait for pending requests to finish.
    """
    people = (*users, operator)
    for person in people:
        person.is_leaving = False
    work = [asyncio.create_task(person.run(rng.uniform(*pause_s))) for person in people]
    fault_task = asyncio.create_task(faults.run(rng.choice((5.0, 20.0, 60.0))))
    await asyncio.sleep(rng.uniform(*STORM_S))
    fault_task.cancel()
    await asyncio.wait((fault_task,))
    faults.heal()
    for person in people:
        person.is_leaving = True
    try:
        async with asyncio.timeout(SETTLE_S):
            await asyncio.gather(*work)
    except TimeoutError:
        operator.cluster.fail("somebody asks for something in vain")
    await operator.reopen()


async def settle(cluster: Cluster, users: Sequence[User], until_s: float) -> None:
    """Wait until the cluster has converged and makes no further changes.

    Fail if this has not happened by the time `until_s`.
    """
    acted = -1
    while (problems := unsettled(cluster, users)) or acted != cluster.watch.acted:
        if asyncio.get_running_loop().time() > until_s:
            cluster.fail("it does not settle: " + ("; ".join(problems[:20]) or "the log goes on"))
        acted = cluster.watch.acted
        await asyncio.sleep(SETTLE_POLL_INTERVAL_S)


async def rest(cluster: Cluster, quiet_s: float) -> float:
    """Leave the cluster idle for a while and return the elapsed time.

    Check that only cron jobs change the cluster during that time.
    """
    nodes = [agent.node for agent in cluster.agents.values()]
    is_leased = any(node._worker_loop.wants_lease for node in nodes)
    has_schedule = any(job.cron and not job.stopped for job in cluster.watch.state.jobs.values())
    cluster.pace.rest(nodes, is_leased=is_leased)
    before = cluster.touched, cluster.watch.acted
    await asyncio.sleep(quiet_s)
    after = cluster.touched, cluster.watch.acted
    if after != before and not has_schedule:
        cluster.fail(f"(tasks touched, log entries) went from {before} to {after} in quiet hours")
    cluster.pace.wake()
    await asyncio.sleep(WAKE_UP_S)
    cluster.pace.expect(nodes)
    return quiet_s + WAKE_UP_S
