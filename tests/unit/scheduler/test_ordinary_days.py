"""Tests that a compose service's restarts and updates are no worse than under Docker Compose.

The real compose reader, scheduler, worker and state machine run in virtual time, so that delays of
minutes can be checked. The expected delays are Docker's (moby/moby restartmanager).
"""

import pytest

from cube.model import commands as c
from cube.model.deployment import DeploymentAction, DeploymentStatus
from cube.model.finding_records import FindingCode
from tests.support.scheduler.ordinary_days import (
    FAILING_CHECK,
    MINUTE_S,
    Project,
    Service,
    checked,
    exiting,
    in_project,
    versioned,
    with_migration,
)
from tests.support.virtual_time import VirtualClock

SLACK_S = 5  # how much later than Docker's a start may be


def docker_starts_s(run_s: float, count: int) -> list[float]:
    """Return the times at which Docker starts a container that always runs for `run_s`."""
    starts_s = [0.0]
    delay_s = 0.0
    while len(starts_s) < count:
        delay_s = 0.1 if run_s >= 10 or not delay_s else min(2 * delay_s, MINUTE_S)
        starts_s.append(starts_s[-1] + run_s + delay_s)
    return starts_s


# Restarts


@pytest.mark.parametrize("code", [0, 1])
@pytest.mark.parametrize("run_s", [0.2, 9, 12, 60])
def test_service_is_restarted_when_docker_would_restart_it(run_s: float, code: int) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(worker=exiting(run_s, code))
        await project.watch(docker_starts_s(run_s, 14)[-1] + SLACK_S)
        starts_s = [at_s - project.starts_s[0] for at_s in project.starts_s]
        assert starts_s == pytest.approx(docker_starts_s(run_s, 14), abs=SLACK_S)
        assert len(project.states.state.tasks) == 1, "it keeps its container and files"

    in_project(scenario)


@pytest.mark.parametrize(
    "service",
    [
        exiting(0.2, 0),
        exiting(5, 0),
        exiting(60, 0, restart="unless-stopped"),
        exiting(12, 0, healthcheck={"test": "ready"}),
        exiting(12, 0, ports=["8080:80"], deploy={"update_config": {"monitor": "30s"}}),
    ],
)
def test_clean_exits_raise_no_alarm_and_fail_no_update(service: Service) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(worker=service)
        await project.watch(3 * MINUTE_S)
        project.deploy(worker={**service, "command": "new"})
        await project.watch(6 * MINUTE_S)
        assert project.statuses == ["successful", "successful"]
        assert project.reported == set()

    in_project(scenario)


@pytest.mark.parametrize(
    ("keys", "run_s", "problems"),
    [
        ({"ports": ["8080:80"]}, 2, set()),
        ({"healthcheck": {"test": "ready"}}, 2, set()),
        ({"ports": ["8080:80"]}, 0.2, {FindingCode.TASKS_FAILING}),
    ],
)
def test_deployed_server_that_exits_with_0_is_reported_only_if_it_cannot_have_served(
    keys: Service, run_s: float, problems: set[FindingCode]
) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(web=versioned(1, **keys))
        await project.watch(MINUTE_S)
        for _ in range(7):
            task = project.live("web")
            project.host.end(task.node_id, task.id, 0, VirtualClock().now_ms())
            while not project.running("web"):
                await project.watch(0.1)
            await project.watch(run_s)
        assert project.reported == problems

    in_project(scenario)


@pytest.mark.parametrize("run_s", [0.2, 3])
def test_server_that_exits_with_0_right_away_is_rolled_back(run_s: float) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(web=versioned(1, ports=["8080:80"]))
        await project.watch(15)
        project.deploy(web=exiting(run_s, 0, ports=["8080:80"]))
        await project.watch(MINUTE_S)
        assert project.statuses == ["successful", "rolled_back", "successful"]
        assert "a server must stay in the foreground" in project.deployments[1].message

    in_project(scenario)


@pytest.mark.parametrize("restart", ["always", "unless-stopped", "on-failure", None])
def test_service_returns_within_a_minute_of_a_dependency_that_was_away(restart: str) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(web={"restart": restart})
        await project.watch(15)
        for _ in range(15 * MINUTE_S):
            project.fail("web")
            await project.watch(1)
        assert project.problems() == {FindingCode.TASKS_FAILING}
        await project.watch(MINUTE_S + 1)
        assert project.running("web")
        await project.watch(MINUTE_S + 1)
        assert project.problems() == set()
        project.fail("web")
        await project.watch(1)
        assert project.running("web"), "a good run has reset the delay"

    in_project(scenario)


@pytest.mark.parametrize("keys", [{}, {"healthcheck": {"test": "ready"}}])
@pytest.mark.parametrize("run_s", [12, 45, 150])
def test_service_that_is_up_between_its_crashes_stays_reported(run_s: int, keys: Service) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(web=exiting(run_s, 1, **keys))
        await project.watch(3 * run_s + 10)
        for _ in range(2 * run_s):
            await project.watch(1)
            assert FindingCode.TASKS_FAILING in project.problems()

    in_project(scenario)


@pytest.mark.parametrize(
    ("keys", "is_reported"),
    [
        ({"restart": "no"}, False),
        ({"restart": "no", "expose": ["80"], "healthcheck": {"test": "ready"}}, False),
        ({"restart": None}, False),
        ({"restart": None, "ports": ["8080:80"]}, True),
    ],
)
def test_service_that_finishes_late_is_reported_only_if_it_was_meant_to_serve(
    keys: Service, is_reported: bool
) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(web={}, importer=exiting(90, 0) | keys)
        await project.watch(3 * MINUTE_S)
        assert bool(project.reported) is is_reported

    in_project(scenario)


# Updates


@pytest.mark.parametrize("run_s", [0, 0.2, 3])
@pytest.mark.parametrize("volumes", [[], ["data:/data"]])
def test_update_that_keeps_crashing_is_rolled_back_early(run_s: float, volumes: list[str]) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(web=checked(1, volumes=volumes))
        await project.watch(15)
        crashing = exiting(run_s, 1)["environment"] | FAILING_CHECK
        project.deploy(web=checked(2, crashing, volumes=volumes))
        await project.watch(45)
        assert project.statuses == ["successful", "rolled_back", "successful"]
        assert "keeps failing: exited with code 1" in project.deployments[1].message

    in_project(scenario)


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"volumes": ["data:/data"]},
        {"volumes": ["data:/data"], "healthcheck": {"x-cube": {"on_failure": "restart"}}},
    ],
)
def test_new_task_that_fails_its_checks_gets_the_whole_deadline(keys: Service) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(app=checked(1, **keys))
        await project.watch(15)
        project.deploy(app=checked(2, FAILING_CHECK, **keys))
        await project.watch(4 * MINUTE_S)
        project.pass_checks("app")
        await project.watch(30)
        assert project.statuses == ["successful", "successful"]
        assert project.runs_of("app") == ["1", "2"]

    in_project(scenario)


@pytest.mark.parametrize(
    ("keys", "status"),
    [
        ({}, "rolled_back"),
        ({"volumes": ["data:/data:ro"]}, "rolled_back"),
        ({"volumes": ["data:/data"], "x-cube": {"disposable": True}}, "rolled_back"),
        ({"volumes": ["data:/data"]}, "paused"),
        ({"volumes": ["/srv/data:/data"]}, "paused"),
    ],
)
def test_update_pauses_at_the_deadline_only_if_the_running_task_has_data(
    keys: Service, status: str
) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(app=checked(1, **keys))
        await project.watch(15)
        project.deploy(app=checked(2, FAILING_CHECK, **keys))
        await project.watch(6 * MINUTE_S)
        assert project.statuses[1] == status
        assert (FindingCode.ROLLOUT_PAUSED in project.problems()) is (status == "paused")

    in_project(scenario)


@pytest.mark.parametrize("is_paused_by_hand", [False, True])
def test_paused_update_continues_once_the_upgrade_is_over(is_paused_by_hand: bool) -> None:
    async def scenario(project: Project) -> None:
        needs = {"db": {"condition": "service_healthy"}}
        project.deploy(db=checked(1, volumes=["data:/data"]), web=versioned(1, depends_on=needs))
        await project.watch(20)
        upgrading = checked(2, FAILING_CHECK, volumes=["data:/data"])
        project.deploy(db=upgrading, web=versioned(2, depends_on=needs))
        await project.watch(10 * MINUTE_S)
        assert project.deployments[-1].status is DeploymentStatus.PAUSED
        if is_paused_by_hand:
            project.states.do(c.SteerDeployment("shop", 2, DeploymentAction.PAUSE))
        project.pass_checks("db")
        await project.watch(MINUTE_S)
        assert project.statuses[1:] == ["paused" if is_paused_by_hand else "successful"]
        assert project.runs_of("db") == ["1", "2"]
        assert project.runs_of("web") == (["1"] if is_paused_by_hand else ["1", "2"])
        assert project.problems() == set()

    in_project(scenario)


def test_service_that_crashes_while_its_database_upgrades_causes_no_rollback() -> None:
    async def scenario(project: Project) -> None:
        project.deploy(db=checked(1, volumes=["data:/data"]), web=versioned(1))
        await project.watch(15)
        project.deploy(db=checked(2, FAILING_CHECK, volumes=["data:/data"]), web=versioned(2))
        await project.watch(5)
        for _ in range(MINUTE_S):
            project.fail("web")
            await project.watch(1)
        project.pass_checks("db")
        await project.watch(2 * MINUTE_S)
        assert project.statuses == ["successful", "successful"]

    in_project(scenario)


@pytest.mark.parametrize("is_update", [False, True])
def test_service_may_crash_while_a_database_without_checks_starts(is_update: bool) -> None:
    async def scenario(project: Project) -> None:
        if is_update:
            project.deploy(db=versioned(1, volumes=["data:/data"]), web=versioned(1))
            await project.watch(15)
        project.deploy(db=versioned(2, volumes=["data:/data"]), web=versioned(2))
        await project.watch(3 if is_update else 1)
        for _ in range(45):
            project.fail("web")
            await project.watch(1)
            assert project.statuses[-1] == "running"
        await project.watch(2 * MINUTE_S)
        assert set(project.statuses) == {"successful"}

    in_project(scenario)


def test_slow_replica_raises_no_alarm_while_the_others_serve() -> None:
    async def scenario(project: Project) -> None:
        project.deploy(web=checked(1, deploy={"replicas": 2}))
        await project.watch(15)
        project.deploy(web=checked(2, FAILING_CHECK, deploy={"replicas": 2}))
        await project.watch(4 * MINUTE_S)
        assert project.reported == set()

    in_project(scenario)


# Migrations


@pytest.mark.parametrize("is_automatic", [False, True])
def test_rollback_does_not_rerun_a_migration_and_neither_do_later_changes(
    is_automatic: bool,
) -> None:
    async def scenario(project: Project) -> None:
        project.deploy(**with_migration(1))
        await project.watch(20)
        project.deploy(**with_migration(2, exiting(0.2, 1)["environment"] if is_automatic else {}))
        await project.watch(MINUTE_S)
        if not is_automatic:
            project.states.do(c.RollBackJob("shop"))
            await project.watch(30)
        assert project.statuses[2:] == ["successful"]
        assert project.runs_of("web")[-1] == "1"
        project.deploy(**with_migration(1, {"LOG": "debug"}))
        await project.watch(30)
        assert project.statuses[3:] == ["successful"]
        project.states.do(c.RestartJob("shop"))
        await project.watch(30)
        assert project.runs_of("migrate") == ["1", "2"]
        project.deploy(**with_migration(3))
        await project.watch(30)
        assert project.runs_of("migrate") == ["1", "2", "3"]

    in_project(scenario)


def test_failed_migration_is_reported_only_as_a_failed_update() -> None:
    async def scenario(project: Project) -> None:
        project.deploy(**with_migration(1))
        await project.watch(20)
        project.fail("web")  # a job without restarts is not examined closely
        services = with_migration(2)
        services["migrate"]["environment"]["FAKE_EXIT_CODE"] = "1"
        project.deploy(**services)
        await project.watch(MINUTE_S)
        assert project.problems() == {FindingCode.ROLLOUT_FAILED}

    in_project(scenario)


def test_deploying_an_earlier_file_runs_its_migration_as_docker_compose_does() -> None:
    async def scenario(project: Project) -> None:
        for version in (1, 2, 1):
            project.deploy(**with_migration(version))
            await project.watch(30)
        assert project.runs_of("migrate") == ["1", "2", "1"]

    in_project(scenario)
