"""Tests of a compose service that has a schedule, from its file to the reports about its runs."""

from collections.abc import Callable
from typing import Any

import pytest

from cube.api.attention import findings
from cube.api.render import run_views
from cube.api.slots import JobStatus, SlotsOfJobs, slots_of_job
from cube.data.protection.set_plans import protection_of
from cube.data.volumes.sets import sets_on
from cube.manager.dry_run import dry_run
from cube.model import commands as c
from cube.model.cron_runs import RUNS_KEPT
from cube.model.diagnostics.dry_run import GroupEffect
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.outcome import Done, JobAccepted, Rejected, RunStarted
from cube.model.task import Task
from cube.scheduler.failovers import next_step
from cube.scheduler.why.explain import explain
from tests.fakes.cron_cluster import HOUR_MS, MINUTE_MS
from tests.support.builders import START_MS
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.failovers import report_leases
from tests.support.volume_operations import (
    advance,
    assign_standby,
    finish_failover,
    record_round,
    start,
)

UPLOADS = "uploads:/uploads"
WEB = service("web", UPLOADS)


def scheduled(*volumes: str, image: str = "clean", cron: Tree | None = None, **more: Any) -> Tree:
    return service(image, *volumes, **more) | {
        "x-cube": {"cron": {"schedule": "@hourly"} | (cron or {})}
    }


class Shop(ComposeCluster):
    """A cluster whose clock starts at 23:00 UTC, and moves on only when the test says so."""

    def __init__(self, services: Tree | None = None, **top: Any) -> None:
        super().__init__()
        self.now_ms = START_MS - START_MS % HOUR_MS + HOUR_MS
        self.deploy(services or {"web": WEB, "clean": scheduled(UPLOADS)}, **top)

    def roll(self, until_ms: int = MINUTE_MS) -> None:
        super().roll(until_ms)

    def next_hour(self) -> None:
        self.now_ms += HOUR_MS - self.now_ms % HOUR_MS
        self.settle()

    def wait(self) -> None:
        self.now_ms += 2_000
        self.settle()

    def running(self) -> list[Task]:  # type: ignore[override]
        return [task for task in self.state.tasks.values() if task.one_off and not task.ended]

    def finish(self, exit_code: int = 0, group: str = "clean") -> None:
        [task] = [task for task in self.running() if task.group == group]
        state = "failed" if exit_code else "completed"
        self.report(task.id, state, exit_code=exit_code, reason="exited", released=True)
        self.settle()

    def statuses(self) -> list[str]:
        return [run.status for run in reversed(run_views(self.shop))]

    def problems(self) -> list[str]:
        now_ms = self.now_ms
        found = findings(
            self.state, now_ms, {}, SlotsOfJobs(), lambda state, job: explain(state, now_ms, job)
        )
        return [f"{one.summary()}: {one.explanation()}" for one in found]

    def host_of_run(self) -> str:
        [task] = self.running()
        return self.state.name_of_node(task.node_id)

    def other_host(self) -> str:
        return min(set("abc") - set(self.hosts()))


@pytest.mark.parametrize("others", [{"web": WEB}, {}])
def test_deploy_succeeds_without_starting_a_run(others: Tree) -> None:
    shop = Shop(others | {"clean": scheduled(UPLOADS)})
    assert shop.deployment("shop").status == "successful"
    assert slots_of_job(shop.state, shop.shop).status is JobStatus.RUNNING
    assert (shop.running(), shop.problems(), explain(shop.state, shop.now_ms, "shop")) == (
        [],
        [],
        [],
    )


def test_run_starts_beside_its_volume_and_is_recorded() -> None:
    shop = Shop()
    shop.next_hour()
    assert [task.name for task in shop.running()] == ["shop.clean.run1"]
    assert [shop.host_of_run()] == shop.hosts()
    shop.finish()
    assert (shop.statuses(), shop.problems()) == (["completed"], [])


def test_schedule_follows_its_time_zone() -> None:
    shop = Shop({"clean": scheduled(cron={"schedule": "0 2 * * *", "timezone": "Europe/Berlin"})})
    shop.next_hour()
    assert not shop.running()
    shop.next_hour()  # 01:00 UTC, in November
    assert shop.running()


@pytest.mark.parametrize("plans", range(4))
def test_run_starts_once_whenever_the_leader_changes(plans: int) -> None:
    shop = Shop()
    shop.now_ms += HOUR_MS
    commands = [shop.plan().command for _ in range(plans)]
    for command in filter(None, commands):  # a proposal may be sent again
        shop.do(command, actor="leader")
    shop.change_leader()
    shop.settle()
    assert (len(shop.running()), shop.statuses()) == (1, ["running"])


CHANGES: dict[str, Callable[[Shop], object]] = {
    "image": lambda shop: shop.deploy({"web": WEB, "clean": scheduled(UPLOADS, image="new")}),
    "timing": lambda shop: shop.deploy(
        {"web": WEB, "clean": scheduled(cron={"schedule": "@daily"})}
    ),
    "no schedule": lambda shop: shop.deploy({"web": WEB, "clean": service("clean")}),
    "no service": lambda shop: shop.deploy({"web": WEB}),
    "restart": lambda shop: shop.do(c.RestartJob("shop")),
    "rollback": lambda shop: [CHANGES["image"](shop), shop.do(c.RollBackJob("shop"))],
}


@pytest.mark.parametrize("change", CHANGES)
def test_run_outlasts_a_change_of_the_project(change: str) -> None:
    shop = Shop()
    shop.next_hour()
    [before] = shop.running()
    CHANGES[change](shop)
    shop.roll()
    assert shop.shop.version > 1
    assert shop.running() == [before]
    shop.finish()
    assert shop.statuses() == ["completed"]


def test_waiting_run_is_reported_and_starts_with_the_version_that_fixes_it() -> None:
    nowhere = {"placement": {"constraints": ["node.hostname == z"]}}
    shop = Shop({"clean": scheduled(deploy=nowhere)})
    shop.next_hour()
    [problem] = shop.problems()
    assert problem.startswith("run 1 of shop/clean cannot start: no available node")
    shop.next_hour()
    assert shop.statuses() == ["pending", "skipped"]
    shop.deploy({"clean": scheduled(image="new")})
    shop.wait()
    [task] = shop.running()
    assert (task.version, shop.problems()) == (2, [])
    assert shop.state.jobs[task.job_id].spec.groups["clean"].image == "new"


def test_waiting_run_and_history_go_with_their_schedule() -> None:
    shop = Shop()
    shop.down(shop.hosts()[0], NodeStatus.SUSPECT)
    shop.next_hour()
    shop.deploy({"web": WEB})
    assert shop.statuses() == ["stopped"]
    shop.do(c.RestartJob("shop"))
    assert (shop.statuses(), len(shop.state.jobs)) == ([], 1)


def test_run_waits_for_its_dependency() -> None:
    healthy = {"web": {"condition": "service_healthy"}}
    shop = Shop({"web": WEB, "clean": scheduled(depends_on=healthy)})
    shop.report(shop.tasks_of()[0].id, "pending", attempt=2, reason="exited")
    shop.now_ms += HOUR_MS
    shop.plan()
    shop.plan()
    assert any("cannot start: it depends on web" in problem for problem in shop.problems())
    shop.report(shop.tasks_of()[0].id, "running", attempt=2)
    shop.wait()
    assert shop.running()


def test_run_with_volumes_on_two_hosts_is_reported() -> None:
    def on(host: str, volume: str) -> Tree:
        return service(
            host, volume, deploy={"placement": {"constraints": [f"node.hostname == {host}"]}}
        )

    services = {"web": on("a", UPLOADS), "db": on("b", "tables:/tables")}
    shop = Shop(services)
    shop.deploy(services | {"clean": scheduled(UPLOADS, "tables:/tables")})
    shop.next_hour()
    [problem] = shop.problems()
    assert "shop_uploads on a, shop_tables on b" in problem


@pytest.mark.parametrize(
    ("overlap", "statuses", "names"),
    [
        ("forbid", ["running", "skipped"], {"run1"}),
        ("allow", ["running", "running"], {"run1", "run2"}),
        ("replace", ["stopped", "running"], {"run2"}),
    ],
)
def test_overlap_decides_what_follows_a_long_run(
    overlap: str, statuses: list[str], names: set[str]
) -> None:
    shop = Shop({"clean": scheduled(UPLOADS, cron={"overlap": overlap})})
    shop.next_hour()
    shop.now_ms += HOUR_MS
    for _ in range(3):
        shop.plan()
    assert len(shop.running()) == len(names)  # a replaced run must stop first
    shop.settle()
    shop.wait()
    assert shop.statuses() == statuses
    assert {task.name.removeprefix("shop.clean.") for task in shop.running()} == names


def test_each_service_reports_its_failure_until_a_run_of_its_own_succeeds() -> None:
    shop = Shop({"clean": scheduled(), "mail": scheduled()})
    shop.next_hour()
    shop.finish(3)
    shop.finish(4, "mail")
    shop.next_hour()
    assert shop.problems() == [
        "run 1 of shop/clean failed: shop.clean.run1: exit code 3",
        "run 1 of shop/mail failed: shop.mail.run1: exit code 4",
    ]
    shop.finish(group="mail")
    assert shop.problems() == ["run 1 of shop/clean failed: shop.clean.run1: exit code 3"]


@pytest.mark.parametrize("is_removed", [False, True])
def test_run_on_a_dead_host_fails_and_is_not_repeated(is_removed: bool) -> None:
    shop = Shop({"clean": scheduled()})
    shop.next_hour()
    host = shop.host_of_run()
    shop.down(host)
    if is_removed:
        assert shop.do(c.RemoveNode(shop.node(host))) == Done()
    shop.settle()
    assert (shop.statuses(), shop.running()) == (["failed"], [])
    shop.next_hour()
    assert shop.host_of_run() != host


def test_next_run_avoids_a_host_that_rejected_the_last() -> None:
    shop = Shop({"clean": scheduled()})
    shop.now_ms += HOUR_MS
    shop.plan()
    shop.plan()
    host = shop.host_of_run()
    shop.report(shop.running()[0].id, "rejected", reason="image", released=True)
    shop.settle()
    assert shop.statuses() == ["failed"]
    shop.next_hour()
    assert shop.host_of_run() != host


def test_run_that_a_user_stops_does_not_count_as_failed() -> None:
    shop = Shop()
    shop.next_hour()
    shop.do(c.StopTask(shop.running()[0].id))
    shop.settle()
    assert (shop.statuses(), shop.problems()) == (["stopped"], [])


def test_stopped_project_starts_no_runs_and_catches_up_on_none() -> None:
    shop = Shop()
    shop.next_hour()
    shop.do(c.StopJob("shop"))
    shop.next_hour()
    shop.do(c.StartJob("shop"))
    shop.roll()
    assert shop.statuses() == ["stopped"]
    shop.next_hour()
    assert shop.running()


def test_history_is_bounded_and_goes_with_the_project() -> None:
    shop = Shop()
    for _ in range(3 * RUNS_KEPT):
        shop.next_hour()
        shop.finish()
    assert len(shop.state.jobs) == 1 + RUNS_KEPT
    shop.next_hour()
    shop.do(c.DeleteJob("shop"))
    shop.settle()
    assert (len(shop.state.jobs), len(shop.state.tasks)) == (0, 0)


def test_service_changes_from_long_running_to_scheduled_and_back() -> None:
    shop = Shop({"clean": service("clean", UPLOADS)})
    [host] = shop.hosts("clean")
    shop.do(shop.command({"clean": scheduled(UPLOADS)}))
    shop.do(c.TriggerJob("shop"))
    shop.plan()
    assert not shop.running()
    shop.roll()
    assert (shop.tasks_of("clean"), shop.host_of_run()) == ([], host)
    shop.finish()
    shop.deploy({"clean": service("clean", UPLOADS)})
    shop.next_hour()
    assert (shop.hosts("clean"), shop.running()) == ([host], [])


def test_automatic_rollback_brings_the_schedule_back() -> None:
    shop = Shop({"web": service("web"), "clean": scheduled()})
    shop.deploy({"web": service("web", command=["broken"])})
    shop.roll(10 * MINUTE_MS)
    assert shop.shop.version == 3
    shop.next_hour()
    assert shop.running()


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (c.TriggerJob("shop"), "name one: cube job trigger shop/clean"),
        (c.TriggerJob("shop", "web"), "shop/web has no schedule"),
        (c.TriggerJob("shop", "mail"), "run 1 is still active"),
        (c.ScaleJob("shop", {"clean": 1}), "runs on a schedule and cannot be scaled"),
        (c.RestartJob("shop", group="clean"), "to run it now: cube job trigger shop/clean"),
    ],
)
def test_unsuitable_command_is_refused(command: c.Body, message: str) -> None:
    shop = Shop({"web": WEB, "clean": scheduled(), "mail": scheduled()})
    assert isinstance(shop.do(c.TriggerJob("shop", "mail")), RunStarted)
    outcome = shop.do(command)
    assert isinstance(outcome, Rejected)
    assert message in outcome.message


def test_plan_of_a_stuck_rollout_shows_no_runs() -> None:
    shop = Shop()
    huge = {"resources": {"reservations": {"memory": "900g"}}}
    clean = scheduled(cron={"schedule": "* * * * *"})
    found = dry_run(
        shop.state, shop.now_ms, shop.command({"web": WEB | {"deploy": huge}, "clean": clean})
    )
    assert isinstance(found.outcome, JobAccepted)
    assert (found.cut, [list(job.groups) for job in found.jobs]) == ("", [["web"]])


def test_run_that_a_drain_stops_gives_the_reason_in_words() -> None:
    shop = Shop({"clean": scheduled()})
    shop.next_hour()
    shop.do(c.SetDrain(shop.running()[0].node_id, 0))
    shop.roll()
    assert shop.problems() == [
        "run 1 of shop/clean failed: shop.clean.run1: stopped (drain deadline)"
    ]


@pytest.mark.parametrize("top", [{}, LINE])
def test_plan_of_a_drain_stops_the_run_and_then_moves_its_volume(top: Tree) -> None:
    shop = Shop(**top)
    shop.next_hour()
    found = dry_run(shop.state, shop.now_ms, c.SetDrain(shop.running()[0].node_id, MINUTE_MS))
    effects = {name: effect for job in found.jobs for name, effect in job.groups.items()}
    assert effects == {"clean": GroupEffect(stop=1), "web": GroupEffect(replace=1)}


@pytest.mark.parametrize("top", [{}, LINE])
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("other", [scheduled(UPLOADS), service("clean", UPLOADS)])
def test_service_keeps_running_when_another_starts_or_stops_sharing_its_volume(
    other: Tree, replicas: int, top: Tree
) -> None:
    alone = {"web": WEB | {"deploy": {"replicas": replicas}}}
    shop = Shop(alone, **top)
    before = [task.id for task in shop.tasks_of()]
    for services in (alone | {"clean": other}, alone):
        shop.deploy(services, **top)
        shop.next_hour()
        assert [task.id for task in shop.tasks_of()] == before
        assert len({task.node_id for task in shop.state.tasks.values()}) == 1
        assert shop.deployment("shop").status == "successful"
        drain = c.SetDrain(shop.tasks_of()[0].node_id, MINUTE_MS)
        jobs = dry_run(shop.state, shop.now_ms, drain).jobs
        assert GroupEffect(replace=replicas) in [job.groups.get("web") for job in jobs]


def test_sharing_the_volume_of_scattered_replicas_is_not_an_update_in_place() -> None:
    web = WEB | {"deploy": {"replicas": 2, "placement": {"max_replicas_per_node": 1}}}
    shop = Shop({"web": web})
    shop.do(shop.command({"web": web, "clean": scheduled(UPLOADS)}))
    assert not shop.shop.same_container("web", 1, 2)


# Projects with max_loss


def names_by_host(shop: Shop) -> dict[str, tuple[str, ...]]:
    sets = [one for node_id in shop.state.nodes for one in sets_on(shop.state, node_id)]
    assert all(protection_of(shop.state, one).max_loss_ms == MINUTE_MS for one in sets)
    return {shop.state.name_of_node(one.node_id): one.names for one in sets}


def test_volume_of_the_scheduled_service_joins_the_protected_data() -> None:
    shop = Shop({"web": WEB, "clean": scheduled("tables:/dumps")}, **LINE)
    record_round(shop, assign_standby(shop, shop.hosts()[0], shop.other_host(), "shop_uploads").id)
    report_leases(shop)
    shop.do(c.TriggerJob("shop"))
    shop.settle()
    assert shop.running()[0].has_project_lease
    assert names_by_host(shop) == {shop.hosts()[0]: ("shop_tables", "shop_uploads")}
    copy = assign_standby(shop, shop.hosts()[0], shop.other_host(), "shop_tables", "shop_uploads")
    record_round(shop, copy.id)
    [project] = shop.forecast().projects
    assert project.is_protected


@pytest.mark.parametrize("others", [{"web": WEB}, {}])
def test_run_follows_its_volume_through_a_failover(others: Tree) -> None:
    shop = Shop(others | {"clean": scheduled(UPLOADS)}, **LINE)
    shop.next_hour()
    [old] = shop.running()
    home = shop.host_of_run()
    target = "c" if home != "c" else "b"
    record_round(shop, assign_standby(shop, home, target, "shop_uploads").id)
    report_leases(shop)
    shop.down(home)
    shop.plan()
    shop.do(c.TriggerJob("shop"))
    shop.plan()
    assert shop.statuses() == ["failed", "pending"]
    shop.now_ms += 40_000
    step = next_step(shop.state, shop.now_ms, shop.term, "seed", {shop.node(home): 40_000})
    assert step is not None
    assert shop.do(step) == Done()
    finish_failover(shop, 40_000)
    shop.wait()
    assert shop.host_of_run() == target
    lost = shop.state.tasks[old.id]
    assert (lost.state, lost.desired) == (TaskState.LOST, "stop")


def test_run_does_not_change_the_forecast_for_a_dead_host() -> None:
    shop = Shop(**LINE)
    copy = assign_standby(shop, shop.hosts()[0], shop.other_host(), "shop_uploads")
    record_round(shop, copy.id)
    before = shop.forecast()
    shop.do(c.TriggerJob("shop"))
    shop.settle()
    assert shop.running()
    assert shop.forecast() == before


def test_run_waits_for_a_move_and_follows_it() -> None:
    shop = Shop(**LINE)
    target = shop.other_host()
    shop.next_hour()
    assert start(shop, "move", shop.hosts()[0], target, ("shop_uploads",)) == Done()
    shop.finish()
    shop.next_hour()
    assert not shop.running()
    advance(shop, "holding")
    advance(shop, "done")
    shop.wait()
    assert shop.host_of_run() == target


def test_placement_from_before_a_move_is_ignored() -> None:
    shop = Shop(**LINE)
    shop.do(c.TriggerJob("shop"))
    stale = shop.scheduler.plan(shop.state, shop.now_ms, shop.term, "seed").command
    assert stale is not None
    start(shop, "move", shop.hosts()[0], shop.other_host(), ("shop_uploads",))
    for step in ("holding", "done"):
        advance(shop, step)
        shop.do(stale, actor="leader")
        assert not shop.running()


def test_run_does_not_wait_for_a_backup() -> None:
    shop = Shop(**LINE)
    [home] = shop.hosts()
    assert start(shop, "backup", home, home, ("shop_uploads",)) == Done()
    shop.next_hour()
    assert shop.running()
