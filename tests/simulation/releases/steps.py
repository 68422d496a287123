"""Draw a sequence of steps, and work out from the rules of a release what each must end in."""

import dataclasses
import enum
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Self

from tests.simulation.releases.project import PORT, App, Build, Release

EVENTS = 6  # in a sequence. An event is one step, or a few that belong together.
TIME_ZONES = ("UTC", "Europe/Berlin", "Asia/Tokyo")
LOG_LEVELS = ("info", "debug", "warning")


class Action(enum.Enum):
    DEPLOY = "deploy"  # `cube run --build`, or `docker compose up --build`
    ROTATE_PASSWORD = "rotate the password"  # a deploy, with the commands that Cube asks for
    ROLL_BACK = "roll back"  # `cube rollback`
    REPAIR_DATA = "repair the data"  # for the step's build
    MOVE_TAG = "publish a newer database image"  # under the same tag
    MOVE_DATABASE = "move the database"
    LOSE_LEADER = "lose the leader"  # its host loses power, and returns
    FAIL_OVER = "fail over"  # the database's host does, and returns after the failover


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The result of a step. Visitors get the static files of the same release."""

    release: Release
    schema: int
    database_image: int  # how often its tag had moved when it was pulled


@dataclasses.dataclass(frozen=True)
class Step:
    """An action, with the commit that is checked out, and its result."""

    action: Action
    release: Release
    outcome: Outcome
    failing_service: str = ""  # "migrate", "hook" or "web", if the deploy must fail


class Story:
    """A sequence of steps that begins with the first deploy. Each public method adds one."""

    def __init__(self, first: Release, *, undoes_passwords: bool = True) -> None:
        self.steps = [Step(Action.DEPLOY, first, Outcome(first, first.app.schema, 0))]
        self.previous: Outcome | None = None  # where a rollback would go, if one makes sense
        self.undoes_passwords = undoes_passwords
        self._tag = 0
        self._repaired: set[App] = set()

    @property
    def now(self) -> Outcome:
        return self.steps[-1].outcome

    def new_app(self, build: Build = Build.GOOD, *, migrates: bool = True) -> App:
        """Return the next build, which knows every migration that the database has had."""
        number = max(step.release.app.number for step in self.steps) + 1
        schema = self.now.schema + migrates
        return replace(self.now.release.app, number=number, schema=schema, build=build)

    def deploy(self, **changes: Any) -> Self:
        """Deploy the release that is serving, with these changes."""
        return self._deploy(replace(self.now.release, **changes))

    def retry(self) -> Self:
        return self._deploy(self.steps[-1].release)

    def _deploy(self, release: Release) -> Self:
        before = self.now
        is_rotation = release.password != before.release.password
        action = Action.ROTATE_PASSWORD if is_rotation else Action.DEPLOY
        failing = self._failing_service(release)
        schema = before.schema if failing == "migrate" else max(before.schema, release.app.schema)
        if failing:
            outcome = replace(before, schema=schema)
        else:
            image = self._tag if release.pulls_always else before.database_image
            outcome = Outcome(release, schema, image)
        is_undoable = release != before.release and (self.undoes_passwords or not is_rotation)
        self.previous = before if is_undoable and not failing else None
        self.steps.append(Step(action, release, outcome, failing))
        return self

    def _failing_service(self, release: Release) -> str:
        build = Build.GOOD if release.app in self._repaired else release.app.build
        if build is Build.MIGRATION_NEEDS_REPAIR:
            return "migrate"
        if build is Build.HOOK_NEEDS_REPAIR and release.has_hook:
            return "hook"
        return "web" if build in (Build.CRASHES, Build.NEVER_ANSWERS) or release.has_typo else ""

    def roll_back(self) -> Self:
        assert self.previous
        outcome = replace(self.previous, schema=self.now.schema)
        self.previous = None
        self.steps.append(Step(Action.ROLL_BACK, outcome.release, outcome))
        return self

    def then(self, action: Action) -> Self:
        """Add a step that must change nothing for visitors."""
        release = self.steps[-1].release
        if action is Action.MOVE_TAG:
            self._tag += 1
        if action is Action.REPAIR_DATA:
            self._repaired.add(release.app)
        self.steps.append(Step(action, release, self.now))
        return self


def draw(seed: int, events: int = EVENTS, *, undoes_passwords: bool = False) -> list[Step]:
    """Return the steps for a seed. With fewer events, they are the beginning of the same steps.

    Only with `undoes_passwords` is a new password ever rolled back, which Compose cannot do.
    """
    rng = random.Random(f"releases/{seed}")
    story = Story(_first_release(rng), undoes_passwords=undoes_passwords)
    for _ in range(events):
        [event] = rng.choices(list(_EVENTS), list(_EVENTS.values()))
        event(story, rng)
        if rng.random() < 0.3:
            _disturb(story, rng)
        if story.previous and rng.random() < 0.35:
            story.roll_back()
    return story.steps


def _first_release(rng: random.Random) -> Release:
    return Release(
        app=App(refuses_newer_schema=rng.random() < 0.5),
        is_built=rng.random() < 0.6,
        is_protected=rng.random() < 0.6,
        replicas=rng.choice((1, 1, 2, 3)),
        order=rng.choice(("", "", "", "", "stop-first", "start-first")),
        has_uploads=rng.random() < 0.4,
        has_static_files=rng.random() < 0.5,
        has_hook=rng.random() < 0.4,
        check_port=PORT if rng.random() < 0.8 else None,
        pulls_always=rng.random() < 0.15,
    )


def _other[T](rng: random.Random, values: tuple[T, ...], current: T) -> T:
    return rng.choice([value for value in values if value != current])


def _edits(story: Story, rng: random.Random, count: int) -> dict[str, Any]:
    """Return harmless changes to the file."""
    release = story.now.release
    choices: list[dict[str, Any]] = [
        {"time_zone": _other(rng, TIME_ZONES, release.time_zone)},
        {"log_level": _other(rng, LOG_LEVELS, release.log_level)},
        {"replicas": _other(rng, (1, 2, 3), release.replicas)},
        {"check_port": PORT, "check_interval_s": _other(rng, (2, 3), release.check_interval_s)},
        {"has_hook": not release.has_hook},
    ]
    chosen = rng.choices(choices, (4, 3, 2, 1, 1), k=count)
    edits = {name: value for choice in chosen for name, value in choice.items()}
    # Compose would run the old migration again, so the team must first bring the newer one back.
    if release.app.refuses_newer_schema and release.app.schema < story.now.schema:
        edits["app"] = story.new_app(migrates=False)
    return edits


def _some_edits(story: Story, rng: random.Random) -> dict[str, Any]:
    return _edits(story, rng, rng.choice((0, 0, 1, 2)))


def _edit_the_file(story: Story, rng: random.Random) -> None:
    story.deploy(**_edits(story, rng, rng.choice((1, 1, 2))))


def _ship_a_good_build(story: Story, rng: random.Random) -> None:
    is_slow = story.now.release.has_uploads and rng.random() < 0.3
    app = story.new_app(
        Build.UPGRADES_SLOWLY if is_slow else Build.GOOD, migrates=rng.random() < 0.7
    )
    story.deploy(**_some_edits(story, rng) | {"app": app})


def _ship_a_bad_build(story: Story, rng: random.Random) -> None:
    build = rng.choice((Build.CRASHES, Build.NEVER_ANSWERS))
    app = story.new_app(build, migrates=rng.random() < 0.5)
    story.deploy(**_some_edits(story, rng) | {"app": app})
    if rng.random() < 0.25:
        story.retry()


def _mistype_the_check(story: Story, rng: random.Random) -> None:
    story.deploy(**_some_edits(story, rng) | {"check_port": PORT + 1})
    if rng.random() < 0.25:
        story.retry()


def _stumble_over_the_data(story: Story, rng: random.Random) -> None:
    edits = _some_edits(story, rng)
    is_hook = edits.get("has_hook", story.now.release.has_hook) and rng.random() < 0.6
    build = Build.HOOK_NEEDS_REPAIR if is_hook else Build.MIGRATION_NEEDS_REPAIR
    story.deploy(**edits | {"app": story.new_app(build)})
    if rng.random() < 0.3:
        story.retry()
    if rng.random() < 0.2:
        _disturb(story, rng)
    if rng.random() < 0.85:
        story.then(Action.REPAIR_DATA).retry()


def _rotate_the_password(story: Story, rng: random.Random) -> None:
    edits = _edits(story, rng, 0)
    if story.undoes_passwords and rng.random() < 0.4:
        edits["app"] = story.new_app(rng.choice((Build.CRASHES, Build.MIGRATION_NEEDS_REPAIR)))
    story.deploy(**edits, password=f"password-{len(story.steps)}")


def _edit_after_the_tag_has_moved(story: Story, rng: random.Random) -> None:
    story.then(Action.MOVE_TAG)
    _disturb(story, rng)
    time_zone = _other(rng, TIME_ZONES, story.now.release.time_zone)
    story.deploy(**_some_edits(story, rng) | {"time_zone": time_zone})


def _disturb(story: Story, rng: random.Random) -> None:
    failovers = [Action.FAIL_OVER] * story.now.release.is_protected
    story.then(rng.choice([Action.MOVE_DATABASE, Action.LOSE_LEADER, *failovers]))


_EVENTS: dict[Callable[[Story, random.Random], None], float] = {
    _edit_the_file: 3,
    _ship_a_good_build: 4,
    _ship_a_bad_build: 3,
    _mistype_the_check: 1.5,
    _stumble_over_the_data: 2,
    _rotate_the_password: 1,
    _edit_after_the_tag_has_moved: 1.5,
}
