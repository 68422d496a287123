"""Tests that Redis and Valkey are made to save in time, and count as protected only then."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from cube.data.explain.aftermath import describe_failover
from cube.data.protection.failovers import copy_age_ms
from cube.data.specs.memory_stores import groups_to_configure, groups_to_examine
from cube.model.commands.storage import RecordSaving
from cube.model.finding_records import FindingCode
from cube.model.storage.memory_stores import data_directory
from cube.model.task import Saving
from cube.scheduler.weakenings import of_deploy
from tests.fakes.served import served
from tests.support.api.forecast import three
from tests.support.cli.failover import finding, mark
from tests.support.command_line import cube
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.scheduler.project_verdicts import write
from tests.support.volume_operations import finish_failover, start
from tests.support.volumes.memory_stores import with_queue


@pytest.mark.parametrize(
    ("image", "keys", "needs_no_help"),
    [
        ("redis:7-alpine", {}, False),
        ("docker.io/valkey/valkey:8", {}, False),
        ("own", {"command": "/usr/bin/redis-server --port 1"}, False),
        ("redis", {"command": "--requirepass x"}, False),
        ("redis", {"command": "--appendonly yes"}, True),
        ("redis", {"command": "--appendonly yes --appendonly no"}, False),
        ("redis", {"command": ["sh", "-c", "exec redis-server --appendonly 'yes'"]}, True),
        ("redis", {"command": "redis-server --save 20 1 --loglevel warning"}, True),
        ("redis", {"command": ["--save", "900 1 20 1"]}, True),
        ("redis", {"command": "redis-server --save 60 1"}, False),
        ("redis", {"command": "redis-server --save 20 1000"}, False),
        ("redis", {"command": ["--save", "20 1", "--save", ""]}, True),
        ("redis", {"command": "redis-server /in/the/image.conf"}, False),
        ("redis", {"command": "redis-server /s.conf --sentinel"}, True),
        ("redis", {"command": "redis-cli monitor"}, True),
        ("redis/redis-stack", {"environment": {"REDIS_ARGS": "--appendonly yes"}}, True),
        ("redis", {"environment": {"REDIS_ARGS": "--appendonly yes"}}, False),
        (
            "redis",
            {
                "environment": {"REDIS_ARGS": "--save 9 1"},
                "command": "sh -c 'redis-server $$REDIS_ARGS'",
            },
            True,
        ),
        ("redis", {"entrypoint": "docker-entrypoint.sh"}, False),
        ("redis", {"command": ["--requirepass", "a --appendonly yes"]}, False),
        ("redis", {"command": ["sh", "-c", "redis-server; echo --appendonly yes"]}, False),
        ("redis", {"command": "--appendonly yes --dir /data/queue"}, True),
        ("redis", {"command": ["sh", "-c", "redis-server", "--appendonly", "yes"]}, False),
        ("valkey/valkey-bundle", {}, False),
        ("bitnami/redis", {}, True),
        ("bitnami/redis", {"environment": {"REDIS_AOF_ENABLED": "no"}}, False),
        ("oliver006/redis_exporter", {}, True),
    ],
)
def test_server_is_configured_unless_it_saves_in_time(
    image: str, keys: Tree, needs_no_help: bool
) -> None:
    cluster = with_queue(image, **keys)
    assert groups_to_configure(cluster.state, cluster.shop.spec) == (
        [] if needs_no_help else ["queue"]
    )
    [project] = cluster.forecast().projects
    assert project.is_protected


@pytest.mark.parametrize(
    ("text", "unsaved"),
    [("port 1\nappendonly yes", []), ("save 10 1", []), ("# appendonly yes", ["queue"])],
)
def test_configuration_file_is_read(text: str, unsaved: list[str]) -> None:
    cluster = ComposeCluster()
    queue = service("redis", command="/r.conf", configs=[{"source": "r", "target": "/r.conf"}])
    cluster.deploy({"queue": queue}, configs={"r": {"content": text}}, **LINE)
    assert groups_to_configure(cluster.state, cluster.shop.spec) == unsaved


@pytest.mark.parametrize(("command", "is_cache"), [("--save ''", True), ("--port 1", False)])
async def test_plan_says_that_a_server_without_saving_is_a_cache(
    command: str, is_cache: bool, tmp_path: Path
) -> None:
    file = write(tmp_path, {"image": "redis", "command": command}, LINE)
    async with served(three()) as api:
        result = await cube(api, "plan", file)
    assert ("is a cache" in result.err) == is_cache
    assert "appendonly" not in result.out + result.err


@pytest.mark.parametrize(
    ("saving", "fix"),
    [
        (Saving.UNREACHABLE, "--appendonly"),
        (Saving.SLOW, "--appendonly"),
        (Saving.FAILING, "cube logs shop/queue"),
        (Saving.OFF, ""),
    ],
)
def test_verdict_follows_what_the_node_has_found(saving: Saving, fix: str) -> None:
    cluster = with_queue("redis:7")
    [task] = cluster.tasks_of("queue")
    cluster.do(RecordSaving(task.id, saving))
    [project] = cluster.forecast().projects
    assert (project.is_protected, fix in project.fix) == (not fix, True)
    cluster.do(RecordSaving(task.id, None))
    assert cluster.forecast().projects[0].is_protected


def test_server_is_not_protected_until_the_cluster_can_record_its_problems() -> None:
    cluster = with_queue("redis:7")
    cluster.state = replace(cluster.state, level=7)
    assert not cluster.forecast().projects[0].is_protected


def test_server_that_saves_outside_its_volumes_is_not_protected() -> None:
    [project] = with_queue("redis", command="--appendonly yes --dir /tmp").forecast().projects
    assert project.fix.startswith("mount a volume at /tmp")


@pytest.mark.parametrize(
    ("mount", "command", "question"),
    [
        ("tables:/data", "--appendonly yes", ""),
        ("tables:/data", "--save ''", "would stop saving"),
        ("tables:/data", "--dbfilename other.rdb", "in other files"),
        ("/srv/redis:/data", "--appendonly yes", "would ignore its data"),
        ("/srv/redis:/data", "--loglevel debug", ""),
    ],
)
def test_deploy_asks_if_the_data_cannot_be_converted(
    mount: str, command: str, question: str
) -> None:
    cluster = ComposeCluster()
    cluster.deploy({"queue": service("redis", mount)})
    spec = cluster.command({"queue": service("redis", mount, command=command)}).spec
    losses = of_deploy(cluster.state, spec, cluster.shop.spelling)
    assert [question in loss for loss in losses] == ([True] if question else [])


@pytest.mark.parametrize(
    ("command", "period_s"),
    [("redis-server", 20), ("--save 60 1", 20), ("--save 900 1 7 1", 7), ("--appendonly yes", 0)],
)
async def test_stated_losses_include_the_writes_that_are_only_in_memory(
    command: str, period_s: int
) -> None:
    def forecast_loss_ms(cluster: ComposeCluster) -> int:
        jobs = (job for host in cluster.forecast().hosts for job in host.jobs)
        return max(group.loses_ms or 0 for job in jobs for group in job.groups)

    cluster = with_queue("redis", command=command)
    assert forecast_loss_ms(cluster) - forecast_loss_ms(with_queue("web")) == period_s * 1000
    async with served(cluster, "a") as api:
        listed = await cube(api, "volume ls")
    assert (f"up to {period_s}s unsaved" in listed.out) == bool(period_s)

    [home], [standby] = cluster.hosts("queue"), cluster.state.storage.standbys
    cluster.now_ms += 30_000
    mark(cluster, home)
    cluster.now_ms += 30_000  # see finish_failover
    switch = finding(cluster, FindingCode.FAILOVER_POSSIBLE)
    assert switch is not None and "is switching" in switch.detail
    assert (f"queue also lost up to {period_s}s" in switch.detail) == bool(period_s)
    start(cluster, "failover", home, cluster.state.name_of_node(standby.target), standby.names)
    finish_failover(cluster)
    notice = describe_failover(cluster.state, cluster.state.storage.failovers[-1])
    assert (f"queue also lost up to {period_s}s" in notice) == bool(period_s)


def test_server_on_a_tmpfs_is_not_protected() -> None:
    cluster = ComposeCluster()
    cluster.deploy({"queue": service("redis", "tables:/logs", tmpfs=["/data"])}, **LINE)
    assert cluster.forecast().projects[0].fix.startswith("mount a volume at /data")


def test_own_image_is_examined_and_counts_once_its_node_has_found_a_problem() -> None:
    cluster = with_queue("shop-queue")
    assert groups_to_examine(cluster.state, cluster.shop.spec) == ["queue"]
    cluster.do(RecordSaving(cluster.tasks_of("queue")[0].id, Saving.UNREACHABLE))
    assert "REDIS_PASSWORD" in cluster.forecast().projects[0].fix


@pytest.mark.parametrize(
    ("options", "has_neighbour", "follows"),
    [({}, False, True), ({"external": True}, False, False), ({}, True, False)],
)
def test_disposable_service_starts_empty_on_another_host(
    options: Tree, has_neighbour: bool, follows: bool
) -> None:
    cluster = ComposeCluster()
    services = {"cache": service("redis", "tables:/data", **{"x-cube": {"disposable": True}})}
    services |= {"web": service("web", "tables:/data")} if has_neighbour else {}
    cluster.deploy(services, volumes={"tables": options})
    [home] = cluster.hosts("cache")
    cluster.down(home)
    cluster.roll()
    assert bool(set(cluster.hosts("cache")) - {home}) == follows
    assert [copy.expires for copy in cluster.state.storage.set_aside] == [True] * follows


@pytest.mark.parametrize(
    ("command", "limit_s"), [("", 40), ("--save 30 1", 30), ("--appendonly yes", 60)]
)
def test_unsaved_writes_count_in_the_decision_to_fail_over(command: str, limit_s: int) -> None:
    cluster = with_queue("redis:8", command=command)
    [standby] = cluster.state.storage.standbys
    ages_ms = [
        copy_age_ms(cluster.state, standby.copy, standby.copy.at_ms + age_s * 1000)
        for age_s in (limit_s, limit_s + 1)
    ]
    assert ages_ms == [60_000, 61_000]


def test_own_image_without_a_volume_is_not_called_protected() -> None:
    cluster = ComposeCluster()
    queue = service("shop-queue", command="redis-server --appendonly yes")
    cluster.deploy({"queue": queue, "web": service("web", "uploads:/u")}, **LINE)
    cluster.fill_standbys()
    [project] = cluster.forecast().projects
    assert not project.is_protected
    assert project.fix.startswith("mount a volume at /data")


@pytest.mark.parametrize(
    ("commands", "working_dir", "directory"),
    [
        (["docker-entrypoint.sh", "redis-server"], "/data", "/data"),
        (["tini", "--", "docker-entrypoint.sh", "valkey-server"], "/data/", "/data"),
        (["sh", "-c", "exec /usr/bin/redis-server --appendonly yes"], "/data", "/data"),
        (["/opt/bitnami/scripts/valkey/run.sh"], "", "/bitnami/valkey/data"),
        (["redis-server"], "/app", ""),
        (["gunicorn"], "/data", ""),
    ],
)
def test_servers_directory_is_found_in_its_image(commands, working_dir, directory) -> None:
    assert data_directory(commands, working_dir) == directory
