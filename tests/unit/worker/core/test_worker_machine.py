"""Tests for the exact instructions that the worker state machine returns for its inputs."""

import itertools

import msgspec

from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.job import CheckSpec, CheckType, JobType, Protocol
from cube.model.launch import RunState
from cube.model.lifecycle import Desired
from cube.model.task import TaskPort
from cube.worker.core import inputs as i
from cube.worker.core import instructions as do
from cube.worker.core.machine import Worker
from cube.worker.core.settings import WorkerSettings
from tests.support import builders
from tests.support.worker.machine import ID, Bench, S, make_task, seen


def test_placed_task_is_prepared_started_and_reported_as_running() -> None:
    bench = Bench(make_task())
    [prepare] = bench.first
    assert isinstance(prepare, do.Prepare)
    assert prepare.launch.env["CUBE_NODE"] == "node-a"
    [start] = bench.done(prepare)
    assert start == do.Start(start.token, "fake", prepare.launch, test_ports=True)
    assert bench.done(start, seen(RunState.RUNNING)) == []
    [report] = bench.reported()
    assert (report.state, report.handle, report.attempt) == (S.RUNNING, "h1", 1)


def test_worker_does_nothing_while_its_list_of_assigned_tasks_may_be_incomplete() -> None:
    worker = Worker(
        settings=WorkerSettings(),
        cluster_id=ClusterId("c"),
        node_id=NodeId("a"),
        advertise="h",
        drivers=["fake"],
    )
    wanted = i.AssignedTask(make_task(), builders.group(), JobType.SERVICE)
    partial = i.Assignments(tasks=(wanted,), index=5, leader_now_ms=0, complete=False)
    assert worker.step([partial], 1000) == []
    assert worker.step([], 100_000) == []


def test_worker_ignores_assignments_from_an_older_state() -> None:
    bench = Bench(make_task(S.RUNNING), found=(seen(RunState.RUNNING),))
    bench.step(i.Assignments(tasks=(), index=0, leader_now_ms=0, complete=True))
    assert bench.worker.tasks.keys() == {ID}


def test_adopting_an_unchanged_task_issues_no_instructions_or_reports() -> None:
    bench = Bench(make_task(S.RUNNING, handle="h1"), found=(seen(RunState.RUNNING),))
    assert bench.first == []
    assert bench.step(after_ms=50_000) == []


def test_worker_reports_the_attempt_number_of_a_restarted_container_found_at_startup() -> None:
    bench = Bench(make_task(S.RUNNING), found=(seen(RunState.RUNNING, attempt=2),))
    [report] = bench.reported()
    assert (report.attempt, report.state, report.handle) == (2, S.RUNNING, "h2")


def test_earlier_attempt_that_is_still_running_is_stopped_before_the_next_attempt_starts() -> None:
    bench = Bench(make_task(S.PREPARING, attempt=2), found=(seen(RunState.RUNNING),))
    [stop] = bench.first
    assert stop == do.Stop(stop.token, "fake", ID, 1, "SIGTERM", 10_000)
    [prepare] = bench.done(stop, seen(RunState.EXITED))
    assert prepare.launch.attempt == 2


def test_newest_of_two_running_attempts_is_kept() -> None:
    bench = Bench(
        make_task(S.RUNNING, attempt=2, handle="h2"),
        found=(seen(RunState.RUNNING, attempt=1), seen(RunState.RUNNING, attempt=2)),
    )
    [stop] = bench.first
    assert (stop.attempt, type(stop)) == (1, do.Stop)
    assert bench.done(stop, seen(RunState.EXITED)) == []


def test_container_of_unknown_task_is_stopped_and_removed_without_a_report() -> None:
    bench = Bench(found=(seen(RunState.RUNNING),))
    [stop] = bench.first
    assert isinstance(stop, do.Stop)
    [remove] = bench.done(stop, seen(RunState.EXITED))
    assert remove == do.Remove(remove.token, "fake", ID, keep_logs=False)
    assert bench.done(remove) == []
    assert bench.step(after_ms=1000) == []
    assert not bench.worker.tasks


def test_attempt_that_may_have_started_is_killed_before_the_next_attempt_starts() -> None:
    bench = Bench(make_task())
    [prepare] = bench.first
    [start] = bench.done(prepare)
    [survey] = bench.failed(start, "engine_down", transient=True)
    assert isinstance(survey, do.Survey)
    again = [item for item in bench.step(after_ms=1000) if not isinstance(item, do.Report)]
    assert again == [do.Start(again[0].token, "fake", start.launch, test_ports=False)]
    [kill] = bench.failed(again[0], "command_not_found", transient=False)
    assert kill == do.Kill(kill.token, "fake", ID, 1)
    assert bench.done(kill, seen(RunState.EXITED, exit_code=137)) == []
    local = bench.worker.tasks[ID]
    assert (local.view.state, local.view.attempt) == (S.PENDING, 2)
    assert local.view.reason == "command_not_found"


def test_attempt_that_definitely_failed_to_start_is_not_killed() -> None:
    bench = Bench(make_task())
    [prepare] = bench.first
    [start] = bench.done(prepare)
    assert bench.failed(start, "command_not_found", transient=False) == []
    assert bench.worker.tasks[ID].view.state is S.PENDING


def test_container_is_killed_when_it_cannot_be_removed_because_it_is_still_running() -> None:
    bench = Bench(make_task(S.RUNNING, desired=Desired.STOP), found=(seen(RunState.RUNNING),))
    [stop] = bench.first
    [remove] = bench.done(stop, seen(RunState.EXITED))
    assert bench.failed(remove, "still_running", transient=True) == []
    [kill, *_] = bench.step(after_ms=1000)
    assert kill == do.Kill(kill.token, "fake", ID, 1)
    [remove] = [x for x in bench.done(kill, seen(RunState.EXITED)) if isinstance(x, do.Remove)]
    bench.done(remove)
    assert bench.worker.tasks[ID].view.released


def test_exit_notification_is_ignored_if_inspection_shows_the_container_still_running() -> None:
    bench = Bench(make_task(S.RUNNING, handle="h1"), found=(seen(RunState.RUNNING),))
    [inspect] = bench.step(i.Observed("fake", seen(RunState.EXITED, exit_code=1)))
    assert inspect == do.Inspect(inspect.token, "fake", ID, 1)
    assert bench.done(inspect, seen(RunState.RUNNING)) == []
    assert bench.worker.tasks[ID].view.state is S.RUNNING


def test_driver_notifications_about_other_attempts_are_ignored() -> None:
    bench = Bench(
        make_task(S.RUNNING, attempt=2, handle="h2"), found=(seen(RunState.RUNNING, attempt=2),)
    )
    assert bench.step(i.Observed("fake", seen(RunState.EXITED, attempt=1))) == []


def test_failed_inspection_changes_nothing_and_is_retried() -> None:
    bench = Bench(make_task(S.RUNNING, handle="h1"), found=(seen(RunState.RUNNING),))
    [inspect] = bench.step(i.Observed("fake", seen(RunState.EXITED)))
    [survey] = bench.failed(inspect, "engine_down", transient=True)
    assert isinstance(survey, do.Survey)
    [again] = bench.step(after_ms=1000)
    assert isinstance(again, do.Inspect)


def test_exited_container_is_kept_until_the_state_records_its_exit() -> None:
    bench = Bench(make_task(S.RUNNING, handle="h1"), found=(seen(RunState.RUNNING),))
    bench.group = msgspec.structs.replace(
        bench.group, restart=msgspec.structs.replace(bench.group.restart, attempts=0)
    )
    bench.want(make_task(S.RUNNING, handle="h1"))
    [inspect] = bench.step(i.Observed("fake", seen(RunState.EXITED)))
    assert bench.done(inspect, seen(RunState.EXITED, exit_code=4)) == []
    [report] = bench.reported()
    assert (report.state, report.exit_code, report.released) == (S.FAILED, 4, False)
    assert bench.step(i.Reported(bench.report.token, 9)) == []
    [remove] = bench.want(make_task(S.FAILED))
    assert remove == do.Remove(remove.token, "fake", ID, keep_logs=True)
    bench.done(remove)
    [report] = bench.reported()
    assert (report.state, report.released) == (S.FAILED, True)


def test_task_output_is_removed_only_when_the_cluster_forgets_the_task() -> None:
    bench = Bench(make_task(S.RUNNING, handle="h1"), found=(seen(RunState.RUNNING),))
    bench.group = msgspec.structs.replace(
        bench.group, restart=msgspec.structs.replace(bench.group.restart, attempts=0)
    )
    bench.want(make_task(S.RUNNING, handle="h1"))
    [inspect] = bench.step(i.Observed("fake", seen(RunState.EXITED)))
    bench.done(inspect, seen(RunState.EXITED, exit_code=4))
    bench.reported()
    bench.step(i.Reported(bench.report.token, 9))
    [remove] = bench.want(make_task(S.FAILED))
    bench.done(remove)
    bench.reported()
    bench.step(i.Reported(bench.report.token, 10))
    assert bench.want(make_task(S.FAILED, released=True)) == []
    hour = bench.step(after_ms=3_600_000)
    assert not any(isinstance(one, do.Remove) for one in hour)
    [remove] = [one for one in bench.want() if isinstance(one, do.Remove)]
    assert remove == do.Remove(remove.token, "fake", ID, keep_logs=False)
    [survey] = bench.failed(remove, "engine_down", transient=True)
    assert isinstance(survey, do.Survey)
    [again] = [one for one in bench.step(after_ms=60_000) if isinstance(one, do.Remove)]
    assert not again.keep_logs
    bench.done(again)
    assert not bench.worker.tasks


def test_only_one_batch_of_reports_is_in_flight_at_a_time() -> None:
    other = TaskId("task-2")
    bench = Bench(make_task(), make_task(id=other))
    one, two = bench.first
    assert {report.task_id for report in bench.reported()} == {ID, other}
    bench.failed(one, "no_route", transient=True)
    bench.failed(two, "no_route", transient=True)
    assert not [x for x in bench.step(after_ms=500) if isinstance(x, do.Report)]
    bench.step(i.ReportFailed(bench.report.token, "no leader"))
    [again] = [x for x in bench.step(after_ms=200) if isinstance(x, do.Report)]
    assert [report.reason for report in again.reports] == ["no_route"] * 2, "what is true by now"


def test_acknowledged_report_is_resent_with_backoff_if_it_does_not_appear_in_the_cluster_state() -> (
    None
):
    bench = Bench(make_task(S.RUNNING, handle="old"), found=(seen(RunState.RUNNING),))
    bench.reported()
    times = []
    for _ in range(8):
        bench.step(i.Reported(bench.report.token, bench.index))
        while not (given := bench.step(after_ms=10)) or not isinstance(given[-1], do.Report):
            for item in given:
                if isinstance(item, do.Recover):
                    bench.step(i.Recovered(item.token, (seen(RunState.RUNNING),)))
        bench.report = given[-1]
        times.append(bench.now_ms)
    gaps = [later - sooner for sooner, later in itertools.pairwise(times)]
    for gap, least in zip(gaps, (2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000), strict=True):
        assert least <= gap <= least + 100


def test_lost_task_that_was_replaced_is_not_reported_until_it_has_exited() -> None:
    lost = make_task(S.LOST, desired=Desired.STOP, desired_reason="replaced", started_at_ms=1)
    bench = Bench(lost, found=(seen(RunState.RUNNING),))
    [stop] = bench.first
    assert bench.step(after_ms=5000) == []
    [remove] = bench.done(stop, seen(RunState.EXITED, exit_code=143))
    bench.done(remove)
    [report] = bench.reported()
    assert (report.state, report.released) == (S.COMPLETED, True)


def test_probes_target_the_tasks_address_and_host_port() -> None:
    checks = (
        CheckSpec("web", CheckType.HTTP, port="http", path="/x"),
        CheckSpec("run", CheckType.EXEC, command=("ok",)),
    )
    ports = (TaskPort("http", 20_123, 80, Protocol.TCP),)
    bench = Bench(
        make_task(S.RUNNING, handle="h1", ports=ports),
        found=(seen(RunState.RUNNING),),
        checks=checks,
    )
    web, run = bench.first
    assert web == do.Probe(web.token, "fake", ID, 1, checks[0], "10.0.0.1", 20_123, 80)
    assert run == do.Probe(run.token, "fake", ID, 1, checks[1], "10.0.0.1", 0)


def test_loopback_port_is_probed_at_its_bound_address() -> None:
    check = CheckSpec("web", CheckType.TCP, port="http")
    ports = (TaskPort("http", 20_123, 80, Protocol.TCP, "127.0.0.1"),)
    task = make_task(S.RUNNING, handle="h1", ports=ports)
    [web] = Bench(task, found=(seen(RunState.RUNNING),), checks=(check,)).first
    assert isinstance(web, do.Probe)
    assert (web.address, web.port) == ("127.0.0.1", 20_123)


def test_late_probe_result_of_previous_attempt_is_ignored() -> None:
    check = CheckSpec("run", CheckType.EXEC, command=("ok",), unhealthy_after=1, interval_ms=1)
    bench = Bench(
        make_task(S.RUNNING, handle="h1"), found=(seen(RunState.RUNNING),), checks=(check,)
    )
    [probe] = bench.first
    [inspect] = bench.step(i.Observed("fake", seen(RunState.EXITED)))
    bench.done(inspect, seen(RunState.EXITED, exit_code=1))
    [prepare, *_] = [x for x in bench.step(after_ms=1200) if isinstance(x, do.Prepare)]
    [start] = bench.done(prepare)
    bench.done(start, seen(RunState.RUNNING, attempt=2))
    bench.step(i.ProbeResult(probe.token, False, "late"))
    assert bench.worker.tasks[ID].checks["run"].failures == 0


def test_worker_schedules_a_new_wakeup_after_its_timer_fires() -> None:
    bench = Bench(make_task(S.RUNNING, handle="h1"), found=(seen(RunState.RUNNING),))
    at_ms = 1000 + WorkerSettings().resync_ms
    assert bench.worker.step([], at_ms - 1) == []
    [recover] = bench.worker.step([], at_ms)
    assert isinstance(recover, do.Recover)
    failed = i.InstructionFailed(recover.token, "engine_down", "", True)
    [survey, wake] = bench.worker.step([failed], at_ms)
    assert isinstance(survey, do.Survey)
    assert wake == do.WakeAt(at_ms + 1000)


def test_descriptions_of_prepare_and_start_operations_include_task_name_and_attempt_number() -> (
    None
):
    bench = Bench(make_task())
    [prepare] = bench.first
    assert prepare.describe() == "prepare web.g.0 attempt 1"
    [start] = bench.done(prepare)
    assert start.describe() == "start web.g.0 attempt 1"
