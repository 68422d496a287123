"""Wait for a job to match its spec, and show the progress of its tasks.

This module polls the API ten times a second instead of following events. Polling costs some extra
requests while a user is watching, but it cannot miss a change and there is no stream to resume.

A service that crashes after half a second looks healthy at first, so `cube run` waits until the
leader has watched the tasks (see cube.scheduler.watch). After `cube start`, or when the same file
is submitted again, the deployment has already succeeded and does not check newly started tasks.
This module checks those tasks itself, using their start times and the local clock.
"""

import datetime
import time
from collections.abc import Callable, Container, Sequence

from cube.cli.exits import FAILED, TIMED_OUT, UNPLACED, CommandError, clean
from cube.cli.explanations import print_explanations
from cube.cli.job_state import (
    ENDED,
    exits_cleanly,
    is_done,
    is_surplus,
    is_unplaceable,
    min_healthy_s,
    never_restarts,
    serves,
    spelling_of,
    stop_s,
    summary,
    update_s,
)
from cube.cli.output import note
from cube.cli.waiting.failures import (
    describe_failures,
    last_output,
    logs_command,
    note_data_advice,
    why_failed,
)
from cube.cli.waiting.progress import Display, Lines, Notice, steps_of
from cube.cli.waiting.unhealthy import Outlook, UnhealthyTasks, outlook_of
from cube.client.client import Client
from cube.client.clustertime import now
from cube.client.errors import ApiProblem
from cube.model.deployment import start_watch_ms
from cube.model.diagnostics.refusals import IMAGE_ERRORS, VOLUME_MISSING
from cube.model.job import UpdatePolicy
from cube.model.lifecycle import LOOP_CRASHES_MIN, NO_FAILURES
from cube.model.spelling import JOB_FILE
from cube.model.task import PULLING
from cube.model.units import format_duration, plural
from cube.model.views.jobs import DeploymentView, JobView
from cube.model.views.tasks import TaskView
from cube.scheduler.advice import start_failure_advice

POLL_S = 0.1
# Each poll takes CPU time from the agent, so a long rollout is polled less often: the interval grows
# by POLL_S every POLL_GROWTH_S, which prolongs the wait by 2% at most.
POLL_GROWTH_S = 5.0
POLL_S_MAX = 0.5
# Placement is usually immediate, so explain the delay if a task is still unplaced after this long.
EXPLAIN_AFTER_S = 5.0
NO_PROGRESS_S = 300.0  # give up if no task makes progress for this long
# The leader normally decides a deployment's outcome by the deployment's deadline. If there is still
# no outcome this long after the deadline, assume that the leader is unable to decide.
DECISION_GRACE_S = 60.0
# Delay the failure notice, so that a failure that ends the deployment is not reported twice.
_FAILING_AFTER_S = 1.0
MIN_HEALTHY_S = UpdatePolicy().min_healthy_ms / 1000


class Watch:
    """A watcher that waits for one version of a job to become healthy or to complete.

    If `timeout_s` is None, it waits as long as the tasks make progress. If `deployment` is given,
    it stops when that deployment ends. If `is_new` is False, the version already existed, and its
    earlier failures are ignored.

    Afterwards, `awaits_promotion` is True if healthy canaries are waiting for a user to promote
    them, and `summary` describes the running tasks.
    """

    def __init__(
        self,
        *,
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
        self._spelling = JOB_FILE
        self._deployment = deployment
        self._was_open = False  # whether the deployment was ever seen in progress
        # State at the last poll: whether the deployment was running, and whether it replaces tasks.
        self._is_open = self._replaces = False
        self._goes_back = False  # whether a failure is rolled back
        self._awaited: DeploymentView | None = None  # the deployment, or the rollback that ends it
        # time at which the leader will mark the deployment as failed if there is no further
        # progress
        self._due_at: str | None = None
        self._is_new = is_new
        self._ended_before: set[str] = set()  # ids of tasks that ended before the wait began
        self._attempts_before: dict[str, int] = {}  # the tasks' attempts when the wait began
        # local time at which each serving task came up, keyed by (task id, attempt)
        self._serving_since: dict[tuple[str, int], float] = {}
        # reason for the rollback, or None if no rollback has started
        self._rolling_back: str | None = None
        self._client = client
        self._job = job
        self._version = version
        self._timeout_s = timeout_s
        self._started_at = time.monotonic()
        self._all_tasks: Sequence[TaskView] = ()  # all of the job's tasks, including finished ones
        self._display = shown or Lines()
        self._unhealthy = UnhealthyTasks(self._display)
        self._best = -1
        self._best_at = self._started_at
        # time at which a task was first found to be unplaceable
        self._unplaced_since: float | None = None
        self._why_polled_at = self._started_at  # time of the last `why` request
        self._unplaced_slots = 0  # number of unplaced slots in the last `why` response
        self._explained = False
        self._reported_pulls: set[str] = set()  # groups whose slow image pull has been announced
        self._failing_at: float | None = None
        self._reported_failing = False

    def until_done(self) -> JobView:
        """Wait until the deployment succeeds or the batch job completes, and return the job.

        Raise CommandError on failure or timeout.
        """
        try:
            return self._until_done()
        finally:
            self._display.pause()

    def _until_done(self) -> JobView:
        if not self._is_new:
            before = self._client.tasks(self._job)
            self._ended_before = {task.id for task in before if task.state in ENDED}
            self._attempts_before = {task.id: task.attempt for task in before}
        while True:
            job = self._client.job(self._job)
            self._spelling = spelling_of(job)
            self._all_tasks = self._client.tasks(self._job)
            tasks = self._current(job, self._all_tasks)
            self._display.update(tasks, _outdated_task_ids(job, tasks))
            self._check_volumes(tasks)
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
            growth = max(1.0, (time.monotonic() - self._started_at) / POLL_GROWTH_S)
            time.sleep(min(POLL_S * growth, POLL_S_MAX))

    def _is_over(self, job: JobView, tasks: Sequence[TaskView]) -> bool:
        """Return True if the wait is over. Raise CommandError if the version has failed."""
        if self._deployment is None:
            return is_done(job, tasks)
        deployment = self._client.deployment(self._deployment)
        self._is_open = deployment.status == "running"
        self._replaces = deployment.replaces
        self._goes_back = deployment.replaces or deployment.falls_back_to is not None
        self._awaited = deployment
        self._due_at = self._display.due_at = deployment.deadline_at
        if deployment.status == "successful":
            is_steady = self._is_steady(job, tasks)
            if is_steady and (self._was_open or self._is_new):
                self._note_message(deployment)
            return is_steady
        if self._is_open:
            self._was_open = True
            self.awaits_promotion = deployment.awaits_promotion
            self._report_watching(job, tasks)
            return self.awaits_promotion
        if job.status in ("stopping", "stopped"):
            return False  # the caller reports that the job is stopped
        # List the tasks again, because the task that caused the failure may have exited since the
        # last poll.
        self._all_tasks = self._client.tasks(self._job)
        if deployment.status == "failed":
            newest = self._client.deployment(deployment.job)
            if newest.rolls_back == deployment.version:
                self._report_rollback(deployment)
                self._awaited = newest
                self._display.due_at = newest.deadline_at
                self._is_open = newest.status in ("running", "successful")
                if self._is_open:
                    return False
            elif newest.version != deployment.version:
                what = f"{deployment.job} v{deployment.version} was superseded by v{newest.version}"
                raise CommandError(FAILED, what, hint=f"cube deployment watch {newest.id}")
            elif (is_done(job, tasks) and not self._unplaced_slots) or self._is_retrying():
                self._report_watching(job, tasks)
                # keep waiting, because the version may still become healthy and the leader will
                # detect that
                return False
        self._display.pause()
        if self._rolling_back is None:
            note_data_advice(deployment)
        if deployment.status == "rolled_back":
            self._note_message(self._client.deployment(deployment.job))
        raise self._deployment_error(deployment, tasks)

    def _note_message(self, found: DeploymentView) -> None:
        """Report what a deployment has left undone although it has succeeded."""
        if found.status == "successful" and found.message:
            self._display.pause()
            note(f"warning: {clean(found.message)}")

    def _is_retrying(self) -> bool:
        """Return True if the version failed before waiting began and no task has failed since then.

        The cause of the earlier failure may have been fixed by now.
        """
        is_late = self._is_new or self._was_open
        return not is_late and not self._newly_failed(("failed", "rejected"))

    def _newly_failed(self, states: Sequence[str]) -> list[TaskView]:
        """Return the version's tasks that have entered any state in `states` since waiting began.

        A task that keeps crashing counts as failed, because its restarts may be unlimited.
        """
        return [
            task
            for task in self._all_tasks
            if ("failed" if self._has_crashed_again(task) else task.state) in states
            and task.version == self._version
            and task.id not in self._ended_before
        ]

    def _has_crashed_again(self, task: TaskView) -> bool:
        attempts_min = max(LOOP_CRASHES_MIN, self._attempts_before.get(task.id, 0))
        is_down = task.state == "pending" and task.reason not in NO_FAILURES
        return is_down and task.attempt > attempts_min

    def _is_steady(self, job: JobView, tasks: Sequence[TaskView]) -> bool:
        """Return True if all tasks are placed and have been healthy for long enough.

        A deployment that has just succeeded has already verified this condition. An older
        deployment has not checked tasks that started later (after `cube start`), so this method
        measures their uptime itself.
        """
        if any(task.node_id is None for task in tasks):
            return False
        if self._was_open:
            return True
        at = time.monotonic()
        serving = {(task.id, task.attempt): _uptime_s(task) for task in tasks if serves(task)}
        self._serving_since = {
            key: self._serving_since.get(key, at - up_s) for key, up_s in serving.items()
        }
        if not is_done(job, tasks):
            return False
        failed = {task.name for task in self._newly_failed(("failed",))}
        watched = [task for task in tasks if serves(task) and not exits_cleanly(task)]
        up_s = {task.id: at - self._serving_since[task.id, task.attempt] for task in watched}
        proven = {task.group for task in watched if up_s[task.id] >= MIN_HEALTHY_S}
        if all(up_s[task.id] >= _watch_s(job, task, failed, proven) for task in watched):
            return True
        self._report_watching(job, tasks)
        return False

    def _report_watching(self, job: JobView, tasks: Sequence[TaskView]) -> None:
        """Report that all tasks are running and are being watched."""
        watched_ms = round(update_s(job, "min_healthy") * 1000)
        is_adaptive = any(min_healthy_s(job, group) is None for group in job.groups)
        is_up = (is_adaptive or watched_ms > 0) and bool(tasks) and is_done(job, tasks)
        what = "early failures" if is_adaptive else format_duration(watched_ms)
        self._display.set_status(f"{summary(tasks)}; watching for {what}" if is_up else "")

    def _report_rollback(self, found: DeploymentView) -> None:
        """Announce the rollback once, and record its cause before the failed tasks are removed."""
        if self._rolling_back is not None:
            return
        self._rolling_back = why_failed(self._client, found, self._all_tasks)
        self._display.pause()
        note(f"{found.job} v{found.version} failed: {clean(found.message)}")
        note(f"rolling back to v{found.from_version}")
        note_data_advice(found)

    def _deployment_error(self, found: DeploymentView, tasks: Sequence[TaskView]) -> CommandError:
        what = f"{found.job} v{found.version}"
        logs = logs_command(found.job, found.version)
        version_tasks = [task for task in self._all_tasks if task.version == found.version]
        why = self._rolling_back or why_failed(self._client, found, self._all_tasks)
        if found.status == "rolled_back":
            what += f" failed; rolled back to v{found.from_version}"
            show = f"cube deployment show {found.id}"
            return CommandError(
                FAILED, what, why, f"{logs}\n{show}" if _has_run(version_tasks) else show
            )
        if found.status == "paused":
            fail = f"cube deployment fail {found.id}"
            hint = f"cube deployment resume {found.id}\n{fail}"
            if found.resumes:
                hint = f"{logs}\n{fail}    starts v{found.from_version} on the data as it is now"
            return CommandError(FAILED, f"{what} is paused", why, hint)
        if (self._unplaced_slots or any(map(is_unplaceable, tasks))) and not any(
            task.state in ("failed", "rejected") for task in version_tasks
        ):
            what += " failed: some of its tasks cannot be placed"
            return CommandError(UNPLACED, what, clean(found.message), f"cube why {found.job}")
        return CommandError(FAILED, f"{what} failed", why, self._hint(version_tasks, logs))

    def _describe_failures(self, tasks: Sequence[TaskView]) -> str:
        output = last_output(self._client, self._all_tasks, self._version)
        return "\n".join(part for part in (describe_failures(tasks), output) if part)

    def _current(self, job: JobView, tasks: Sequence[TaskView]) -> list[TaskView]:
        """Return the newest task in each required slot, plus surplus tasks that are still running."""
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
            self._best_at = time.monotonic()  # a running batch task may take arbitrarily long
        score = sum(steps_of(task) for task in tasks)
        if score > self._best:
            self._best = score
            self._best_at = time.monotonic()

    def _check_time(self, job: JobView, tasks: Sequence[TaskView]) -> None:
        at = time.monotonic()
        unplaced = sum(map(is_unplaceable, tasks)) or self._poll_unplaced_slots(tasks, at)
        self._report_failing(job, tasks, at)
        self._unhealthy.report(self._all_tasks, job.version, self._outlook(job, at))
        if not unplaced:
            self._unplaced_since = None
        elif self._unplaced_since is None:
            self._unplaced_since = self._why_polled_at if self._unplaced_slots else at
        elif not self._explained and at - self._unplaced_since > EXPLAIN_AFTER_S:
            self._explained = True
            self._display.pause()
            self._check_images()
            note(f"{plural(unplaced, 'task')} of {self._job} cannot be placed yet:")
            self._explain()
            note("Cube will keep trying; press Ctrl-C to stop watching")
        if self._timeout_s is not None and at - self._started_at > self._timeout_s:
            raise self._timed_out(unplaced, tasks)
        stall_limit_s = NO_PROGRESS_S
        # While a deployment is running, the leader enforces the deployment's own deadline.
        if self._is_open:
            stall_limit_s = (
                update_s(job, "deadline") + update_s(job, "min_healthy") + DECISION_GRACE_S
            )
            # Stopping an old task or pulling an image can take a long time.
            if not self._is_overdue():
                return
        stall_limit_s += stop_s(job)  # a task shows no progress during its grace period
        # Keep waiting if tasks are unplaced, because capacity may become available at any time.
        if at - self._best_at > stall_limit_s and not unplaced:
            what = f"{self._job} v{job.version} has made no progress for"
            raise self._failed(f"{what} {format_duration(round(stall_limit_s * 1000))}", tasks)

    def _outlook(self, job: JobView, at: float) -> Outlook:
        if self._awaited is not None and self._awaited.status == "running":
            return outlook_of(self._awaited)
        left_s = self._best_at + NO_PROGRESS_S + stop_s(job) - at
        if self._timeout_s is not None:
            left_s = min(left_s, self._started_at + self._timeout_s - at)
        limit = format_duration(max(1, round(left_s)) * 1000)
        return Outlook(f"this command waits up to {limit}; press Ctrl-C to stop watching")

    def _is_overdue(self) -> bool:
        if self._due_at is None:
            return False
        return (
            now() - datetime.datetime.fromisoformat(self._due_at)
        ).total_seconds() > DECISION_GRACE_S

    def _check_images(self) -> None:
        """Raise CommandError if no node could pull the image, since waiting will not help.

        Do not raise during an update, because the update will be rolled back.
        """
        rejected = [
            task for task in self._newly_failed(("rejected",)) if task.reason in IMAGE_ERRORS
        ]
        if rejected and not self._goes_back:
            what = f"{self._job} v{self._version} failed: no node could pull its image"
            raise CommandError(
                FAILED, what, describe_failures(rejected[-1:]), self._hint(rejected[-1:], "")
            )

    def _check_volumes(self, tasks: Sequence[TaskView]) -> None:
        """Raise CommandError if a volume's data is missing, since only a person can decide then."""
        if not any(task.reason == VOLUME_MISSING for task in tasks):
            return
        for found in self._client.why(self._job).explanations:
            if any(reason.code == VOLUME_MISSING for reason in found.reasons):
                hint = "\n".join(found.suggestions)
                raise CommandError(FAILED, f"{self._job} cannot start", found.summary, hint)

    def _report_failing(self, job: JobView, tasks: Sequence[TaskView], at: float) -> None:
        """Report, only once, that tasks are failing and Cube is retrying them."""
        failed = self._newly_failed(("failed",))
        is_reported = self._reported_failing or self._rolling_back is not None
        if is_reported or all(never_restarts(job, task.group) for task in failed):
            return
        if self._failing_at is None:
            self._failing_at = at
        elif at - self._failing_at > _FAILING_AFTER_S:
            self._reported_failing = True
            [hint, *_] = self._hint(failed, f"cube logs {self._job}").split("\n")
            what = f"tasks of {self._job} are failing:\n{self._describe_failures(failed)}"
            retries = f"Cube will keep trying. next: {hint}"
            outlook = self._outlook(job, at)
            self._display.notice(Notice(f"{what}\n{retries}", outlook.wait, outlook.hint))

    def _timed_out(self, unplaced: int, tasks: Sequence[TaskView]) -> CommandError:
        assert self._timeout_s is not None
        hint = f"cube why {self._job}"
        if unplaced:
            if not self._explained:
                self._explain()
            what = f"timed out: {plural(unplaced, 'task')} of {self._job} could not be placed"
            return CommandError(UNPLACED, what, hint=hint)
        limit = format_duration(round(self._timeout_s * 1000))
        if not describe_failures(tasks):
            why = f"{summary(tasks)}, for less than {self._spelling.key('update.min_healthy')}"
            return CommandError(TIMED_OUT, f"timed out after {limit}", why, hint)
        why = self._describe_failures(tasks)
        return CommandError(
            TIMED_OUT, f"timed out after {limit}: {self._job} is not running", why, hint
        )

    def _poll_unplaced_slots(self, tasks: Sequence[TaskView], at: float) -> int:
        """Return the number of slots with a serving task whose replacement cannot be placed.

        This happens with start-first updates, or if no other node meets new constraints. Only the
        `why` endpoint reports such slots. Also announce the image pulls that it reports.
        """
        stays = self._is_open and not self._replaces  # existing tasks are updated in place
        if not any(serves(task) and (stays or task.version < self._version) for task in tasks):
            self._unplaced_slots = 0
        elif at - self._why_polled_at > EXPLAIN_AFTER_S / 2:
            found = self._client.why(self._job).explanations
            self._unplaced_slots = sum(
                len(explanation.slots) for explanation in found if explanation.kind == "unplaced"
            )
            self._why_polled_at = at
            for one in found:
                is_pull = any(reason.code == PULLING for reason in one.reasons)
                if is_pull and one.group not in self._reported_pulls:
                    self._reported_pulls.add(one.group)
                    self._display.pause()
                    note(f"{self._job}/{one.group}: {one.summary}")
        return self._unplaced_slots

    def _failed(self, what: str, tasks: Sequence[TaskView]) -> CommandError:
        hint = self._hint(tasks, f"cube logs {self._job}")
        return CommandError(FAILED, what, self._describe_failures(tasks), hint)

    def _explain(self) -> None:
        self._display.pause()
        found = self._client.why(self._job).explanations
        print_explanations(found, note)

    def _hint(self, tasks: Sequence[TaskView], logs: str) -> str:
        """Return the hint to show after a failure.

        A task that could not be started has no logs. If that was the last failure, the hint
        explains how to fix the cause instead.
        """
        failed = [task for task in tasks if task.state in ("failed", "rejected")]
        last = max(failed, key=lambda task: task.finished_at or "", default=None)
        if last is not None and (
            fixes := start_failure_advice(last.reason, last.group, self._spelling)
        ):
            return "\n".join(fixes)
        return f"{logs}\ncube why {self._job}" if _has_run(tasks) else f"cube why {self._job}"


def _outdated_task_ids(job: JobView, tasks: Sequence[TaskView]) -> frozenset[str]:
    """Return the ids of running tasks that are outdated or no longer have a slot."""
    return frozenset(
        task.id
        for task in tasks
        if is_surplus(job, task) or (serves(task) and task.version != job.version)
    )


def _rank(task: TaskView) -> tuple[bool, str]:
    ended = task.state in ENDED and task.state != "completed"
    return (not ended, task.created_at or "")


def _watch_s(job: JobView, task: TaskView, failed: Container[str], proven: Container[str]) -> float:
    """Return how long a task of a version that has already succeeded must run.

    `failed` holds the names of the slots in which an earlier task has failed, and `proven` those of
    the groups in which a task has run for MIN_HEALTHY_S.
    """
    if (explicit_s := min_healthy_s(job, task.group)) is not None:
        return explicit_s
    is_checked = task.health == "healthy"
    if task.attempt > 1 or task.name in failed or not (is_checked or task.group in proven):
        return MIN_HEALTHY_S
    return start_watch_ms(is_checked) / 1000


def _uptime_s(task: TaskView) -> float:
    """Return the task's uptime in seconds.

    The uptime is the difference between the cluster's current time and the start time recorded by
    the node's clock.
    """
    if task.started_at is None:
        return 0.0
    return max(0.0, (now() - datetime.datetime.fromisoformat(task.started_at)).total_seconds())


def _has_run(tasks: Sequence[TaskView]) -> bool:
    """Return True if any of the failed tasks actually started, and may therefore have logs.

    If no task has failed, consider all tasks.
    """
    failed = [task for task in tasks if task.state in ("failed", "rejected")]
    return any(task.started_at or task.exit_code is not None for task in failed or tasks)


def wait_until(
    condition: Callable[[], bool], timeout_s: float | None, poll_s: float = POLL_S
) -> bool:
    """Poll until `condition` is true and return True, or return False after `timeout_s`."""
    deadline = None if timeout_s is None else time.monotonic() + timeout_s
    while not condition():
        if deadline is not None and time.monotonic() > deadline:
            return False
        time.sleep(poll_s)
    return True


def tasks_gone(client: Client, job: str, desired: str = "", away: Container[str] = ()) -> bool:
    """Return True if all of the job's tasks have ended.

    Tasks on nodes that are down, or whose ids are in `away`, are treated as lost. If `desired` is
    given, only tasks with that desired state are considered. Passing "remove" selects the tasks of
    a removed job and excludes those of a new job with the same name.
    """
    tasks = _tasks(client, job, desired)
    return all(
        task.state in ENDED or task.node_id is None or task.node_id in away for task in tasks
    )


def lost_tasks(client: Client, job: str, desired: str, away: Container[str]) -> list[TaskView]:
    """Return the tasks that `tasks_gone` counts as ended although their nodes have not said so."""
    tasks = _tasks(client, job, desired)
    return [task for task in tasks if task.state == "lost" or task.node_id in away]


def _tasks(client: Client, job: str, desired: str) -> list[TaskView]:
    try:
        return [task for task in client.tasks(job) if desired in ("", task.desired)]
    except ApiProblem as problem:
        if problem.status == 404:
            return []
        raise
