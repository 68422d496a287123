"""Tests that a deploy either works, or leaves the project as it was.

The expected orders are those of Docker Compose (pkg/compose/start.go).
"""

import asyncio
from types import SimpleNamespace

import pytest

from cube.data.specs.database_servers import updates_side_by_side
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.model import commands as c
from cube.model.finding_records import FindingCode
from cube.model.ids import NodeId
from cube.model.lifecycle import Health
from cube.worker.idle_tasks import IdleTasks
from tests.support.compose_cluster import ComposeCluster, service
from tests.support.scheduler.ordinary_days import (
    FAILING_CHECK,
    MINUTE_S,
    checked,
    exiting,
    in_project,
    versioned,
    with_migration,
)
from tests.support.virtual_time import VirtualClock
from tests.unit.compose.composing import composed

HEALTHY = {"condition": "service_healthy"}
STARTED = {"condition": "service_started"}
COMPLETED = {"condition": "service_completed_successfully"}
DATA = ["data:/data"]
FAILS = {"FAKE_EXIT_CODE": "1"}


def one_shot(version, env=None, **keys):
    env = {"VERSION": str(version), "FAKE_RUN_FOR_MS": "1000", **(env or {})}
    return {"environment": env, **keys}


def shop(db=1, migrate=1, web=1, db_env=None, condition=HEALTHY):
    return {
        "db": checked(db, db_env, volumes=DATA),
        "migrate": one_shot(migrate, depends_on={"db": condition}),
        "web": versioned(web, depends_on={"migrate": COMPLETED}),
    }


# The order of a deploy


def test_hook_runs_again_only_with_a_new_container_of_its_service():
    cluster = ComposeCluster()

    def restarted(db, command):
        web = service("web", command=command, depends_on=["db"], pre_start=[{"command": "true"}])
        cluster.do(cluster.command({"db": service(db), "web": web}))
        return list(cluster.shop.versions[-1].group_restarts)

    assert restarted("db:1", "serve") == restarted("db:2", "serve") == []
    assert restarted("db:3", "serve --fast") == ["web-pre-start-1"]


@pytest.mark.parametrize("migrate", [1, 2])
@pytest.mark.parametrize("is_stopped", [False, True])
def test_migration_waits_for_the_new_database_and_runs_even_if_unchanged(migrate, is_stopped):
    async def scenario(project):
        project.deploy(**shop())
        await project.watch(30)
        if is_stopped:
            project.states.do(c.StopJob("shop"))
            await project.watch(5)
        project.deploy(**shop(2, migrate, 2, FAILING_CHECK))
        await project.watch(MINUTE_S)
        assert project.ran()[3:] == ["db2"]
        project.pass_checks("db")
        await project.watch(MINUTE_S)
        assert project.ran()[3:] == ["db2", f"migrate{migrate}", "web2"]
        assert project.statuses[-1] == "successful"

    in_project(scenario)


@pytest.mark.parametrize("earlier", [1, 2])
def test_added_replica_waits_for_the_dependencies_of_the_same_deploy(earlier):
    async def scenario(project):
        for db, replicas in (1, earlier), (1, 1), (2, 2):
            services = shop(db)
            services["web"]["deploy"] = {"replicas": replicas}
            project.deploy(**services)
            await project.watch(40)
        assert project.ran()[-3:] == ["db2", "migrate1", "web1"]

    in_project(scenario)


def test_migration_waits_for_the_start_of_the_new_database():
    async def scenario(project):
        project.deploy(**shop(condition=STARTED))
        await project.watch(30)
        project.deploy(**shop(2, 2, 2, {"FAKE_START_BLOCK_MS": "5000"}, STARTED))
        await project.watch(MINUTE_S)
        assert project.ran()[3:] == ["db2", "migrate2", "web2"]

    in_project(scenario)


@pytest.mark.parametrize("is_added", [False, True])
def test_service_waits_for_a_change_behind_its_unchanged_dependency(is_added):
    def file(version, env=None):
        return {
            "db": checked(version, env),
            "pool": checked(1, depends_on={"db": HEALTHY}),
            "web": versioned(version, depends_on={"pool": HEALTHY}),
        }

    async def scenario(project):
        first = file(1)
        if is_added:
            del first["web"]
        project.deploy(**first)
        await project.watch(30)
        project.deploy(**file(2, FAILING_CHECK))
        await project.watch(MINUTE_S)
        assert "web2" not in project.ran()
        project.pass_checks("db")
        await project.watch(MINUTE_S)
        assert project.ran()[-2:] == ["db2", "web2"]

    in_project(scenario)


@pytest.mark.parametrize(("restart", "expected"), [(True, ["db2", "web1"]), (False, ["db2"])])
def test_dependent_follows_its_replaced_dependency_only_if_it_asks_to(restart, expected):
    async def scenario(project):
        web = versioned(1, depends_on={"db": HEALTHY | {"restart": restart}})
        for version in (1, 2, 2):
            project.deploy(db=checked(version), web=web)
            await project.watch(40)
        assert project.ran()[2:] == expected
        assert project.statuses == ["successful", "successful"]

    in_project(scenario)


def test_task_that_is_lost_while_the_deploy_waits_returns_with_the_old_version():
    async def scenario(project):
        def file(version, env=None):
            return {
                "db": checked(version, env),
                "web": versioned(version, depends_on={"db": HEALTHY}),
            }

        project.deploy(**file(1))
        await project.watch(30)
        project.deploy(**file(2, FAILING_CHECK))
        await project.watch(20)
        project.states.do(c.StopTask(project.live("web").id))
        await project.watch(20)
        assert project.ran()[2:] == ["db2", "web1"]

    in_project(scenario)


# Another attempt


def fail_until_repaired(project, service, version):
    """Make this version of a service fail, until the returned function is called."""
    broken = {f"{service}{version}"}

    async def fail():
        while broken:
            await asyncio.sleep(0.05)
            is_live = any(
                t.group == service and t.live for t in project.states.state.tasks.values()
            )
            attempt = is_live and project.running(service)
            if broken and attempt and attempt.launch.env["VERSION"] == str(version):
                project.fail(service)

    task = asyncio.get_running_loop().create_task(fail())
    return lambda: (broken.clear(), task.cancel())


@pytest.mark.parametrize("failing", ["migrate", "web"])
@pytest.mark.parametrize("start", ["first deploy", "update", "paused update"])
def test_each_deploy_of_a_failed_release_is_attempted(failing, start):
    def file(version):
        services = with_migration(version)
        services["web"]["restart"] = "no"
        if start == "paused update":
            services[failing]["deploy"] = {"update_config": {"failure_action": "pause"}}
            services[failing]["restart"] = "no"
        return services

    async def scenario(project):
        if start != "first deploy":
            project.deploy(**file(1))
            await project.watch(30)
        repair = fail_until_repaired(project, failing, 2)
        for attempts in (1, 2):
            project.deploy(**file(2))
            await project.watch(MINUTE_S)
            assert project.ran().count(f"{failing}2") == attempts
        repair()
        project.deploy(**file(2))
        await project.watch(MINUTE_S)
        assert project.ran().count(f"{failing}2") == 3
        assert project.ran()[-1] == "web2"
        assert project.statuses[-1] == "successful"
        assert project.problems() == set()
        versions = len(project.statuses)
        project.deploy(**file(2))
        assert len(project.statuses) == versions

    in_project(scenario)


def test_rolled_back_deploy_leaves_no_failure_for_the_old_file_to_attempt():
    async def scenario(project):
        for version in (1, 2, 1):
            services = with_migration(version)
            services["migrate"]["environment"] |= FAILS if version == 2 else {}
            project.deploy(**services)
            await project.watch(30)
        assert project.statuses == ["successful", "rolled_back", "successful"]

    in_project(scenario)


def test_migration_that_a_rollback_skipped_is_tried_on_a_new_database():
    async def scenario(project):
        project.deploy(**shop())
        await project.watch(30)
        project.deploy(**shop(migrate=2))
        await project.watch(30)
        project.states.do(c.RollBackJob("shop"))
        await project.watch(30)
        project.deploy(**shop(db=2))
        await project.watch(MINUTE_S)
        assert project.ran()[-2:] == ["db2", "migrate1"]
        assert project.statuses[-1] == "successful"

    in_project(scenario)


def test_deploying_the_same_file_starts_only_the_replica_that_has_ended():
    async def scenario(project):
        web = versioned(1, restart="no", deploy={"replicas": 2})
        project.deploy(web=web)
        await project.watch(30)
        task = min(project.states.state.tasks.values(), key=lambda one: one.slot)
        project.host.end(task.node_id, task.id, 1, VirtualClock().now_ms())
        await project.watch(30)
        project.deploy(web=web)
        await project.watch(30)
        assert project.ran() == ["web1"] * 3
        assert project.problems() == set()

    in_project(scenario)


# Failed deploys


@pytest.mark.parametrize("had_check", [False, True])
@pytest.mark.parametrize("volumes", [[], DATA])
def test_mistyped_health_check_is_rolled_back_before_it_reaches_the_last_replica(
    had_check, volumes
):
    def web(test):
        check = {"healthcheck": {"test": ["CMD", *test], "interval": "5s"}} if test else {}
        return versioned(1, FAILING_CHECK, volumes=volumes, deploy={"replicas": 2}, **check)

    async def scenario(project):
        project.deploy(web=web(["say", "ok", "0"] if had_check else []))
        await project.watch(30)
        project.deploy(web=web(["typo"]))
        for _ in range(MINUTE_S):
            await project.watch(1)
            assert any(task.serving for task in project.states.state.tasks.values())
        assert project.statuses == ["successful", "rolled_back", "successful"]
        expected = Health.HEALTHY if had_check else Health.NONE
        assert [task.health for task in project.states.state.tasks.values()] == [expected] * 2
        assert project.ran() == ["web1", "web1"]

    in_project(scenario)


@pytest.mark.parametrize("added", ["migrate", "worker"])
def test_deploy_that_only_adds_a_failing_service_is_rolled_back(added):
    async def scenario(project):
        project.deploy(web=versioned(1))
        await project.watch(20)
        if added == "migrate":
            web = versioned(1, depends_on={"migrate": COMPLETED})
            project.deploy(web=web, migrate=one_shot(2, FAILS))
        else:
            project.deploy(web=versioned(1), worker=exiting(0.2, 1))
        await project.watch(MINUTE_S)
        assert project.statuses == ["successful", "rolled_back", "successful"]
        assert project.problems() == {FindingCode.ROLLOUT_FAILED}

    in_project(scenario)


@pytest.mark.parametrize(("slow", "status"), [("web", "rolled_back"), ("db", "running")])
def test_deadline_is_that_of_the_service_that_is_not_healthy(slow, status):
    def file(version, failing=None):
        env = {name: FAILING_CHECK if name == failing else None for name in ("db", "web")}
        hurried = {"x-cube": {"update": {"deadline": "40s"}}}
        web = checked(version, env["web"], depends_on={"db": HEALTHY}, **hurried)
        return {"db": checked(version, env["db"]), "web": web}

    async def scenario(project):
        project.deploy(**file(1))
        await project.watch(30)
        project.deploy(**file(2, slow))
        await project.watch(90)
        assert project.statuses[1] == status

    in_project(scenario)


class Disk:
    """A fake view of a new task's writes, and of the changes to its volume."""

    def __init__(self, project, *, task_writes, volume_changes):
        self.task_writes = task_writes
        self.volume_changes = volume_changes
        self._bytes = 0

        async def propose(body, actor):
            return SimpleNamespace(outcome=project.states.do(body))

        idle = IdleTasks(NodeId("id-a"), project.states, {"fake": self}, propose, VirtualClock())
        self.loop = asyncio.get_running_loop().create_task(idle.run())

    async def written_bytes(self, task_id, attempt):
        self._bytes += bool(self.task_writes)
        return None if self.task_writes is None else self._bytes

    async def has_changed_data(self, task_id, attempt, within_ms):
        return self.volume_changes


@pytest.mark.parametrize(
    ("task_writes", "volume_changes", "is_shared", "status"),
    [
        (False, False, False, "rolled_back"),
        (True, False, False, "rolled_back"),  # a log in the container
        (True, True, False, "paused"),
        (False, True, False, "paused"),  # files are being renamed
        (False, True, True, "rolled_back"),  # a worker's files
        (True, True, True, "paused"),
        (False, None, False, "rolled_back"),  # too many files to examine
        (True, None, False, "paused"),
        (None, None, False, "paused"),
    ],
)
def test_task_that_never_answers_is_spared_only_if_it_may_be_changing_its_volume(
    task_writes, volume_changes, is_shared, status
):
    async def scenario(project):
        disk = Disk(project, task_writes=task_writes, volume_changes=volume_changes)
        others = {"worker": versioned(1, volumes=DATA)} if is_shared else {}
        project.deploy(web=checked(1, volumes=DATA), **others)
        await project.watch(15)
        project.deploy(web=checked(2, FAILING_CHECK, volumes=DATA), **others)
        await project.watch(4 * MINUTE_S)
        assert project.statuses[1] == "running"
        await project.watch(2 * MINUTE_S)
        assert project.statuses[1] == status
        disk.loop.cancel()

    in_project(scenario)


@pytest.mark.parametrize("ending", ["goes quiet", "crashes"])
def test_paused_update_is_rolled_back_if_the_upgrade_leads_nowhere(ending):
    async def scenario(project):
        disk = Disk(project, task_writes=True, volume_changes=True)
        project.deploy(web=checked(1, volumes=DATA))
        await project.watch(15)
        project.deploy(web=checked(2, FAILING_CHECK, volumes=DATA))
        await project.watch(10 * MINUTE_S)
        assert project.statuses[1] == "paused"
        disk.volume_changes = ending == "crashes"
        repair = fail_until_repaired(project, "web", 2 if ending == "crashes" else 0)
        await project.watch(MINUTE_S)
        assert project.statuses[1:] == ["rolled_back", "successful"]
        repair()
        disk.loop.cancel()

    in_project(scenario)


SITE = {"expose": ["80"], "x-cube": {"ingress": "a.org"}}


@pytest.mark.parametrize(
    ("keys", "starts_first"),
    [
        (SITE, True),
        (SITE | {"volumes": ["uploads:/static:ro"]}, True),
        ({"ports": ["80:8000"]}, True),
        (SITE | {"deploy": {"update_config": {"order": "stop-first"}}}, False),
        (SITE | {"volumes": ["uploads:/uploads"]}, False),
        (SITE | {"volumes": ["/srv/uploads:/uploads"]}, False),
        (SITE | {"devices": ["/dev/ttyUSB0"]}, False),
        ({"expose": ["80"]}, False),
    ],
)
def test_only_a_site_without_data_starts_first_by_default(keys, starts_first):
    spec = composed(
        {"services": {"web": {"image": "app", **keys}}, "volumes": {"uploads": {}}}
    ).spec
    assert updates_side_by_side(spec.groups["web"]) is starts_first
    assert parse_tree(render(spec)) == spec


@pytest.mark.parametrize("has_room", [True, False])
def test_site_starts_first_if_it_has_room_and_is_updated_either_way(has_room):
    cluster = ComposeCluster("a")
    capacity = cluster.state.nodes[cluster.node("a")].facts.capacity.memory_bytes
    memory = capacity // 4 if has_room else capacity * 3 // 4
    site = SITE | {"deploy": {"resources": {"reservations": {"memory": str(memory)}}}}
    cluster.deploy({"web": service("app:1", **site)})
    [old] = cluster.tasks_of()
    cluster.deploy({"web": service("app:2", **site)})
    [new] = cluster.tasks_of()
    assert (new.version, cluster.deployment("shop").status) == (2, "successful")
    assert (new.replaces == old.id) is has_room


# Rollbacks


def publishing(version, env=None, **keys):
    return {
        "collect": one_shot(version, env, volumes=DATA, **keys),
        "web": versioned(version, depends_on={"collect": COMPLETED}),
    }


@pytest.mark.parametrize("fails_halfway", [False, True])
def test_rollback_publishes_the_old_files_before_the_old_code_starts(fails_halfway):
    async def scenario(project):
        project.deploy(**publishing(1))
        await project.watch(20)
        project.deploy(**publishing(2, FAILS if fails_halfway else None))
        await project.watch(30)
        if not fails_halfway:
            project.states.do(c.RollBackJob("shop"))
            await project.watch(30)
        second = (
            ["collect2", "collect1"] if fails_halfway else ["collect2", "web2", "collect1", "web1"]
        )
        assert project.ran()[2:] == second
        assert project.statuses[-1] == "successful"
        assert project.deployments[-1].message == ""

    in_project(scenario)


def test_automatic_rollback_restores_the_database_before_anything_behind_it():
    def file(version, web_env=None):
        return {
            "db": checked(version, {"FAKE_START_BLOCK_MS": "5000"}),
            "migrate": one_shot(version, depends_on={"db": HEALTHY}),
            "collect": one_shot(version, volumes=DATA, depends_on={"migrate": COMPLETED}),
            "web": versioned(version, web_env, depends_on={"collect": COMPLETED}),
        }

    async def scenario(project):
        project.deploy(**file(1))
        await project.watch(30)
        project.deploy(**file(2, exiting(0.2, 1)["environment"]))
        await project.watch(90)
        assert project.statuses[1:] == ["rolled_back", "successful"]
        assert [name for name in project.ran()[4:] if "1" in name] == ["db1", "collect1", "web1"]

    in_project(scenario)


@pytest.mark.parametrize("restart", ["no", "on-failure"])
@pytest.mark.parametrize("is_forgotten", [False, True])
def test_rollback_succeeds_although_the_old_migration_refuses(restart, is_forgotten):
    async def scenario(project):
        project.deploy(**publishing(1, restart=restart))
        await project.watch(20)
        project.deploy(**({"web": versioned(2)} if is_forgotten else publishing(2)))
        await project.watch(12 * MINUTE_S if is_forgotten else 30)
        repair = fail_until_repaired(project, "collect", 1)
        project.states.do(c.RollBackJob("shop"))
        await project.watch(MINUTE_S)
        assert project.statuses == ["successful"] * 3
        assert project.ran()[-2:] == ["collect1", "web1"]
        assert "shop.collect.0 failed" in project.deployments[-1].message
        assert project.problems() == set()
        repair()

    in_project(scenario)


def test_rollback_goes_on_before_its_deadline_if_the_old_migration_hangs():
    async def scenario(project):
        slow = {"FAKE_RUN_FOR_MS": str(3_600_000)}
        project.deploy(**publishing(1, slow))
        await project.watch(5)
        task = project.live("collect")
        project.host.end(task.node_id, task.id, 0, VirtualClock().now_ms())
        await project.watch(20)
        project.deploy(**publishing(2))
        await project.watch(30)
        project.states.do(c.RollBackJob("shop"))
        await project.watch(7 * MINUTE_S)
        assert project.ran()[-2:] == ["collect1", "web1"]
        assert project.statuses[-1] == "successful"

    in_project(scenario)
