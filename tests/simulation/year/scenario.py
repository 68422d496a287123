"""The year for one seed: events, the faults around them, and the recovery after each."""

import asyncio
import contextlib
import enum
import functools
import random
from collections.abc import Awaitable, Callable

from tests.simulation.cluster import Cluster
from tests.simulation.convergence import disagreements
from tests.simulation.failover_faults import ALL, GENERAL, HostFaults
from tests.simulation.scenario import RunResult, form, play
from tests.simulation.year.adapters import World, replace_adapters
from tests.simulation.year.checks import Observer, Protection
from tests.simulation.year.known import name_of_known
from tests.simulation.year.ledger import FAILOVER
from tests.simulation.year.project import DATABASES, Project
from tests.simulation.year.team import Action, Team, actions_for
from tests.simulation.year.terminal import Terminal

MONTHS = 12
EVENTS_PER_MONTH = 4
MONTH_MS = 365 * 86_400_000 // MONTHS
SIZES = (3, 3, 3, 3, 4)
POLL_S = 4.0
WATCH_S = 25.0  # how often the promise is checked during a storm
DOWN_S = 16.0  # a dead host stays off at least until Cube has noticed
COMEBACK_S = 60.0  # the guide: the project continues within a minute
CHANGE_S = 75.0  # how long a change may leave the project less protected while it takes effect
ADVICE_S = 25.0  # how often the team looks at `cube status` while something is wrong
DIG_AFTER_S = 180.0
RECOVERY_S = 900.0
REPLACED_SHARE = 0.15  # of the hosts that die in a drill
ONE_HOST_SHARE = 0.25  # of the seeds, whose project begins on a single host
ON_ONE_HOST = (
    Team.deploy_a_release,
    Team.back_up,
    Team.verify_the_backup,
    Team.restore_the_project,
    Team.restore_a_volume,
    Team.reboot,
)
DEPLOYS = (Team.deploy_a_release, Team.roll_back, Team.scale_the_workers)


class Weather(enum.Enum):
    """The faults around an event."""

    CALM = "in calm"
    DEATH = "with a host's death"
    STORM = "in a storm"


class Year:
    """One run. It goes on after a known fault, unless that is `wanted`."""

    def __init__(
        self, cluster: Cluster, terminal: Terminal, result: RunResult, wanted: str
    ) -> None:
        self._cluster = cluster
        self._result = result
        self._wanted = wanted
        self._world = cluster.volumes = World(cluster, self._violate)
        self._ledger = self._world.ledger
        self._observer = Observer(self._world, terminal)
        self._faults = HostFaults(cluster, self._world)
        self._team = Team(self._world, terminal, self._observer, self._faults)
        self._done: set[Action] = set()

    def _violate(self, what: str) -> None:
        if self._cluster.failures:
            return  # this may only be a consequence
        known = name_of_known(what)
        if known is None or known == self._wanted:
            self._cluster.fail(what)
        else:
            self._cluster.note(f"known fault: {what}")
            self._cluster.counts[f"known: {known}"] += 1

    async def live(self, rng: random.Random, months: int) -> None:
        size = len(self._cluster.hosts)
        alone = random.Random(f"year/{self._cluster.seed}/alone")
        is_alone = alone.random() < ONE_HOST_SHARE
        if is_alone:
            self._cluster.resize(1)
        await form(self._cluster)
        first = Project(
            has_line=rng.random() < 0.6 or is_alone,
            names_forum=rng.random() < 0.5,
            backs_up_uploads=rng.random() < 0.7,
            is_built=rng.random() < 0.6,
        )
        await self._team.set_up(first)
        if is_alone:
            await self._begin_on_one_host(alone, size)
        for month in range(1, months + 1):
            await self._skip_to_next_month()
            for number in range(EVENTS_PER_MONTH):
                self._team.rng = random.Random(f"year/{self._cluster.seed}/{month}/{number}")
                await self._event(month, self._team.rng)
            await self._require(self._disagreements, RECOVERY_S, "the nodes do not agree")

    async def _begin_on_one_host(self, rng: random.Random, size: int) -> None:
        """Spend a month on one host, and require that more hosts bring protection by themselves."""
        self._team.rng = rng
        await self._skip_to_next_month()
        for action in rng.choices(ON_ONE_HOST, k=EVENTS_PER_MONTH):
            self._ledger.event = _name(action)
            self._cluster.note(f"on one host: {_name(action)}")
            self._cluster.counts[f"on one host: {_name(action)}"] += 1
            await self._change(action, await self._observer.deployed())
            await self._recover()
        for _ in range(1, size):
            self._cluster.start(self._cluster.add_host())
        await self._require(self._disagreements, RECOVERY_S, "the new hosts do not join")
        await self._recover()

    async def _skip_to_next_month(self) -> None:
        self._cluster.note("a month passes")
        self._cluster.time.skipped_ms += MONTH_MS
        began_s = self._world.now_s
        self._observer.begin_month()

        async def missed_runs() -> list[str]:
            return ["clean"] * (self._world.served_s.get("clean", 0) < began_s)

        await self._require(missed_runs, CHANGE_S, "a scheduled service does not run")
        await self._recover()

    async def _event(self, month: int, rng: random.Random) -> None:
        project = await self._observer.deployed()
        actions = actions_for(project, self._done)
        [action] = rng.choices(list(actions), list(actions.values()))
        self._done.add(action)
        self._ledger.event = _name(action)
        weather = rng.choice(list(Weather))
        self._cluster.note(f"month {month}: {_name(action)} {weather.value}")
        self._cluster.counts.update([f"team: {_name(action)}", f"events: {weather.value}"])
        act = functools.partial(action, self._team, project)
        if weather is Weather.STORM:
            await self._storm(act, rng)
        elif weather is Weather.DEATH and action in DEPLOYS:
            await asyncio.gather(act(), self._drill(rng, delay_s=rng.uniform(0, 20)))
        else:
            await self._change(action, project)
            if weather is Weather.DEATH:
                await self._drill(rng)
        await self._team.finish_event()
        await self._recover()

    async def _change(self, action: Action, project: Project) -> None:
        """Act without faults, and require that no protection is lost without a question."""
        before = await self._observer.protection()
        self._team.was_asked = False
        self._team.failures.clear()
        self._ledger.left_alone.clear()
        await action(self._team, project)
        for output in self._team.failures:
            self._violate(f"{_name(action)}: a command fails without any fault: {output}")
        if self._team.was_asked:
            return
        # A file that says `backup: off` is its own answer, for that volume.
        is_answered = action is Team.switch_backups_of_uploads or not project.backs_up_uploads
        # Without the line, a standby may still be on its way out, as an earlier question agreed.
        had_line = project.has_line
        project = await self._observer.deployed()
        kept = set(project.data)
        backed_up = before.backed_up & kept
        before = Protection(before.promise, backed_up - {"uploads"} if is_answered else backed_up)
        await self._wait(self._observer.disorders, CHANGE_S)
        if project.has_line and before.promise.is_protected:
            await self._wait(self._lacks_protection, CHANGE_S)
        lost = list((await self._observer.protection()).lost_since(before))
        if had_line and project.has_line:
            lost += [
                f"the only standby of {name}" for name in sorted(self._ledger.left_alone & kept)
            ]
        self._cluster.counts["checked: a change without a question"] += 1
        for what in lost:
            self._violate(f"{_name(action)}: {what} is given up without a question")

    async def _lacks_protection(self) -> list[str]:
        promise = await self._observer.promise()
        return [] if promise.is_protected else [promise.verdict or "there is no verdict"]

    async def _drill(self, rng: random.Random, delay_s: float = 0.0) -> None:
        """Cut a host's power, and require that Cube keeps the promise that it made just before."""
        name = self._team.some_host()
        is_replaced = rng.random() < REPLACED_SHARE
        await asyncio.sleep(delay_s)
        data = (await self._observer.deployed()).data
        promise = await self._observer.promise()
        began_s = self._world.now_s
        rewinds = len(self._ledger.rewinds)

        async def outages() -> list[str]:
            # A rollback that overlaps the death may have removed a volume.
            mounted = (await self._observer.deployed()).data
            kept = [name for name in data if name in mounted]
            return self._observer.outages(kept, since_s=began_s + self._world.tick_s)

        with self._faults.inject(HostFaults.host_killed, name):
            await asyncio.sleep(DOWN_S)
            down = await self._wait(outages, COMEBACK_S - DOWN_S)
        if not promise.is_protected:
            return
        self._cluster.counts["checked: a promise against a dead host"] += 1
        if down:
            self._violate(f"shop was protected, but {', '.join(down)} stay down without {name}")
        for rewind in self._ledger.rewinds[rewinds:]:
            breach = promise.breach(rewind.name, rewind.span_s)
            if breach and rewind.cause == FAILOVER:
                self._violate(f"shop was protected, but the death of {name} cost {breach}")
        if is_replaced and not down:
            self._replace(name)

    def _replace(self, name: str) -> None:
        """Exchange a host for a new one, before its agent has had time to start."""
        self._cluster.counts["fault: host lost for good"] += 1
        self._cluster.take_away(name)
        self._ledger.on_host_lost(name)
        self._cluster.start(self._cluster.add_host())
        self._team.afterwards.append(f"node rm {name}")

    async def _storm(self, act: Callable[[], Awaitable[None]], rng: random.Random) -> None:
        """Act while up to three faults overlap, and keep checking what Cube promises."""

        async def fault(delay_s: float, duration_s: float, kind: int, name: str) -> None:
            await asyncio.sleep(delay_s)
            if kind >= len(ALL):
                await self._faults._begin(GENERAL[kind - len(ALL)])
                return
            with self._faults.inject(ALL[kind], name):
                await asyncio.sleep(duration_s)

        async def watch() -> None:
            while True:
                await asyncio.sleep(WATCH_S)
                await self._observer.promise()

        faults = [
            fault(
                rng.uniform(0, 20),
                100 * rng.random() ** 2,
                rng.randrange(len(ALL) + len(GENERAL)),
                self._team.some_host(),
            )
            for _ in range(rng.randint(1, 3))
        ]
        watching = asyncio.create_task(watch())
        await asyncio.gather(act(), *faults)
        watching.cancel()
        self._faults.heal()

    async def _recover(self) -> None:
        """Require that the project becomes healthy and protected, with only Cube's own advice."""
        observer = self._observer
        began_s = advised_s = self._world.now_s
        tried: set[str] = set()
        while problems := (
            await observer.disorders()
            or await observer.findings()
            or self._unsalvaged()
            or await observer.exposures()
        ):
            now_s = self._world.now_s
            if now_s > began_s + RECOVERY_S:
                self._cluster.fail(f"the project does not recover: {'; '.join(problems)}")
            if now_s >= advised_s + ADVICE_S:
                self._cluster.note(f"still wrong: {problems}")
                await self._team.follow_advice(tried, digs=now_s > began_s + DIG_AFTER_S)
                advised_s = self._world.now_s
            await asyncio.sleep(self._pause_s(began_s))
        self._result.settled_s = max(self._result.settled_s, self._world.now_s - began_s)
        self._ledger.end_consent()
        self._ledger.may_delete = False
        self._world.homes = {name: self._ledger.current[name].host.name for name in DATABASES}

    def _unsalvaged(self) -> list[str]:
        ledger = self._ledger
        ledger.salvageable.difference_update(ledger.current["uploads"].records)
        return [f"{len(ledger.salvageable)} uploads are not back"] * bool(ledger.salvageable)

    async def _disagreements(self) -> list[str]:
        return disagreements(self._cluster)

    async def _wait(
        self, problems: Callable[[], Awaitable[list[str]]], limit_s: float
    ) -> list[str]:
        """Wait until there are no problems, and return those that remain after the time limit."""
        began_s = self._world.now_s
        while (found := await problems()) and self._world.now_s < began_s + limit_s:
            left_s = began_s + limit_s - self._world.now_s
            await asyncio.sleep(min(self._pause_s(began_s), left_s))
        return found

    def _pause_s(self, began_s: float) -> float:
        """Return the time until the next poll, which grows because forecasts are expensive."""
        return max(POLL_S, (self._world.now_s - began_s) / 3)

    async def _require(
        self, problems: Callable[[], Awaitable[list[str]]], limit_s: float, what: str
    ) -> None:
        if found := await self._wait(problems, limit_s):
            self._violate(f"{what}: {'; '.join(found)}")


def _name(action: Action) -> str:
    return action.__name__.replace("_", " ")


def play_year(seed: int, months: int = MONTHS, wanted: str = "") -> RunResult:
    """Run the year for a seed. It fails at an unknown fault, or at the known one that is `wanted`."""
    return play_story(Year, seed, months, wanted)


def play_story(story: type[Year], seed: int, months: int, wanted: str = "") -> RunResult:
    async def live(
        cluster: Cluster, terminal: Terminal, result: RunResult, rng: random.Random
    ) -> None:
        cluster.resize(rng.choice(SIZES))
        await story(cluster, terminal, result, wanted).live(rng, months)

    return play_with_terminal(seed, live)


def play_with_terminal(
    seed: int, live: Callable[[Cluster, Terminal, RunResult, random.Random], Awaitable[None]]
) -> RunResult:
    """Run a scenario that uses the command line and the agents' volume services."""

    async def run(cluster: Cluster, result: RunResult, rng: random.Random, *_: object) -> None:
        terminal = Terminal(cluster)
        # A run that fails never resumes, so it cannot undo anything itself.
        stack.enter_context(terminal.opened())
        replace_adapters(terminal.patch)

        def measure() -> None:
            result.nodes = len(cluster.hosts)
            result.storm_s = cluster.time.now_s
            result.commands = terminal.commands

        stack.callback(measure)
        await live(cluster, terminal, result, rng)

    with contextlib.ExitStack() as stack:
        return play(seed, scenario=run)
