"""Property tests for cron jobs under random clock jumps, leader changes and user actions."""

from hypothesis import given, settings
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.cron_runs import DUE_COUNTED_MAX, RUNS_ACTIVE_MAX
from cube.model.job import Overlap
from cube.model.outcome import PlanApplied
from cube.scheduler.plan import Scheduler
from tests.fakes.cron_cluster import Crontab, nightly
from tests.support.builders import START_MS
from tests.support.examples import examples
from tests.support.invariants import violations

MINUTE_MS = 60_000
PERIODS = (1, 5, 15)  # cron schedule intervals, in minutes
ACTIONS = (
    ["plan"] * 8
    + ["time"] * 5
    + ["jump", "back", "leader", "lost", "again", "late"] * 2
    + ["run", "run", "complete", "complete", "fail", "stop", "start", "submit", "trigger"]
)


class World(Crontab):
    """A simulated cluster with one cron job. It records when each scheduled run was due."""

    def __init__(self, period: int, overlap: Overlap, count: int) -> None:
        super().__init__("a", "b")
        self.now_ms = START_MS
        self.noted = Scheduler()
        self.before, self.seen = self.state, len(self.steps)
        self.proposed: list[c.ApplyPlan] = []
        # the time at which each started run was due according to the schedule
        self.due: list[int] = []
        self.overlaps: set[Overlap] = set()
        self.schedule(period, overlap, count)

    def schedule(self, period: int, overlap: Overlap, count: int) -> None:
        self.period_ms = period * MINUTE_MS
        self.overlaps.add(overlap)
        minutes = "*" if period == 1 else f"*/{period}"
        self.submit(nightly(f"{minutes} * * * *", overlap, count=count))

    def propose(self) -> c.ApplyPlan | None:
        now_ms = max(self.now_ms, self.state.now_ms)
        args = (self.state, now_ms, self.term, f"seed-{self.state.index}")
        plan = self.scheduler.plan(*args)
        assert plan == Scheduler().plan(*args)  # cached state must not affect the plan
        for step in self.steps[self.seen :]:
            self.noted.note(self.before, step.state, step.events)
            self.before = step.state
        self.seen = len(self.steps)
        # a scheduler that is notified of each state change must produce the same plan
        assert plan == self.noted.plan(*args)
        if plan.command is not None:
            self.proposed.append(plan.command)
        return plan.command

    def apply(self, command: c.ApplyPlan) -> None:
        before, known = self.job, {run.run for run in self.runs}
        active = sum(run.active for run in self.runs)
        outcome = self.do(command)
        after = self.job
        assert before.cron is not None
        assert after.cron is not None
        begun = [run for run in self.runs if run.run and run.run not in known]
        assert len(begun) <= 1
        self.due += [run.scheduled_at_ms for run in begun]
        if not isinstance(outcome, PlanApplied):
            assert after is before
            return
        decided = _multiples(before.cron.after_ms, after.cron.after_ms, self.period_ms)
        if not decided:
            assert begun == []
            return
        assert after.cron.after_ms % self.period_ms == 0
        # Every scheduled run must be counted as started, skipped or missed.
        (step,) = command.run_steps
        assert step.missed + 1 == min(decided, DUE_COUNTED_MAX)
        for run in begun:
            assert run.scheduled_at_ms == after.cron.after_ms
            assert active < RUNS_ACTIVE_MAX

    def end_tasks(self, state: str) -> None:
        for task in sorted(self.state.tasks.values(), key=lambda task: task.id)[:2]:
            if task.ended:
                continue
            if state == "running":
                self.report(task.id, "running")
            else:
                code = 0 if state == "completed" else 1
                self.report(task.id, state, exit_code=code, reason="exited", released=True)

    def check(self) -> None:
        assert violations(self.state) == []
        assert len(self.due) == len(set(self.due))
        assert self.due == sorted(self.due)
        if self.overlaps == {Overlap.REPLACE}:
            unended = {t.job_id for t in self.state.tasks.values() if not t.ended}
            assert len(unended) <= 1


def _multiples(after_ms: int, until_ms: int, period_ms: int) -> int:
    return until_ms // period_ms - after_ms // period_ms


def _check_runs_do_not_overlap(world: World) -> None:
    assert sum(run.active for run in world.runs) <= 1
    unended = {task.job_id for task in world.state.tasks.values() if not task.ended}
    assert len(unended) <= 1


@settings(max_examples=examples(200), deadline=None)
@given(st.data(), st.sampled_from(PERIODS), st.sampled_from(Overlap), st.integers(0, 2))
def test_scheduled_run_never_starts_twice_across_leader_changes(
    data: st.DataObject, period: int, overlap: Overlap, count: int
) -> None:
    world = World(period, overlap, count)
    always_forbid = overlap is Overlap.FORBID
    for action in data.draw(st.lists(st.sampled_from(ACTIONS), min_size=5, max_size=60)):
        match action:
            case "plan":
                command = world.propose()
                if command is not None:
                    world.apply(command)
            case "time":
                world.now_ms += data.draw(st.sampled_from([1, 20_000, MINUTE_MS, 15 * MINUTE_MS]))
            case "jump":
                world.now_ms += data.draw(st.integers(1, 3 * 24 * 60)) * MINUTE_MS
            # the new leader's clock is behind, but the cluster time never moves backwards
            case "back":
                world.now_ms -= data.draw(st.integers(1, 120)) * MINUTE_MS
            case "leader":
                world.change_leader()
            case "lost":  # the leader dies before its plan is committed
                world.propose()
            case "again" | "late":  # an old plan is committed late or twice
                if world.proposed:
                    at = -1 if action == "again" else data.draw(st.integers(0, 9))
                    late = world.proposed[at % len(world.proposed)]
                    world.apply(late)
            case "run":
                world.end_tasks("running")
            case "complete":
                world.end_tasks("completed")
            case "fail":
                world.end_tasks("failed")
            case "stop":
                world.do(c.StopJob("nightly"))
            case "start":
                world.do(c.StartJob("nightly"))
            case "submit":
                kinds = [overlap] if always_forbid else [overlap, Overlap.ALLOW, Overlap.FORBID]
                kind = data.draw(st.sampled_from(kinds))
                world.schedule(data.draw(st.sampled_from(PERIODS)), kind, count)
            case "trigger":
                world.do(c.TriggerJob("nightly"))
            case _:
                raise AssertionError(action)
        if always_forbid:
            _check_runs_do_not_overlap(world)
        world.check()


@settings(max_examples=examples(50), deadline=None)
@given(
    st.sampled_from(PERIODS),
    st.integers(1, 60 * 24 * 40),
    st.booleans(),
    st.sampled_from(Overlap),
)
def test_outage_of_any_length_causes_at_most_one_catch_up_run(
    period: int, minutes: int, is_running: bool, overlap: Overlap
) -> None:
    world = World(period, overlap, 1)
    if is_running:
        world.do(c.TriggerJob("nightly"))
    before = len(world.state.jobs)
    world.now_ms += minutes * MINUTE_MS
    world.change_leader()
    for _ in range(4):
        command = world.propose()
        if command is not None:
            world.apply(command)
        world.check()
    due = _multiples(START_MS, world.now_ms, world.period_ms)
    is_skipped = is_running and overlap is Overlap.FORBID
    assert len(world.state.jobs) - before == (1 if due and not is_skipped else 0)
    counted = sum(run.count for run in world.runs if not run.by_hand)
    assert counted == min(due, DUE_COUNTED_MAX)
