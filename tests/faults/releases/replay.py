"""Take each step of a sequence under Docker Compose and under Cube, and compare the results.

Compose has no rollback, so its team deploys the old commit again. It has one host, so it sits out
moves and power cuts. The story is printed.
"""

import contextlib
import json
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tests.application.team import COMMAND_TIMEOUT_S, Team
from tests.e2e.harness import Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.data.failovers import seconds
from tests.faults.data.histories import COMPOSE, COMPOSE_HOST
from tests.faults.releases.course import Watched, page_of
from tests.faults.releases.hosts import DATABASE, FILE_SERVER, REGISTRY, Hosts, write_source
from tests.faults.releases.sides import Compose, Cube, Event, Seen, Side
from tests.simulation.releases.project import NAME, Images, Release
from tests.simulation.releases.steps import Action, Outcome, Step
from tests.support.protection import is_protected

SETTLE_TIMEOUT_S = 180
RELEASES = (Action.DEPLOY, Action.ROTATE_PASSWORD, Action.ROLL_BACK)
TABLES = f"{NAME}_tables"


class Replay:
    """One sequence. Its `name` keeps its images apart from those of earlier sequences."""

    def __init__(self, hosts: Hosts, name: str, steps: Sequence[Step]) -> None:
        self._steps = steps
        self._hosts = hosts
        self._cluster = hosts.cluster
        self._team = Team(hosts.cluster, hosts.cluster.directory / name)
        self._cube = Cube(hosts.cluster)
        self._compose = Compose(hosts.cluster)
        repository = f"{REGISTRY}/{name}"
        app = f"{name}/shop" if steps[0].release.is_built else f"{repository}/shop"
        self._images = Images(app, f"{repository}/postgres:15", f"{repository}/files:1")
        self._database_images = 0
        self._published: set[str] = set()
        self._passwords: set[str] = set()
        self._orders: list[str] = []
        self._differences: list[str] = []

    def run(self) -> None:
        """Take the steps, and remove the project. Raise AssertionError if the sides differ."""
        self._team.checkout.mkdir()
        self._hosts.publish(self._images.files, FILE_SERVER)
        self._publish_database()
        before = None
        for number, step in enumerate(self._steps):
            print(f"\n== {time.strftime('%T')} step {number}: {step.action.value}\n{step}")
            if step.action in RELEASES:
                self._release(step, before)
            else:
                self._disturb(step)
                self._compare(step.outcome)
            self._order(f"order-{number:02}", step.outcome.release)
            before = step.outcome.release
        self._compare(self._steps[-1].outcome)
        assert not self._differences, self._differences
        self._run_compose("down", "--volumes")
        self._team.cube("rm", "--purge", "--yes", NAME)
        self._cluster.check_logs()

    # Releases

    def _release(self, step: Step, before: Release | None) -> None:
        self._check_out(step.release)
        self._passwords.add(step.release.password)
        with contextlib.ExitStack() as stack:
            compose_events = stack.enter_context(self._compose.recording())
            cube_events = stack.enter_context(self._cube.recording())
            pages = stack.enter_context(self._cube.visited()) if before else []
            with ThreadPoolExecutor(1) as pool:
                done = pool.submit(self._release_with_compose, step)
                self._release_with_cube(step)
                done.result()
            if step.failing_service:
                self._go_back_with_compose(step.outcome)
            self._compare(step.outcome)
        for side, events in (("Compose", compose_events), ("Cube", cube_events)):
            print(f"{side}:", ", ".join(map(_worded, events)))
        print("pages:", dict(Counter(pages)))
        watched = Watched(step, before, compose_events, cube_events, pages)
        for difference in watched.differences():
            print("DIFFERENCE:", difference)
            self._differences.append(difference)

    def _check_out(self, release: Release) -> None:
        image = release.app_image(self._images)
        if not release.is_built and image not in self._published:
            self._hosts.publish(image, release.app)
            self._published.add(image)
        write_source(self._team.checkout, release.app)
        if release.is_built:  # without BuildKit, Compose would race three builds for one tag
            self._cluster.run(
                COMPOSE_HOST, "docker", "build", "-t", image, str(self._team.checkout)
            )
        file = release.compose(self._images)
        del file["services"]["db"]["x-cube"]  # on a busy machine, initdb misses the short deadline
        (self._team.checkout / "compose.yaml").write_text(json.dumps(file))

    def _release_with_cube(self, step: Step) -> None:
        if step.action is Action.ROLL_BACK:
            self._team.cube("rollback", NAME)
        else:
            options = ["--yes", *["--build"] * step.release.is_built]
            self._team.cube("run", *options, "compose.yaml", code=1 if step.failing_service else 0)

    def _release_with_compose(self, step: Step) -> None:
        if step.action is Action.ROLL_BACK:
            self._go_back_with_compose(step.outcome)
            return
        if step.action is Action.ROTATE_PASSWORD:
            statement = f"alter role postgres password '{step.release.password}'"
            assert self._compose.sql(statement) == "ALTER ROLE"
        # Compose does not watch the last service that it starts.
        code = 1 if step.failing_service in ("migrate", "hook") else 0
        self._run_compose("up", "--detach", code=code)

    def _go_back_with_compose(self, outcome: Outcome) -> None:
        """Deploy an old commit with its old images, and skip a migration that would refuse."""
        app = outcome.release.app
        self._check_out(outcome.release)
        database = self._images.database
        self._cluster.run(
            COMPOSE_HOST, "docker", "tag", f"{database}.{outcome.database_image}", database
        )
        options = ["--detach", "--pull=missing"]
        if app.refuses_newer_schema and app.schema < outcome.schema:
            options += ["--no-deps", *outcome.release.compose()["services"].keys() - {"migrate"}]
        self._run_compose("up", *options)

    def _run_compose(self, *args: str, code: int = 0) -> None:
        done = subprocess.run(
            self._cluster.network.wrap(COMPOSE_HOST, [str(COMPOSE), *args]),
            cwd=self._team.checkout,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == code, f"docker compose {' '.join(args)}: {done.stderr}"

    # Other steps

    def _disturb(self, step: Step) -> None:
        match step.action:
            case Action.REPAIR_DATA:
                statement = f"insert into repairs values ({step.release.app.number})"
                assert self._compose.sql(statement) == self._cube.sql(statement) == "INSERT 0 1"
            case Action.MOVE_TAG:
                self._publish_database()
            case Action.MOVE_DATABASE:
                self._wait_for_protection(step.outcome.release)
                self._team.cube("volume", "move", "--yes", TABLES)
            case Action.LOSE_LEADER:
                self._wait_for_protection(step.outcome.release)
                with self._hosts.without_power(self._cluster.leader()):
                    self._cluster.leader()
            case Action.FAIL_OVER:
                self._wait_for_protection(step.outcome.release)
                home = self._database_home()
                with self._hosts.without_power(home):
                    wait_for(
                        "the database has failed over",
                        lambda: self._database_home() is not home,
                        SETTLE_TIMEOUT_S,
                    )
            case _:
                raise NotImplementedError(step.action)

    def _publish_database(self) -> None:
        image = f"{self._images.database}.{self._database_images}"
        self._hosts.publish(image, f"{DATABASE} PUBLISHED={image}")
        self._hosts.move_tag(self._images.database, image)
        self._database_images += 1

    def _volumes(self) -> list[Json]:
        agent = self._cluster.running()[0]
        listed = wait_for("the API responds", lambda: agent.try_get("/v1/volumes", 30)) or {}
        return [volume for volume in listed["items"] if volume["job"] == NAME]

    def _database_home(self) -> Agent:
        [name] = (volume["node_name"] for volume in self._volumes() if volume["name"] == TABLES)
        return next(agent for agent in self._cluster.agents if agent.name == name)

    def _wait_for_protection(self, release: Release) -> None:
        """Wait until a failover would be automatic, and would lose no upload."""
        written_at = time.time()

        def is_copied(standby: Json) -> bool:
            at = standby["good_until"]
            return bool(standby.get("in_sync")) or (at is not None and seconds(at) > written_at)

        def is_safe() -> bool:
            standbys = (volume["standby"] for volume in self._volumes() if volume["standby"])
            return all(map(is_copied, standbys)) and is_protected(self._cluster.agents[0], NAME)

        if release.is_protected:
            wait_for("the project is protected", is_safe, SETTLE_TIMEOUT_S)

    # Comparisons

    def _order(self, order: str, release: Release) -> None:
        """Write a row, and a file if there are uploads, as a visitor."""
        for side in (self._compose, self._cube):
            pages = side.ask(f"/order/{order}")
            assert set(pages) == {page_of(release)}, pages
        self._orders.append(order)

    def _compare(self, outcome: Outcome) -> None:
        """Assert that both sides reach the same state, which is also the one that the rules predict."""
        expected = self._predict(outcome)
        for side in (self._compose, self._cube):
            _wait_until_seen(side, partial(side.look, outcome.release, self._passwords), expected)

    def _predict(self, outcome: Outcome) -> Seen:
        release = outcome.release
        orders = " ".join(self._orders)
        database = (
            f"db POSTGRES_PASSWORD={release.password} "
            f"PUBLISHED={self._images.database}.{outcome.database_image} TZ={release.time_zone}"
        )
        web = f"web APP={release.app.number} LOG_LEVEL={release.log_level}"
        return Seen(
            pages={page_of(release)},
            static_file=str(release.app.number) if release.has_static_files else "",
            uploads=orders if release.has_uploads else "",
            schema=str(outcome.schema),
            orders=orders,
            passwords=[release.password],
            containers=[database, *["files"] * release.has_static_files, *[web] * release.replicas],
        )


def _wait_until_seen(side: Side, look: Callable[[], Seen], expected: Seen) -> None:
    with contextlib.suppress(AssertionError):
        wait_for("it has settled", lambda: look() == expected, SETTLE_TIMEOUT_S)
        return
    seen = vars(look())
    wrong = [
        f"{name} is {seen[name]!r} instead of {value!r}"
        for name, value in vars(expected).items()
        if seen[name] != value
    ]
    raise AssertionError(f"under {type(side).__name__}, {'; '.join(wrong) or 'it settled late'}")


def _worded(event: Event) -> str:
    ending = "starts" if event.exit_code is None else f"ends with {event.exit_code}"
    return f"{event.service} {ending}"
