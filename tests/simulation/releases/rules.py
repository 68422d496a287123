"""The rules of a release, checked against what ran, what visitors got and what Cube printed.

1. A successful deploy ends where `docker compose up` would, in the same order.
2. Every deploy that is asked for is attempted.
3. After a failed deploy, visitors get the old release again, unless data is being upgraded. The
   command says at once why it waits, for how long, and how to give up.
4. A site without a volume starts its new task first, and an explicit order wins.
5. An image changes only if the file, a build or `pull_policy` says so, and the plan shows it.
6. A rollback brings back the whole release.
7. A restore is offered before the wait, never ordered, only if it could help, and to the right time.
8. A new password costs no more than the database's restart. A failing site is never "not urgent".

Each function yields sentences that begin with the number of the rule that was broken.
"""

import dataclasses
import datetime
import itertools
import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence

from cube.cli.exits import OK
from tests.simulation.releases.programs import (
    DATABASE_START_STEPS,
    REFUSED,
    Run,
    Shop,
    Trouble,
    Visit,
    digest_of,
)
from tests.simulation.releases.project import IMAGES, PORT, Build, Release
from tests.simulation.releases.steps import Action, Outcome, Step
from tests.simulation.year.terminal import Result, suggestions

RESTART_S = DATABASE_START_STEPS + 8  # how long a database may be away when it is replaced
AT_ONCE_S = 8.0  # for a report to reach the log, and the command to poll it
RESTORE_EARLY_MS_MAX = 2_000
GIVE_UP = "cube deployment fail"


@dataclasses.dataclass(frozen=True)
class Change:
    """A deploy or a rollback, with all that happened until the project came to rest."""

    step: Step
    before: Outcome
    result: Result
    began_s: float
    runs: Sequence[Run]  # since the first deploy
    visits: Sequence[Visit]
    slack_s: float  # the delay that a fault may have caused

    @property
    def started(self) -> list[Run]:
        return [run for run in self.runs if run.started_s >= self.began_s]

    @property
    def is_rollback(self) -> bool:
        return self.step.action is Action.ROLL_BACK

    @property
    def restore(self) -> str:
        """Return the restore that the command has mentioned, if any."""
        commands = suggestions(self.result.output)
        return next((one for one in commands if one.startswith("cube volume restore")), "")

    @property
    def undone(self) -> Release | None:
        """Return the release from which the project has gone back."""
        if self.is_rollback:
            return self.before.release
        return self.step.release if self.step.failing_service else None


def rule_for(step: Step) -> int:
    """Return the rule that says where the step must end."""
    if step.action is Action.ROTATE_PASSWORD:
        return 8
    if step.action is Action.ROLL_BACK:
        return 6
    return 3 if step.failing_service else 1


def is_of(run: Run, release: Release) -> bool:
    """Return True if the container is as the release's file describes it."""
    env = run.launch.env
    if run.service == "files":
        return True
    if run.service == "db":
        return (env["TZ"], run.password) == (release.time_zone, release.password)
    found = run.app, env["LOG_LEVEL"], run.password
    return found == (release.app, release.log_level, release.password)


def differences(shop: Shop, outcome: Outcome) -> Iterator[str]:
    """Yield the ways in which the hosts and the site differ from an outcome, without a number."""
    release = outcome.release
    if (answers := shop.visits[-1].answers) != {release.app.number}:
        yield f"visitors get {_listed(answers)} instead of release {release.app.number}"
    wanted = Counter(db=1, serve=release.replicas, files=int(release.has_static_files))
    found = Counter(run.service for run in shop.running())
    for service in (wanted - found) + (found - wanted):
        yield f"{service} runs {found[service]} times instead of {wanted[service]}"
    for run in shop.running():
        name = run.launch.task_name
        if not is_of(run, release):
            yield f"{name} belongs to another release"
        elif not run.is_listening:
            yield f"{name} does not listen"
        elif run.service == "serve" and release.check_port and run.check[-1:] != (str(PORT),):
            yield f"{name} has the check {' '.join(run.check)}"
        elif run.service == "files" and shop.static_files_of(run) != release.app.number:
            yield f"visitors get the static files of release {shop.static_files_of(run)}"
        elif run.service == "db" and shop.schema_of(run) != outcome.schema:
            yield f"the schema is {shop.schema_of(run)} instead of {outcome.schema}"
        elif run.service == "db" and not shop.accepts_only(run, release.password):
            yield "the database accepts another password than the file's"


def images(shop: Shop, outcome: Outcome) -> Iterator[str]:
    for run in shop.running("db"):
        if run.digest != digest_of(IMAGES.database, outcome.database_image):
            yield "rule 5: the database runs another image than it should"
    first: dict[str, str] = {}
    for run in shop.runs:
        is_tagged = run.service != "db" and run.launch.image != IMAGES.app
        if is_tagged and first.setdefault(run.launch.image, run.digest) != run.digest:
            yield f"rule 5: {run.launch.task_name} has run a newer {run.launch.image}"


def plan(result: Result) -> Iterator[str]:
    """Check the plan of a deploy that pulls a newer image of the database."""
    if IMAGES.database not in result.output:
        yield "rule 5: the plan does not show that the database gets another image"


def of_change(change: Change, shop: Shop) -> Iterator[str]:
    for rule in _exit_code, _order, _attempt, _waiting, _visits, _overlap, _restore:
        yield from rule(change)
    for run in change.started:
        if shop.is_upgrading(run) and run.ended_s is not None:
            yield f"rule 3: {run.launch.task_name} was stopped while it was upgrading its data"


def _exit_code(change: Change) -> Iterator[str]:
    step = change.step
    code = change.result.code
    if step.failing_service and code == OK:
        yield "rule 3: the command reports success for a bad release"
    may_pause = step.release.app.build is Build.UPGRADES_SLOWLY and "paused" in change.result.output
    if not (step.failing_service or code == OK or may_pause):
        yield f"rule {rule_for(step)}: the command fails for a good release"


def _order(change: Change) -> Iterator[str]:
    release = change.step.release
    for run in change.started:
        if run.trouble in (Trouble.NO_DATABASE, Trouble.WRONG_PASSWORD):
            rule = 1 if run.trouble is Trouble.NO_DATABASE else 8
            yield f"rule {rule}: {run.launch.task_name} has failed: {run.trouble}"
    if change.is_rollback:
        return
    before_hook = ["migrate", *["collectstatic"] * release.has_static_files]
    needs = {"migrate": ["db"], "hook": before_hook}
    needs["serve"] = before_hook + ["hook"] * release.has_hook
    for run in change.started:
        may_be_old = change.step.failing_service and is_of(run, change.before.release)
        for service in needs.get(run.service, ()) if is_of(run, release) and not may_be_old else ():
            own = [one for one in change.runs if one.service == service and is_of(one, release)]
            fresh = [one for one in own if one.started_s >= change.began_s]
            if not any(_is_met(one, run.started_s) for one in fresh or own):
                yield f"rule 1: {run.launch.task_name} starts before the new {service} is ready"


def _is_met(dependency: Run, at_s: float) -> bool:
    if dependency.ready_s is None or dependency.ready_s > at_s:
        return False
    return dependency.service != "db" or dependency.ended_s is None or dependency.ended_s > at_s


def _attempt(change: Change) -> Iterator[str]:
    release = change.step.release
    if change.is_rollback or release.app == change.before.release.app:
        return
    failing = {"web": "serve"}.get(change.step.failing_service, change.step.failing_service)
    started = {run.service for run in change.started if run.app == release.app}
    failed = {run.service for run in change.runs if run.app == release.app and run.trouble}
    for service in sorted(({failing} if failing else failed | {"serve"}) - started):
        yield f"rule 2: {service} of release {release.app.number} was never started"


def _waiting(change: Change) -> Iterator[str]:
    """Require a notice if the command went on waiting for a task that had failed its checks."""
    result = change.result
    unhealthy_s = [
        at_s
        for run in change.runs
        if run.service == "serve"
        for at_s in run.unhealthy_s
        if at_s >= change.began_s
    ]
    if not unhealthy_s or change.step.release.app.build is Build.CRASHES:
        return
    due_s = min(unhealthy_s) + AT_ONCE_S + change.slack_s
    length = max((length for at_s, length in result.progress if at_s <= due_s), default=0)
    said = result.output[:length]
    if (length == len(result.output) and result.progress[-1][0] <= due_s) or "rolling back" in said:
        return
    wanted = {"why": REFUSED, "how long it waits": r"waits? .*\b\d+[ms]", "how to give up": GIVE_UP}
    for what, pattern in wanted.items():
        if not re.search(pattern, said):
            yield f"rule 3: a task is unhealthy, but the command does not say {what}"


def _visits(change: Change) -> Iterator[str]:
    step = change.step
    old = change.before.release
    new = step.release
    got = Counter(answer for visit in change.visits for answer in visit.answers)
    is_replaced = _web_container(old) != _web_container(new)
    is_reached = step.failing_service in ("", "web")
    is_alone = min(old.replicas, new.replicas) == 1
    if got[Trouble.SILENCE] and not (is_replaced and is_reached and is_alone and _stops_first(new)):
        yield f"rule 4: nothing has answered visitors for {got[Trouble.SILENCE]} s"
    if got[Trouble.WRONG_PASSWORD]:
        yield f"rule 8: the site has had the wrong password for {got[Trouble.WRONG_PASSWORD]} s"
    if got[Trouble.OLD_SCHEMA]:
        yield "rule 1: visitors have got a release whose migration had not run"
    is_same = (old.time_zone, old.password) == (new.time_zone, new.password)
    is_kept = is_same and not new.pulls_always
    restarts = 0 if is_kept else 2 if step.failing_service else 1
    if got[Trouble.NO_DATABASE] > restarts * (RESTART_S + change.slack_s):
        yield f"rule {rule_for(step)}: the site has had no database for {got[Trouble.NO_DATABASE]} s"
    if not is_reached and new.app.number in got:
        yield f"rule 1: visitors have got a release whose {step.failing_service} has failed"


def _web_container(release: Release) -> tuple[object, ...]:
    """Return the values whose change needs a new container. Compose's hash includes the hooks."""
    return release.app, release.log_level, release.password, release.has_hook


def _stops_first(release: Release) -> bool:
    return release.order == "stop-first" or (release.has_uploads and not release.order)


def _overlap(change: Change) -> Iterator[str]:
    webs = [run for run in change.runs if run.service == "serve"]
    for old, new in itertools.combinations(webs if _stops_first(change.step.release) else (), 2):
        is_same_slot = old.launch.task_name == new.launch.task_name
        has_overlapped = old.is_running or (old.ended_s or 0.0) > new.started_s
        if is_same_slot and has_overlapped and new.started_s >= change.began_s:
            yield f"rule 4: {new.launch.task_name} starts before its old task has stopped"


def _restore(change: Change) -> Iterator[str]:
    result = change.result
    undone = change.undone
    target = change.step.outcome.release
    if undone is None:
        return
    one_shots = [run for run in change.runs if run.service in ("migrate", "hook")]
    known = ("migrate", "hook") if target.has_hook else ("migrate",)
    migrations = [run for run in one_shots if run.app != target.app or run.service not in known]
    own = (run for run in migrations if run.app == undone.app)
    effective = [run for run in own if 0 < run.found_schema < undone.app.schema]
    if not change.restore:
        is_news = effective and (change.is_rollback or effective[-1].started_s >= change.began_s)
        if is_news and target.is_protected:
            yield "rule 7: a migration has changed the schema, but no restore is offered"
        return
    if re.search(r"\brun this\b|\bmust\b", result.output) or not re.search(
        r"\bif\b", result.output
    ):
        yield "rule 7: a restore is ordered"
    served_s = min(run.started_s for run in change.runs if run.app == target.app)
    if not any(run.started_s > served_s for run in migrations):
        yield "rule 7: a restore is offered, although the migration was the same as before"
        return
    wait_s = change.began_s
    if "rolling back" in result.output:
        wait_s = result.printed_s("rolling back")
    is_awaited = change.is_rollback or "rolling back" in result.output
    if is_awaited and result.printed_s(change.restore) > wait_s + 1 + change.slack_s:
        yield "rule 7: the restore is printed only after the wait"
    at_ms = datetime.datetime.fromisoformat(change.restore.split()[-1]).timestamp() * 1000
    # A restored database has no archive until its next backup, and Cube says so.
    early_ms = math.inf if "back to its last restore" in result.output else RESTORE_EARLY_MS_MAX
    # An agent that has just restarted knows less exactly when it started the migration.
    early_ms += change.slack_s * 1_000
    # A migration first writes a second after its start.
    if not any(-early_ms <= at_ms - run.started_ms < 1_000 for run in migrations):
        yield "rule 7: the restore does not go back to the start of a migration"
    elif effective and at_ms >= effective[-1].started_ms + 1_000:
        yield "rule 7: the restore would keep the changes of the migration"


def _listed(answers: frozenset[int | Trouble]) -> str:
    words = (f"release {one}" if isinstance(one, int) else f"'{one}'" for one in answers)
    return " and ".join(sorted(words))
