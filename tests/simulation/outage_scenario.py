"""A scenario that compares Cube's forecast and alarms with what an outside observer sees.

The observer decides whether a group serves from the containers that run on reachable hosts, never
from Cube's state. It gets its messages from the production notify loop, and reads the output of
the real `cube status`. tests/faults/observer.py judges each round.
"""

import asyncio
import contextlib
import json
import random
from collections import Counter
from collections.abc import Callable, Iterator

from cube.jobfile.read import parse_tree
from cube.model.commands import AddNotifyTarget, OwnSecret
from cube.model.errors import Unavailable
from cube.model.notifications import SendError, SendFailure
from cube.ports.notify import Message
from tests.fakes.sender import FakeSender
from tests.faults.observer import OUTAGE_S, Probe, Round, Service, judge
from tests.simulation import outage_faults, outage_jobs
from tests.simulation.api import NO_BODY, cube_status
from tests.simulation.cluster import CLIENT_HOST, Cluster
from tests.simulation.failover_oracle import Oracle, Promise, true_ms
from tests.simulation.failover_scenario import DatabaseOwner
from tests.simulation.host import STARTUP_MS, Host
from tests.simulation.outage_jobs import Tree
from tests.simulation.scenario import RunResult, form
from tests.simulation.users import REQUEST_TIMEOUT_S

SIZES = (2, 3, 3, 4)
PROBE_S = 1.0
FIT_S = 12.0  # a new job that does not run by then is removed, before it can raise an alarm
FAULT_S = 90.0
LOST_HOST_S = 110.0  # longer than any job here needs to come back
LONG_FULL_DISK_S = 330.0  # outlasts the leader's patience with a node that cannot write its log
AFTER_PROMISE_S = 35.0  # a host stays lost for this long after the last promised return
ERROR_S_MAX = 10.0  # the allowed error of a promised time
HARMLESS_S = 80.0  # longer than any delay of an alarm about tasks or nodes
HARMLESS_SHARE = 0.25
PAUSE_S = 8.0  # the longest pause of a host that must raise no alarm
RECOVERY_S = 900.0  # covers the backoff of failed tasks, and the delay of a repeated all-clear


class Webhook(FakeSender):
    """One host's way to the observer's webhook receiver."""

    def __init__(self, observer: Observer, host: Host) -> None:
        super().__init__()
        self._observer, self._host = observer, host

    async def send(self, target: str, message: Message) -> SendFailure | None:
        cluster = self._observer.cluster
        if not self._observer.reaches(self._host):
            return SendFailure(SendError.UNREACHABLE)
        cluster.note(f"{self._host.name} notifies: {message.body!r}")
        cluster.counts["notifications"] += 1
        paragraphs = filter(self._observer.is_news, message.body.split("\n\n"))
        self._observer.seen.messages += [(cluster.time.now_s, text) for text in paragraphs]
        return None


class Observer:
    """A client outside the cluster. `seen` holds its observations in the current round."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.seen = Round([])
        self.handicapped: set[str] = set()  # volumes whose standby may lack the image or the room

    def is_news(self, report: str) -> bool:
        """Return False for a report about a standby that may have a problem without any fault."""
        return not any(f"standby of volume {name}" in report for name in self.handicapped)

    def reaches(self, host: Host) -> bool:
        return (CLIENT_HOST, host.name) not in self.cluster.network.cut

    def serving(self) -> Iterator[tuple[str, str, float]]:
        """Yield `JOB.GROUP`, the host and the start time of each task that would answer."""
        for host in filter(self.reaches, self.cluster.hosts.values()):
            for attempt in host.running().values():
                if host.clock.now_ms() - attempt.seen.started_at_ms >= STARTUP_MS:
                    started_s = (attempt.seen.started_at_ms - true_ms(0)) / 1000
                    yield attempt.launch.task_name.rpartition(".")[0], host.name, started_s

    async def watch(self, duration_s: float, is_over: Callable[[], bool] = bool) -> None:
        """Probe every service, and run `cube status` when one has been down for a minute."""
        time = self.cluster.time
        until_s = time.now_s + duration_s
        while time.now_s < until_s and not is_over():
            serving, is_due = list(self.serving()), False
            for service in self.seen.services:
                found = [one for one in serving if one[0] == f"{service.job}.{service.group}"]
                service.nodes.update(host for _, host, _ in found)
                started_s = min((started_s for _, _, started_s in found), default=None)
                service.probes.append(Probe(time.now_s, started_s))
                if not found:
                    is_due |= 0 <= service.outages()[-1].length_s - OUTAGE_S + PROBE_S < PROBE_S
            if is_due:
                await self.read_status()
            await asyncio.sleep(PROBE_S)

    async def read_status(self) -> list[str]:
        """Run `cube status` on a random node that answers, and return its lines about problems."""
        cluster = self.cluster
        names = [name for name in sorted(cluster.agents) if self.reaches(cluster.hosts[name])]
        name = cluster.rng.choice(names)
        text = await cluster.ask(name, lambda agent: cube_status(agent.served), REQUEST_TIMEOUT_S)
        lines = [line for line in text.splitlines() if line.startswith("! ") and self.is_news(line)]
        self.seen.statuses.append((cluster.time.now_s, "\n".join(lines)))
        cluster.note(f"cube status on {name}: {lines}")
        return lines


class Team(DatabaseOwner):
    """The people who deploy the jobs, and cause the harmless events."""

    def __init__(self, cluster: Cluster, oracle: Oracle, observer: Observer) -> None:
        super().__init__(cluster, oracle)
        self.observer = observer
        self.jobs: dict[str, Tree] = {}
        self._made = 0
        for host in cluster.hosts.values():
            host.tasks.digests[outage_jobs.COMMON_IMAGE] = f"sha256:{0:064x}"

    def missing(self) -> list[str]:
        """Return the groups that have fewer or more serving tasks than their job file asks for."""
        serving = Counter(name for name, _, _ in self.observer.serving())
        wanted = Counter[str]()
        for name, job in self.jobs.items():
            for key, group in job["groups"].items():
                wanted[f"{name}.{key}"] = group.get("count", 1)
                if job["type"] == "system":
                    wanted[f"{name}.{key}"] = len(group["placement"]["constraints"][0]["value"])
        return sorted((wanted - serving) + (serving - wanted))

    async def set_up(self) -> None:
        url = OwnSecret("notify/observer", bytes(60), 10, bytes(32))
        await self._propose(AddNotifyTarget("observer", url, "json"))
        await self.ask("PUT", "/v1/cluster/settings", {"preemption": self.rng.random() < 0.4})

    async def add_jobs(self, count: int) -> bool:
        """Deploy random jobs, and remove those that do not fit. Return True if nothing could fail."""
        hosts, is_ordinary = self.cluster.hosts, True
        for _ in range(count):
            self._made += 1
            # A job does not depend on the number of requests that were made before it.
            rng = random.Random(f"job/{self.cluster.seed}/{self._made}")
            job, without_image = outage_jobs.make(rng, self._made, sorted(hosts))
            name = job["name"]
            for host in hosts.values():
                if without_image is None:
                    host.tasks.digests[name] = f"sha256:{self._made:064x}"
                elif host.name in without_image:
                    host.missing_images |= {name}
                else:
                    host.tasks.images.pull(name, "")  # as if it had been built there
            for volume in job.get("volumes", {}):
                spec = parse_tree(job)
                if without_image or "resources" in job["groups"]["g"]:
                    self.observer.handicapped.add(volume)
                bound_s = await self._printed_bound_s(spec) if spec.has_max_loss else None
                self._oracle.promises[volume] = Promise(False, bound_s)
            await self._run(job)
            await self.observer.watch(FIT_S, lambda: not self.missing())
            is_ordinary &= not (without_image or self.missing())
            if self.missing():
                await self._remove(name)
                await self.observer.watch(RECOVERY_S, lambda: not self.missing())
        return is_ordinary

    async def remove_displaced(self) -> None:
        """Remove the large jobs that are down, because one of a higher priority may have their room."""
        for name, key in (one.split(".") for one in self.missing()):
            if name in self.jobs and "resources" in self.jobs[name]["groups"][key]:
                self.cluster.counts["job: displaced for good"] += 1
                await self._remove(name)

    async def _remove(self, name: str) -> None:
        del self.jobs[name]
        await self.ask("DELETE", f"/v1/jobs/{name}")

    async def _run(self, job: Tree) -> None:
        self.cluster.note(f"run {json.dumps(job)}")
        self.jobs[job["name"]] = job
        await self.ask("POST", "/v1/jobs", job)

    async def read_forecast(self, host: Host) -> Tree:
        name = self.rng.choice(sorted(self.cluster.hosts))
        _, body = await self.cluster.ask(
            name, lambda agent: agent.served.ask("GET", "/v1/forecast", NO_BODY, "key"), 60.0
        )
        forecast: Tree = next(one for one in json.loads(body)["hosts"] if one["node"] == host.name)
        self.cluster.note(f"forecast: {json.dumps(forecast)}")
        return forecast

    # Harmless events

    async def nothing(self, _host: Host) -> None: ...

    async def update(self, _host: Host) -> None:
        for job in self.jobs.values():
            if job["groups"]["g"].get("docker") == {"pull": "missing"}:
                continue  # the rollout fails if it comes to a host that lacks the image
            for group in job["groups"].values():
                group["env"] = {"VERSION": str(self.rng.random())}
            await self._run(job)

    async def slow_deploy(self, _host: Host) -> None:
        self._made += 1
        group = {**outage_jobs.plain_group(), "env": {"FAKE_PREPARE_BLOCK_MS": "70000"}}
        await self._run({"name": f"slow-{self._made}", "type": "service", "groups": {"g": group}})

    async def scaling(self, _host: Host) -> None:
        for name, job in self.jobs.items():
            if name.startswith(("single", "replicas", "constrained")):
                count = job["groups"]["g"]["count"] = self.rng.randint(1, 3)
                await self.ask("POST", f"/v1/jobs/{name}/scale", {"group": "g", "count": count})

    async def agent_restart(self, host: Host) -> None:
        with contextlib.suppress(Unavailable):
            await self.cluster.ask(host.name, lambda agent: agent.end(), 5.0)
        with outage_faults.agent(self.cluster, host):
            await self.observer.watch(self.rng.uniform(1, 6))

    async def host_pause(self, host: Host) -> None:
        loop = self.cluster.network.loops[host.name]
        with outage_faults.link(self.cluster, host):
            loop.pause()
            await self.observer.watch(PAUSE_S)
            loop.resume()

    async def engine_restart(self, host: Host) -> None:
        fault = self.rng.choice((outage_faults.engine, outage_faults.engine_with_live_restore))
        with fault(self.cluster, host):
            await self.observer.watch(self.rng.uniform(1, 8))


HARMLESS = (
    Team.nothing, Team.update, Team.slow_deploy, Team.scaling, Team.agent_restart,
    Team.engine_restart, Team.host_pause,
)  # fmt: skip


async def run_outage_scenario(
    cluster: Cluster, result: RunResult, rng: random.Random, rounds: int, _rests: bool
) -> None:
    """Run the scenario. Each round adds jobs to those of the rounds before."""
    oracle = cluster.volumes = Oracle(cluster)
    observer = Observer(cluster)
    cluster.resize(rng.choice(SIZES))
    result.nodes = len(cluster.hosts)
    for host in cluster.hosts.values():
        host.sender = Webhook(observer, host)
    cluster.pace.watch_engines()
    await form(cluster)
    team = Team(cluster, oracle, observer)
    await team.set_up()
    for number in range(rounds):
        await _deploy(team, rng, rng.randint(1, 2) if number else rng.randint(3, 6))
        await _play_round(team, rng)
        result.storm_s, result.commands = cluster.time.now_s, len(team.acknowledged)


async def _deploy(team: Team, rng: random.Random, count: int) -> None:
    """Begin a round with new jobs, and let their rollouts end and their standbys get a copy."""
    seen = team.observer.seen = Round([])
    is_ordinary = await team.add_jobs(count)
    await team.observer.watch(rng.uniform(12, 20))
    if not is_ordinary:
        await _recover(team)
        seen.messages.clear()
    seen.services = [Service(name, key) for name, job in team.jobs.items() for key in job["groups"]]
    await team.observer.watch(PROBE_S)


async def _play_round(team: Team, rng: random.Random) -> None:
    cluster, observer, seen = team.cluster, team.observer, team.observer.seen
    host = rng.choice(list(cluster.hosts.values()))
    seen.is_harmless = rng.random() < HARMLESS_SHARE
    fault, event = rng.choice(outage_faults.FAULTS), rng.choice(HARMLESS)
    what = (event if seen.is_harmless else fault).__name__.replace("_", " ")
    duration_s = LONG_FULL_DISK_S if what == "disk" and rng.random() < 0.3 else FAULT_S
    promised_s = {}
    if what == "host":
        seen.forecast = await team.read_forecast(host)
        promised_s = {
            (job["job"], group["group"]): (group.get("back_after_ms") or 0) / 1000
            for job in seen.forecast["jobs"]
            for group in job["groups"]
        }
        duration_s = max(LOST_HOST_S, max(promised_s.values(), default=0) + AFTER_PROMISE_S)
    cluster.note(f"{what}: {host.name}")
    seen.fault_s = cluster.time.now_s
    if seen.is_harmless:
        await event(team, host)
        await observer.watch(HARMLESS_S)
    else:
        with fault(cluster, host):
            await observer.watch(duration_s)
    cluster.note(f"over: {what}")
    seen.healed_s = cluster.time.now_s
    await _recover(team)
    broken, counts = judge(seen)
    broken += _mistimed(seen, promised_s)
    kind = "harmless" if seen.is_harmless else "fault"
    cluster.counts.update([f"{kind}: {what}", f"rounds: {len(cluster.hosts)} hosts", "rounds"])
    cluster.counts.update({f"checked: {name}": count for name, count in counts.items()})
    if broken:
        cluster.fail(f"{what} on {host.name}: " + "; ".join(broken))
        await asyncio.Event().wait()


def _mistimed(seen: Round, promised_s: dict[tuple[str, str], float]) -> Iterator[str]:
    """Check the promised times in both directions, and more strictly than real hosts allow."""
    for service in seen.services:
        if due_s := promised_s.get((service.job, service.group)):
            ends = [one.ended_s for one in service.outages() if one.ended_s < seen.healed_s]
            back_s = max(ends, default=seen.fault_s) - seen.fault_s
            if abs(back_s - due_s) > ERROR_S_MAX:
                yield f"{service.job}.{service.group} took {back_s:.0f} s, not {due_s:.0f} s"


async def _recover(team: Team) -> None:
    """Wait until all tasks serve, every alarm has had its all-clear, and `cube status` is clean."""
    observer, time = team.observer, team.cluster.time
    until_s = time.now_s + RECOVERY_S
    while True:
        await team.acknowledge()
        left = team.missing() or sorted(observer.seen.unresolved()) or await observer.read_status()
        if not left:
            return
        if time.now_s > until_s - RECOVERY_S / 2 and team.cluster.watch.state.settings.preemption:
            await team.remove_displaced()
        if time.now_s > until_s:
            team.cluster.fail(f"no recovery or no all-clear: {left}")
        await observer.watch(5.0)
