"""Take a sequence of steps through the real command line, and check the rules after each."""

import asyncio
import dataclasses
import json
import random
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from cube.cli.exits import FAILED, INTERRUPTED, OK
from cube.model.network.addressing import Mesh, MeshKind
from cube.postgres import databases
from tests.simulation.cluster import Cluster
from tests.simulation.failover_faults import HostFaults
from tests.simulation.releases import rules
from tests.simulation.releases.programs import Shop, Upkeep
from tests.simulation.releases.project import IMAGES, NAME, SITE, UPGRADE_S
from tests.simulation.releases.steps import Action, Outcome, Step, draw
from tests.simulation.scenario import RunResult, form
from tests.simulation.year.scenario import DOWN_S, play_with_terminal
from tests.simulation.year.team import LOOKS, Typist
from tests.simulation.year.terminal import Result, Terminal, suggestions

HOSTS = 3
EVENTS = 4
AFTER_COMMAND_S = 15.0  # for old tasks to stop once a command has ended
RECOVERY_S = 120.0  # after anything that no command waits for
AGENT_DOWN_S = 5.0
LEADER_KILLED_SHARE = 0.15  # of the deploys and rollbacks
GIVE_UP_SHARE = 0.4  # of the bad builds, whose deploy the team does not wait for
RESTORE_SHARE = 0.4  # of the restores that Cube offers
_CHANGES = (Action.DEPLOY, Action.ROTATE_PASSWORD, Action.ROLL_BACK)
_ALTER_USER = re.compile(r"run: cube exec shop/db -- psql .*ALTER USER .*'NEW_PASSWORD'")


class Judge:
    """One run. It goes on for as long as each step ends where it should."""

    def __init__(
        self, cluster: Cluster, terminal: Terminal, result: RunResult, rng: random.Random
    ) -> None:
        cluster.resize(HOSTS)
        for host in cluster.hosts.values():
            host.mesh = Mesh(MeshKind.KERNEL, public_key=host.name)
        self._cluster = cluster
        self._terminal = terminal
        self._result = result
        self._rng = rng
        self._shop = cluster.volumes = Shop(cluster, cluster.fail)
        terminal.patch.setattr(databases, "ShellServer", Upkeep, raising=False)
        self._faults = HostFaults(cluster, self._shop)
        self._team = Typist(self._shop, terminal)
        self._edition = 0  # how often the tags have moved
        self._schema = 0  # a step's own, unless a restore has taken migrations back
        self._looked: set[str] = set()
        self._broken: list[str] = []  # the violations after which the steps could go on

    async def live(self, steps: Sequence[Step]) -> None:
        await form(self._cluster)
        await self._team.set_up_backups()
        await self._team.cube(f"cluster settings ingress_balanced={SITE}")  # visitors use any node
        for image in IMAGES.database, IMAGES.files:
            self._shop.publish(image, 0)
        before = None
        for number, step in enumerate(steps):
            self._cluster.note(f"step {number}: {step.action.value}: {step.release}")
            failure = f", which fails in {step.failing_service}" if step.failing_service else ""
            self._cluster.counts[f"step: {step.action.value}{failure}"] += 1
            if step.action in _CHANGES:
                await self._change(step, before)
            else:
                await self._disturb(step)
            before = step.outcome
        self._require(self._broken)

    def _note(self, violations: Iterable[str]) -> None:
        for what in violations:
            self._cluster.note(f"BROKEN {what}")
            self._broken.append(what)

    def _require(self, violations: Iterable[str]) -> None:
        """End the run if there are violations, with those that it has outlived."""
        if (found := list(violations)) and not self._cluster.failures:
            self._cluster.fail("\n".join(dict.fromkeys([*self._broken, *found])))

    # Deploys and rollbacks

    async def _change(self, step: Step, before: Outcome | None) -> None:
        shop = self._shop
        self._check_out(step)
        gets_image = before and before.database_image != step.outcome.database_image
        if gets_image and step.action is not Action.ROLL_BACK:
            self._note(rules.plan(await self._team.cube("plan compose.yaml")))
        began_s = shop.now_s
        visits = len(shop.visits)
        is_disturbed = before is not None and self._rng.random() < LEADER_KILLED_SHARE
        fault = self._kill_the_leader() if is_disturbed else asyncio.sleep(0)
        result, _ = await asyncio.gather(self._command(step), fault)
        if step.failing_service != "migrate":
            self._schema = max(self._schema, step.release.app.schema)
        limit_s = AFTER_COMMAND_S if result.code in (OK, FAILED) else RECOVERY_S
        is_upgrading = any(map(shop.is_upgrading, shop.running()))
        found = await self._come_to_rest(step, UPGRADE_S + RECOVERY_S if is_upgrading else limit_s)
        if before is None:
            self._require([*found, *["the first deploy fails"] * (result.code != OK)])
            await self._team.cube(f"volume backup {NAME}")
            return
        slack_s = 2 * AGENT_DOWN_S if is_disturbed else 0.0
        seen = shop.visits[visits:]
        change = rules.Change(step, before, result, began_s, shop.runs, seen, slack_s)
        self._note(rules.of_change(change, shop))
        self._require(found)
        await self._follow_advice(result.output)
        if step.failing_service:
            await self._follow_advice((await self._team.cube("status")).output)
        if change.restore and self._rng.random() < RESTORE_SHARE:
            await self._restore(change)

    async def _kill_the_leader(self) -> None:
        """Kill the leader's agent, but not its tasks, at some point of a deploy."""
        await asyncio.sleep(self._rng.uniform(0, 20))
        # A real client's connection would be reset, but a simulated one would wait for its timeout.
        while self._terminal.open_requests:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)
        with self._faults.inject(HostFaults.agent_killed, self._faults._leader() or ""):
            await asyncio.sleep(AGENT_DOWN_S)

    def _check_out(self, step: Step) -> None:
        release = step.release
        self._shop.apps[release.app.number] = release.app
        self._team.builder.release = release.app.number
        if not release.is_built:
            self._shop.publish(release.app_image(), self._edition)
        Path("compose.yaml").write_text(json.dumps(release.compose()))

    async def _command(self, step: Step) -> Result:
        if step.action is Action.ROLL_BACK:
            return await self._team.cube(f"rollback {NAME}")
        run = "run --build compose.yaml" if step.release.is_built else "run compose.yaml"
        if step.action is Action.ROTATE_PASSWORD:
            question = await self._terminal.run(f"cube {run}")
            if not question.is_question:
                return question
            if _ALTER_USER.search(question.output):  # `cube exec` is not simulated
                [database] = self._shop.running("db")
                self._shop.commit(self._shop.server_of(database), "password", step.release.password)
        gives_up = step.failing_service == "web" and self._rng.random() < GIVE_UP_SHARE
        result = await self._team.cube(run, until=rules.GIVE_UP if gives_up else "")
        # A new task with a mistyped check may serve visitors, whose uploads really change its volume.
        has_written = any(web.writes and web.unhealthy_s for web in self._shop.running("serve"))
        is_spared = step.release.has_typo and has_written and " is paused" in result.output
        if result.code != INTERRUPTED and not is_spared:
            return result
        command = next(one for one in suggestions(result.output) if one.startswith(rules.GIVE_UP))
        rest = await self._obey(command, rule=3)
        later = tuple((at_s, len(result.output) + length) for at_s, length in rest.progress)
        return Result(INTERRUPTED, result.output + rest.output, result.progress + later)

    async def _come_to_rest(self, step: Step, limit_s: float) -> list[str]:
        """Wait until the step's outcome runs and is healthy, and return the rules that it breaks."""
        shop = self._shop
        outcome = dataclasses.replace(step.outcome, schema=self._schema)
        began_s = shop.now_s
        while True:
            await asyncio.sleep(shop.tick_s)
            found = list(rules.differences(shop, outcome)) or await self._unfinished()
            if not found or shop.now_s > began_s + limit_s:
                break
        self._result.settled_s = max(self._result.settled_s, shop.now_s - began_s)
        rule = f"rule {rules.rule_for(step)}" if step.action in _CHANGES else step.action.value
        violations = [f"{rule}: {what}" for what in found]
        if found:
            status = await self._team.cube("status")
            is_failing = not all(isinstance(one, int) for one in shop.visits[-1].answers)
            if is_failing and "not urgent" in status.output:
                violations.append("rule 8: the site fails, and the status says it is not urgent")
        return [*violations, *rules.images(shop, outcome)]

    async def _unfinished(self) -> list[str]:
        """Return what Cube itself says is not yet at rest."""
        read = self._terminal.read
        deployment = await read(f"/v1/deployments/{NAME}")
        if deployment["status"] != "successful":
            return [f"deployment {deployment['id']} is {deployment['status']}"]
        tasks = (await read("/v1/tasks"))["items"]
        running = [task for task in tasks if task["state"] == "running"]
        sick = [task for task in running if task["health"] not in (None, "healthy")]
        return [f"{task['name']} is {task['health']}" for task in sick]

    # Advice

    async def _obey(self, command: str, rule: int) -> Result:
        self._cluster.counts[f"advice: {' '.join(command.split()[:3])}"] += 1
        result = await self._team.cube(command.removeprefix("cube "))
        if result.code != OK:
            self._require([f"rule {rule}: Cube suggests `{command}`, which fails"])
        return result

    async def _follow_advice(self, output: str) -> None:
        """Run each kind of command that only looks, the first time that Cube suggests it."""
        for command in suggestions(output):
            kind = re.sub(r"\d+", "N", command)
            if not LOOKS.match(command):
                self._cluster.counts[f"printed: {' '.join(kind.split()[:3])}"] += 1
            elif kind not in self._looked:
                self._looked.add(kind)
                await self._obey(command, rule=3)

    async def _restore(self, change: rules.Change) -> None:
        """Take the data back, and require that the old release works on an older schema."""
        step = change.step
        shop = self._shop
        await self._obey(change.restore, rule=7)
        await self._until(lambda: shop.visits[-1].answers == {step.outcome.release.app.number})
        assert change.undone
        # If only a hook is new, the migration is the old release's too, and must stay.
        is_new = change.undone.app != step.outcome.release.app
        runs = (run for run in change.runs if is_new and run.app == change.undone.app)
        own = (run for run in runs if run.found_schema)
        found = max(map(shop.schema_of, shop.running("db")), default=0)
        if found > min((run.found_schema for run in own), default=self._schema):
            self._require(["rule 7: the restore has not undone the migration"])
        self._schema = found
        self._require(await self._come_to_rest(step, RECOVERY_S))
        shop.ledger.end_consent()

    # Everything else

    async def _until(self, condition: Callable[[], object]) -> bool:
        limit_s = self._shop.now_s + RECOVERY_S
        while True:
            await asyncio.sleep(self._shop.tick_s)
            if condition() or self._shop.now_s > limit_s:
                return bool(condition())

    async def _disturb(self, step: Step) -> None:
        shop = self._shop
        match step.action:
            case Action.REPAIR_DATA:
                shop.repaired.add(step.release.app)
                return
            case Action.MOVE_TAG:
                self._edition += 1
                for image in shop.registry:
                    shop.publish(image, self._edition)
                return
            case Action.MOVE_DATABASE:
                await self._wait_until_safe(step)
                others = sorted(self._cluster.hosts.keys() - {self._home()})
                target = "" if step.release.is_protected else self._rng.choice(others)
                if (await self._team.cube(f"volume move {NAME}_tables {target}")).code != OK:
                    self._require(["the database cannot be moved"])
            case Action.LOSE_LEADER:
                leader = self._faults._leader()
                assert leader
                with self._faults.inject(HostFaults.host_killed, leader):
                    await asyncio.sleep(DOWN_S)
            case _:
                await self._wait_until_safe(step)
                with self._faults.inject(HostFaults.host_killed, self._home()):
                    if not await self._until(lambda: shop.running("db")):
                        self._require(["the database does not fail over"])
        self._require(await self._come_to_rest(step, RECOVERY_S))

    def _home(self) -> str:
        [database] = self._shop.running("db")
        return database.host.name

    async def _wait_until_safe(self, step: Step) -> None:
        """Wait until no volume is busy, and a project with `max_loss` is protected."""
        limit_s = self._shop.now_s + RECOVERY_S
        while self._shop.now_s < limit_s:
            volumes = (await self._terminal.read("/v1/volumes"))["items"]
            if not any(volume["operation"] for volume in volumes):
                if not step.release.is_protected:
                    return
                [project] = (await self._terminal.read("/v1/forecast"))["projects"]
                if project["verdict"].startswith(f"{NAME} is protected"):
                    return
            await asyncio.sleep(5)
        self._require(["the project does not become protected"])


def play_releases(seed: int, steps: Sequence[Step] | None = None) -> RunResult:
    """Judge these steps, or else those that the seed draws."""
    return play_with_terminal(
        seed, lambda *given: Judge(*given).live(steps or draw(seed, EVENTS, undoes_passwords=True))
    )
