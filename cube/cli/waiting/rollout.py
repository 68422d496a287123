"""Waiting for a job to be what its spec says, and showing its tasks on their way.

It polls the API ten times a second instead of following events: it cannot miss anything and has nothing
to resume. Cost: some requests while a person watches.

A service that dies after half a second looks healthy until then, so `cube run` takes at least
`min_healthy` (10 s); `--detach` does not wait. A deployment that succeeded earlier (`cube start`, the
same file again) says nothing about tasks that started since: those are watched here, by their start and
this machine's clock.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable, Sequence

from cube.cli.exits import FAILED, TIMED_OUT, UNPLACED, CommandError
from cube.cli.explanations import print_explanations
from cube.cli.job_state import (
    ENDED,
    has_no_place,
    is_done,
    is_surplus,
    serves,
    stays_ended,
    summary,
    update_s,
)
from cube.cli.output import note
from cube.cli.waiting.failures import last_output, logs_command, message_of, trouble, why_failed
from cube.cli.waiting.progress import Display, Lines, steps_of
from cube.client.client import Client
from cube.client.clustertime import now
from cube.client.errors import ApiProblem
from cube.model.diagnostics.refusals import OF_IMAGE
from cube.model.units import format_duration, plural
from cube.model.views.jobs import DeploymentView, JobView
from cube.model.views.tasks import TaskView
from cube.scheduler.advice import of_refusal

POLL_S = 0.1
WHY_AFTER_S = 5.0  # a place is usually found at once: after this, say why it is not
NO_PROGRESS_S = 300.0  # nothing has become healthier for that long
VERDICT_S = 60.0  # the leader decides a deployment at its deadline; so much later it cannot
_FAILING_AFTER_S = 1.0  # a failure that ends the deployment is told as that, and not twice


class Watch:
    """One wait. `timeout_s` None: as long as there is progress. `deployment`: the id of what rolls
    the version out; where there is one, its end is what is waited for. `is_new` False: the version was
    there before, and what has failed of it by now does not count. Afterwards `awaits_promotion` says
    that its canaries are healthy and the next step is a person's, and `summary` what runs."""

    def __init__(
        self,
        client: Client,
        job: str,
        version: int,
        timeout_s: float | None,
        deployment: str | None = None,
        is_new: bool = True,
        shown: Display | None = None,
    ) -> None:
        self.awaits_promotion = False
        self.summary = ""
        self.advice: Callable[[str], str] = str  # in the words of the user's file
        self._deployment = deployment
        self._was_open = False  # the deployment was seen undecided
        self._is_open = self._replaces = False  # as the deployment was last seen
        self._due_at: str | None = None  # when the leader gives it up if it gets no further
        self._is_new = is_new
        self._ended_before: set[str] = set()  # ids of tasks
        self._serving_since: dict[tuple[str, int], float] = {}  # by task and attempt
        self._rolling_back: str | None = None  # why, once that has begun
        self._client = client
        self._job = job
        self._version = version
        self._timeout_s = timeout_s
        self._began = time.monotonic()
        self._every: Sequence[TaskView] = ()  # the job's tasks, ended ones too
        self._shown = shown or Lines()
        self._best = -1
        self._best_at = self._began
        self._placeless_at: float | None = None  # since when some task has had no place
        self._asked_at = self._began  # when `why` was last asked
        self._told_placeless = 0  # slots that it said have no place
        self._explained = False
        self._failing_at: float | None = None
        self._told_failing = False

    def until_done(self) -> JobView:
        """The deployment is successful, or the batch complete. Raises CommandError when that cannot be
        or takes too long."""
        try:
            return self._until_done()
        finally:
            self._shown.pause()

    def _until_done(self) -> JobView:
        if not self._is_new:
            before = self._client.tasks(self._job)
            self._ended_before = {task.id for task in before if task.state in ENDED}
        while True:
            job = self._client.job(self._job)
            self._every = self._client.tasks(self._job)
            tasks = self._current(job, self._every)
            self._shown.update(tasks, _behind(job, tasks))
            if self._is_over(job, tasks):
                self.summary = summary([task for task in tasks if not is_surplus(job, task)])
                return job
            if job.status in ("stopping", "stopped"):
                hint = f"cube start {self._job}"
                raise CommandError(FAILED, f"{self._job} is stopped", hint=hint)
            if job.status == "failed" and not self._is_open:
                raise self._failed(f"{self._job} v{job.version} failed", tasks)
            self._note_progress(job, tasks)
            self._check_time(job, tasks)
            time.sleep(POLL_S)

    def _is_over(self, job: JobView, tasks: Sequence[TaskView]) -> bool:
        """Raises CommandError when the version was given up."""
        if self._deployment is None:
            return is_done(job, tasks)
        found = self._client.deployment(self._deployment)
        self._is_open, self._replaces = found.status == "running", found.replaces
        self._due_at = self._shown.due_at = found.deadline_at
        if found.status == "successful":
            return self._is_steady(job, tasks)
        if self._is_open:
            self._was_open = True
            self.awaits_promotion = found.awaits_promotion
            self._tell_watching(job, tasks)
            return self.awaits_promotion
        if job.status in ("stopping", "stopped"):
            return False  # which the caller tells
        # The task that failed the deployment may have ended after the tasks were listed.
        self._every = self._client.tasks(self._job)
        if found.status == "failed":
            newest = self._client.deployment(found.job)
            if newest.rolls_back == found.version:
                self._tell_rolling_back(found)
                self._is_open = newest.status in ("running", "successful")
                if self._is_open:
                    return False
            elif newest.version != found.version:
                what = f"{found.job} v{found.version} was superseded by v{newest.version}"
                raise CommandError(FAILED, what, hint=f"cube deployment watch {newest.id}")
            elif (is_done(job, tasks) and not self._told_placeless) or self._is_tried_again():
                self._tell_watching(job, tasks)
                return False  # it may come up late, and the leader will see it
        raise self._given_up(found, tasks)

    def _is_tried_again(self) -> bool:
        """The version had failed before this wait, and no task has failed since: what was missing may be
        there by now."""
        is_late = self._is_new or self._was_open
        return not is_late and not self._newly_failed(("failed", "rejected"))

    def _newly_failed(self, states: Sequence[str]) -> list[TaskView]:
        """Tasks of the version that have ended so since this wait began."""
        return [
            task
            for task in self._every
            if task.state in states
            and task.version == self._version
            and task.id not in self._ended_before
        ]

    def _is_steady(self, job: JobView, tasks: Sequence[TaskView]) -> bool:
        """A deployment that has just succeeded has watched its tasks. An older one says nothing of those
        that have started since (`cube start`), so these are watched here for as long."""
        if any(task.node_id is None for task in tasks):
            return False
        if self._was_open:
            return True
        at = time.monotonic()
        serving = {(task.id, task.attempt): _up_s(task) for task in tasks if serves(task)}
        self._serving_since = {
            key: self._serving_since.get(key, at - up_s) for key, up_s in serving.items()
        }
        if not is_done(job, tasks):
            return False
        youngest = max(self._serving_since.values(), default=0.0)
        if at - youngest >= update_s(job, "min_healthy"):
            return True
        self._tell_watching(job, tasks)
        return False

    def _tell_watching(self, job: JobView, tasks: Sequence[TaskView]) -> None:
        """Everything runs: what is waited for now is that it stays so."""
        watched_ms = round(update_s(job, "min_healthy") * 1000)
        is_up = watched_ms > 0 and bool(tasks) and is_done(job, tasks)
        told = f"{summary(tasks)}; watching for {format_duration(watched_ms)}"
        self._shown.tell(told if is_up else "")

    def _tell_rolling_back(self, found: DeploymentView) -> None:
        """Once. The cause is kept as long as its tasks are."""
        if self._rolling_back is not None:
            return
        self._rolling_back = why_failed(self._client, found, self._every)
        self._shown.pause()
        note(f"{found.job} v{found.version} failed: {message_of(found)}")
        note(f"rolling back to v{found.from_version}")

    def _given_up(self, found: DeploymentView, tasks: Sequence[TaskView]) -> CommandError:
        what = f"{found.job} v{found.version}"
        logs = logs_command(found.job, found.version)
        mine = [task for task in self._every if task.version == found.version]
        why = self._rolling_back or why_failed(self._client, found, self._every)
        if found.status == "rolled_back":
            what += f" failed; rolled back to v{found.from_version}"
            show = f"cube deployment show {found.id}"
            return CommandError(FAILED, what, why, f"{logs}\n{show}" if _has_run(mine) else show)
        if found.status == "paused":
            hint = f"cube deployment resume {found.id}\ncube deployment fail {found.id}"
            return CommandError(FAILED, f"{what} is paused", why, hint)
        if (self._told_placeless or any(map(has_no_place, tasks))) and not any(
            task.state in ("failed", "rejected") for task in mine
        ):
            what += " failed: some of its tasks cannot be placed"
            return CommandError(UNPLACED, what, message_of(found), f"cube why {found.job}")
        return CommandError(FAILED, f"{what} failed", why, self._hint(mine, logs))

    def _trouble(self, tasks: Sequence[TaskView]) -> str:
        output = last_output(self._client, self._every, self._version)
        return "\n".join(part for part in (trouble(tasks), output) if part)

    def _current(self, job: JobView, tasks: Sequence[TaskView]) -> list[TaskView]:
        """The newest task of each slot that is wanted, and what has yet to end of the others."""
        newest: dict[str, TaskView] = {}
        for task in tasks:
            is_done_batch = job.type == "batch" and task.state in ENDED
            if task.desired != "run" and not is_done_batch and not is_surplus(job, task):
                continue
            known = newest.get(task.name)
            if known is None or _rank(task) >= _rank(known):
                newest[task.name] = task
        return sorted(newest.values(), key=lambda task: (task.group, task.slot))

    def _note_progress(self, job: JobView, tasks: Sequence[TaskView]) -> None:
        if job.type == "batch" and any(task.state == "running" for task in tasks):
            self._best_at = time.monotonic()  # it may take as long as it takes
        score = sum(steps_of(task) for task in tasks)
        if score > self._best:
            self._best, self._best_at = score, time.monotonic()

    def _check_time(self, job: JobView, tasks: Sequence[TaskView]) -> None:
        at = time.monotonic()
        unplaced = sum(map(has_no_place, tasks)) or self._ask_for_placeless(tasks, at)
        self._tell_failing(job, tasks, at)
        if not unplaced:
            self._placeless_at = None
        elif self._placeless_at is None:
            self._placeless_at = self._asked_at if self._told_placeless else at
        elif not self._explained and at - self._placeless_at > WHY_AFTER_S:
            self._explained = True
            self._shown.pause()
            self._check_images()
            note(f"{plural(unplaced, 'task')} of {self._job} cannot be placed yet:")
            self._explain()
            note("Cube keeps trying; Ctrl-C stops watching")
        if self._timeout_s is not None and at - self._began > self._timeout_s:
            raise self._timed_out(unplaced, tasks)
        patience_s = NO_PROGRESS_S
        if self._is_open:  # the leader's to judge, and it has its own measure
            patience_s = update_s(job, "deadline") + update_s(job, "min_healthy") + VERDICT_S
            if not self._is_overdue():  # an old task takes its time to stop, an image to be pulled
                return
        if at - self._best_at > patience_s and not unplaced:  # room may come at any time
            what = f"{self._job} v{job.version} has made no progress for"
            raise self._failed(f"{what} {format_duration(round(patience_s * 1000))}", tasks)

    def _is_overdue(self) -> bool:
        if self._due_at is None:
            return False
        return (now() - datetime.datetime.fromisoformat(self._due_at)).total_seconds() > VERDICT_S

    def _check_images(self) -> None:
        """Raises CommandError when no node could get the image: another node, or a little patience, is no
        help. An update goes on to its end, which takes it back."""
        refused = [task for task in self._newly_failed(("rejected",)) if task.reason in OF_IMAGE]
        if refused and not self._replaces:
            what = f"{self._job} v{self._version} failed: no node could get its image"
            raise CommandError(FAILED, what, trouble(refused[-1:]), self._hint(refused[-1:], ""))

    def _tell_failing(self, job: JobView, tasks: Sequence[TaskView], at: float) -> None:
        """Once, that some tasks fail, while Cube goes on with them."""
        failed = self._newly_failed(("failed",))
        is_told = self._told_failing or self._rolling_back is not None
        if is_told or all(stays_ended(job, task.group) for task in failed):
            return
        if self._failing_at is None:
            self._failing_at = at
        elif at - self._failing_at > _FAILING_AFTER_S:
            self._told_failing = True
            self._shown.pause()
            note(f"tasks of {self._job} are failing:\n{self._trouble(failed)}")
            [hint, *_] = self._hint(failed, f"cube logs {self._job}").split("\n")
            note(f"Cube keeps trying; Ctrl-C stops watching. next: {hint}")

    def _timed_out(self, unplaced: int, tasks: Sequence[TaskView]) -> CommandError:
        assert self._timeout_s is not None
        hint = f"cube why {self._job}"
        if unplaced:
            if not self._explained:
                self._explain()
            what = f"timed out: {plural(unplaced, 'task')} of {self._job} could not be placed"
            return CommandError(UNPLACED, what, hint=hint)
        limit = format_duration(round(self._timeout_s * 1000))
        if not trouble(tasks):
            why = f"{summary(tasks)}, for less than update.min_healthy"
            return CommandError(TIMED_OUT, f"timed out after {limit}", why, hint)
        why = self._trouble(tasks)
        return CommandError(
            TIMED_OUT, f"timed out after {limit}: {self._job} is not running", why, hint
        )

    def _ask_for_placeless(self, tasks: Sequence[TaskView], at: float) -> int:
        """Slots whose new task has no place while the old one serves on: start-first, or because no other
        node meets new constraints. Only `why` tells of those."""
        stays = self._is_open and not self._replaces  # tasks go on as ones of the new version
        if not any(serves(task) and (stays or task.version < self._version) for task in tasks):
            self._told_placeless = 0
        elif at - self._asked_at > WHY_AFTER_S / 2:
            found = self._client.why(self._job).explanations
            self._told_placeless = sum(len(one.slots) for one in found if one.kind == "unplaced")
            self._asked_at = at
        return self._told_placeless

    def _failed(self, what: str, tasks: Sequence[TaskView]) -> CommandError:
        hint = self._hint(tasks, f"cube logs {self._job}")
        return CommandError(FAILED, what, self._trouble(tasks), hint)

    def _explain(self) -> None:
        self._shown.pause()
        found = self._client.why(self._job).explanations
        print_explanations(found, lambda line: note(self.advice(line)))

    def _hint(self, tasks: Sequence[TaskView], logs: str) -> str:
        """How to mend the last failure if that task could not be started: it has printed nothing."""
        failed = [task for task in tasks if task.state in ("failed", "rejected")]
        last = max(failed, key=lambda task: task.finished_at or "", default=None)
        if last is not None and (mends := of_refusal(last.reason, last.group)):
            return self.advice("\n".join(mends))
        return f"{logs}\ncube why {self._job}" if _has_run(tasks) else f"cube why {self._job}"


def _behind(job: JobView, tasks: Sequence[TaskView]) -> frozenset[str]:
    """Ids of tasks that run and are not of the version that is wanted now, or have no slot any more."""
    return frozenset(
        task.id
        for task in tasks
        if is_surplus(job, task) or (serves(task) and task.version != job.version)
    )


def _rank(task: TaskView) -> tuple[bool, str]:
    ended = task.state in ENDED and task.state != "completed"
    return (not ended, task.created_at or "")


def _up_s(task: TaskView) -> float:
    """Since it started, by its node's clock and ours."""
    if task.started_at is None:
        return 0.0
    return max(0.0, (now() - datetime.datetime.fromisoformat(task.started_at)).total_seconds())


def _has_run(tasks: Sequence[TaskView]) -> bool:
    """Return True if one of those that failed was started, or of all where none has failed. What could not
    be started has printed nothing."""
    failed = [task for task in tasks if task.state in ("failed", "rejected")]
    return any(task.started_at or task.exit_code is not None for task in failed or tasks)


def wait_until(condition: Callable[[], bool], timeout_s: float | None) -> bool:
    """False when `timeout_s` has passed without it."""
    deadline = None if timeout_s is None else time.monotonic() + timeout_s
    while not condition():
        if deadline is not None and time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True


def tasks_gone(client: Client, job: str, desired: str = "") -> bool:
    """Return True if all tasks of the job have ended; those of a node that is down are lost. `desired`:
    only these tasks. "remove" are those of a removed job, and not of a new one with its name."""
    try:
        tasks = client.tasks(job)
    except ApiProblem as problem:
        if problem.status == 404:
            return True
        raise
    return all(
        task.state in ENDED or task.node_id is None
        for task in tasks
        if not desired or task.desired == desired
    )
