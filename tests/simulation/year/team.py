"""The actions of the project's team, which agrees to every question that Cube asks."""

import asyncio
import contextlib
import dataclasses
import hashlib
import json
import random
import re
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Any, cast

from cube.cli.exits import NOT_FOUND, OK, TIMED_OUT, USAGE
from cube.model.errors import Unavailable
from cube.volumes.shutdown import SHUTDOWN_S_MAX
from tests.simulation.agent import Agent
from tests.simulation.failover_faults import HostFaults
from tests.simulation.year.adapters import Services, World
from tests.simulation.year.builds import Builder
from tests.simulation.year.checks import Observer
from tests.simulation.year.ledger import FAILOVER, RESTORE, UNDO
from tests.simulation.year.project import GUEST, STAGING, Project
from tests.simulation.year.terminal import Result, Terminal, suggestions

GAP_CLOSED_S = 120.0
MAJOR_MAX = 17  # the next one needs another mount point
EXPERIMENT = 900  # a release that only staging may run
ATTEMPTS_MAX = 10
RETRY_S = 10.0
RUN_S = 10.0  # long enough for a scheduled service to run
_REWINDS = {"restore": RESTORE, "undo": UNDO, "failover": FAILOVER}
_PROBLEM = re.compile(r"^! .*|^ +try: .*|; fix: .*", re.MULTILINE)
_NEXT_STEP = re.compile(r"^next: .*", re.MULTILINE)
_DISMISSAL = re.compile(r"^to dismiss the failover's notice: (.*)", re.MULTILINE)
_LOST_VOLUME = re.compile(r"lost with the former node .*\n +try: (cube .*?)  ")
_LAST_VERSION_FAILED = re.compile(
    r"^shop .* (v\d+), (?s:.*)^! shop \1 failed.*\n.*deploy again", re.MULTILINE
)
LOOKS = re.compile(r"cube (status|why|ps|logs|plan|events|\w+ (ls|show|history|runs))\b")


class Typist:
    """A person at the terminal."""

    def __init__(self, world: World, terminal: Terminal) -> None:
        self._world = world
        self._cluster = world.cluster
        self._terminal = terminal
        self.builder = Builder(world.cluster, terminal)
        self.was_asked = False
        self.failures: list[str] = []  # the output of commands that only a fault may defeat

    async def cube(self, arguments: str, until: str = "") -> Result:
        """Run a command, and repeat it with --yes if it has a question."""
        result = await self._terminal.run(f"cube --timeout 3m {arguments}", until)
        if result.is_question:
            self.was_asked = True
            self._cluster.counts["team: agrees to a question"] += 1
            match arguments.split():
                case ["volume", "rm", *_]:
                    self._world.ledger.may_delete = True
                case ["volume", verb, reference, *_] if verb in _REWINDS:
                    self._world.ledger.agree_to_rewind(_REWINDS[verb], reference, result.output)
            result = await self._terminal.run(f"cube --timeout 3m {arguments} --yes", until)
        if result.code == TIMED_OUT or (result.code and arguments.startswith("run")):
            self.failures.append(result.output)
        return result

    async def set_up_backups(self) -> None:
        _write("password", "correct horse battery staple")
        await self.cube("secret set backup/password password")
        await self.cube("cluster settings volume_repository=s3:https://s3.example.com/bucket")
        await self.cube("cluster settings volume_password_saved=on")


class Team(Typist):
    """The people. `rng` is replaced for each event, so that one event does not shift the next."""

    def __init__(
        self, world: World, terminal: Terminal, observer: Observer, faults: HostFaults
    ) -> None:
        super().__init__(world, terminal)
        self._observer = observer
        self._faults = faults
        self.rng = random.Random()
        self.afterwards: list[str] = []  # the commands that end an event

    async def finish_event(self) -> None:
        for arguments in self.afterwards:
            for _ in range(ATTEMPTS_MAX):
                if (await self.cube(arguments)).code in (OK, NOT_FOUND):
                    break
                await asyncio.sleep(RETRY_S)
        self.afterwards.clear()

    async def set_up(self, project: Project) -> None:
        _write("report.yaml", json.dumps(GUEST))
        await self.set_up_backups()
        await self._deploy(project, is_new_release=True)
        if self.failures:
            self._cluster.fail(f"the first deploy fails: {self.failures[0]}")

    async def _deploy(self, project: Project, *, is_new_release: bool = False) -> None:
        revisions = self._observer.revisions
        revisions.append(dataclasses.replace(project, revision=len(revisions)))
        self._cluster.note(f"the file is {revisions[-1]}")
        for service in (project.compose()["services"] | GUEST["services"]).values():
            self._world.registry[service["image"]] = _digest(service["image"])
        _write("compose.yaml", json.dumps(revisions[-1].compose()))
        self.builder.release = project.release
        run = (
            "run --build compose.yaml"
            if project.is_built and is_new_release
            else "run compose.yaml"
        )
        result = await self.cube(run)
        if remedy := _LOST_VOLUME.search(result.output):  # the deploy has changed nothing
            self.failures.remove(result.output)
            await self._obey(remedy[1])
            await self.cube(run)

    async def _edit(self, project: Project, **changes: Any) -> None:
        await self._deploy(dataclasses.replace(project, **changes))

    def some_host(self) -> str:
        """Return a host, and prefer those that have data."""
        current = self._world.ledger.current
        homes = [current[name].host.name for name in ("tables", "uploads")]
        hosts = sorted(self._cluster.hosts)
        return self.rng.choice([name for name in (*homes, *homes, *hosts) if name in hosts])

    # Changes of the file

    async def deploy_a_release(self, project: Project) -> None:
        release = max(one.release for one in self._observer.revisions) + 1
        await self._deploy(dataclasses.replace(project, release=release), is_new_release=True)

    async def scale_the_workers(self, project: Project) -> None:
        await self._edit(project, workers=3 - project.workers)

    async def add_the_line(self, project: Project) -> None:
        await self._edit(project, has_line=True)

    async def remove_the_line(self, project: Project) -> None:
        await self._edit(project, has_line=False)

    async def add_a_volume(self, project: Project) -> None:
        await self._edit(project, has_dumps=True)

    async def remove_a_volume(self, project: Project) -> None:
        await self._edit(project, has_dumps=False)

    async def switch_backups_of_uploads(self, project: Project) -> None:
        await self._edit(project, backs_up_uploads=not project.backs_up_uploads)

    async def upgrade_postgres(self, project: Project) -> None:
        await self._edit(project, major=project.major + 1)

    async def roll_back(self, _project: Project) -> None:
        await self.cube("rollback shop")

    async def restart(self, _project: Project) -> None:
        await self.cube("restart shop")

    async def try_out_in_staging(self, project: Project) -> None:
        """Deploy the same file as another project, and then only its part without data."""
        self.builder.release = EXPERIMENT
        build = "--build " if project.is_built else ""
        _write("compose.yaml", json.dumps(project.compose()))
        refused = await self.cube(f"run {build}--project {STAGING} compose.yaml")
        if "volume shop_tables belongs to project shop" in refused.output:
            self.failures.remove(refused.output)
        _write("staging.yaml", json.dumps(project.staging()))
        await self.cube(f"run {build}staging.yaml")
        self.afterwards.append(f"rm {STAGING}")

    async def mount_uploads_elsewhere(self, _project: Project) -> None:
        await self.cube("run report.yaml")
        await self.cube("job trigger report/nightly")
        await asyncio.sleep(RUN_S)
        self.afterwards.append("rm report")

    # Data

    async def back_up(self, _project: Project) -> None:
        await self.cube(f"volume backup {self.rng.choice(('shop', 'shop', 'shop_tables'))}")

    async def verify_the_backup(self, _project: Project) -> None:
        result = await self.cube("volume verify shop")
        if "its archived WAL has a gap" in result.output:
            # The WAL is not archived without `max_loss`. Once that is back, Cube must close the gap.
            await asyncio.sleep(GAP_CLOSED_S)
            result = await self.cube("volume verify shop")
        self._cluster.counts[f"team: a restore test exits with {result.code}"] += 1
        if "has failed its test" in result.output:
            self.failures.append(result.output)

    async def restore_the_project(self, _project: Project) -> None:
        await self.cube("volume restore shop")

    async def restore_a_volume(self, _project: Project) -> None:
        what = self.rng.choice(("shop_uploads", "shop_tables", "shop_tables --at 30s"))
        await self.cube(f"volume restore {what}")

    async def undo(self, _project: Project) -> None:
        await self.cube(f"volume undo {self.rng.choice(('shop', 'shop_tables'))}")

    async def delete_abandoned_copies(self, _project: Project) -> None:
        await self.cube("volume rm shop --abandoned")

    # Hosts

    async def drain(self, _project: Project) -> None:
        name = self.some_host()
        self.afterwards.append(f"node undrain {name}")
        await self.cube(f"node drain {name}")

    async def reboot(self, _project: Project) -> None:
        """Shut a host down as systemd does, and sometimes leave it off until its data has moved."""
        name = self.some_host()
        off_s = self.rng.choice((20.0, 20.0, 70.0))
        await self.prepare_for_shutdown(name)
        with self._faults.inject(HostFaults.host_killed, name):
            await asyncio.sleep(off_s)

    async def prepare_for_shutdown(self, name: str) -> None:
        while name in self._cluster.busy:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(1.0)
        self._cluster.busy.add(name)
        self._cluster.watch.held.update(self._cluster.hosts[name].running())
        with contextlib.suppress(Unavailable):
            await self._cluster.ask(name, _prepare_for_shutdown, SHUTDOWN_S_MAX + 1)
        self._cluster.busy.discard(name)

    async def restart_the_agents(self, _project: Project) -> None:
        for _ in self._cluster.hosts:
            await self._faults.upgrade()
            await asyncio.sleep(self.rng.uniform(2, 8))

    # Advice

    async def follow_advice(self, tried: set[str], *, digs: bool) -> None:
        """Run the commands that `cube status` suggests for its problems.

        With `digs`, also look where it says, and run the first new command that turns up there.
        The faults are over, so advice to give up writes is ignored.
        """
        status = await self.cube("status")
        if _LAST_VERSION_FAILED.search(status.output):  # even its rollback, so Cube has given up
            self._cluster.counts["advice: deploy again"] += 1
            await self._deploy(await self._observer.deployed())
        for command in _advice("\n".join(_PROBLEM.findall(status.output))):
            if not LOOKS.match(command):
                await self._obey(command)
            elif digs and not command.startswith(("cube logs", "cube events")):
                found = _advice(_NEXT_STEP.sub("", (await self._obey(command)).output))
                new = [one for one in found if one not in tried and not LOOKS.match(one)]
                if new:
                    tried.add(new[0])
                    await self._obey(new[0])
                    return

    async def _obey(self, command: str) -> Result:
        self._cluster.counts[f"advice: {' '.join(command.split()[:3])}"] += 1
        result = await self.cube(command.removeprefix("cube "))
        if result.code == USAGE:
            self._world.violate(f"Cube suggests `{command}`, which is invalid: {result.output}")
        for offer in _DISMISSAL.findall(result.output):  # on a terminal, this is a question
            await self._obey(offer)
        return result


def _advice(output: str) -> list[str]:
    rewinds = tuple(f"cube volume {verb}" for verb in _REWINDS)
    return [command for command in suggestions(output) if not command.startswith(rewinds)]


async def _prepare_for_shutdown(agent: Agent) -> None:
    if shutdown := cast("Services", agent.services).shutdown:
        await shutdown.prepare()


def _write(name: str, text: str) -> None:
    Path(name).write_text(text)


def _digest(image: str) -> str:
    return f"sha256:{hashlib.sha256(image.encode()).hexdigest()}"


Action = Callable[[Team, Project], Awaitable[None]]


def actions_for(project: Project, earlier: Collection[Action]) -> dict[Action, float]:
    """Return what the team may do next, with the relative frequency of each action."""
    undoable = Team.restore_the_project, Team.restore_a_volume, Team.upgrade_postgres
    return {
        Team.deploy_a_release: 8,
        Team.roll_back: 2 * (project.revision > 0),
        Team.scale_the_workers: 1,
        Team.remove_the_line if project.has_line else Team.add_the_line: (
            1 if project.has_line else 30
        ),
        Team.remove_a_volume if project.has_dumps else Team.add_a_volume: (
            5 if project.has_dumps else 2
        ),
        Team.switch_backups_of_uploads: 1 if project.backs_up_uploads else 3,
        Team.upgrade_postgres: 1.5 * (project.major < MAJOR_MAX),
        Team.restart: 1.5,
        Team.try_out_in_staging: 1.5,
        Team.mount_uploads_elsewhere: 1,
        Team.back_up: 2,
        Team.verify_the_backup: 2,
        Team.restore_the_project: 2,
        Team.restore_a_volume: 1,
        Team.undo: 2 * (any(action in earlier for action in undoable)),
        Team.delete_abandoned_copies: 1,
        Team.drain: 2,
        Team.reboot: 3,
        Team.restart_the_agents: 2,
    }
