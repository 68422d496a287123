"""Tests that Redis and Valkey count as protected only if they save their writes in time."""

from __future__ import annotations

from pathlib import Path

import pytest

from cube.data.specs.memory_stores import unsaved_groups
from tests.fakes.served import served
from tests.support.api.forecast import three
from tests.support.command_line import cube
from tests.support.compose_cluster import LINE, ComposeCluster, Tree, service
from tests.support.scheduler.project_verdicts import write
from tests.support.volumes.memory_stores import with_queue, with_stock_redis


@pytest.mark.parametrize(
    ("image", "keys", "is_protected"),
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
        ("redis", {"command": ["--save", "20 1", "--save", ""]}, False),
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
        ("redis", {"command": "--appendonly yes --dir /tmp"}, False),
        ("redis", {"command": "--appendonly yes --dir /data/queue"}, True),
        ("valkey/valkey-bundle", {}, False),
        ("bitnami/redis", {}, True),
        ("bitnami/redis", {"environment": {"REDIS_AOF_ENABLED": "no"}}, False),
        ("oliver006/redis_exporter", {}, True),
    ],
)
def test_verdict_depends_on_the_servers_options(image: str, keys: Tree, is_protected: bool) -> None:
    [project] = with_queue(image, **keys).forecast().projects
    assert project.is_protected == is_protected
    assert ("appendonly" in project.fix) != is_protected


@pytest.mark.parametrize(
    ("text", "unsaved"),
    [("port 1\nappendonly yes", []), ("save 10 1", []), ("# appendonly yes", ["queue"])],
)
def test_configuration_file_is_read(text: str, unsaved: list[str]) -> None:
    cluster = ComposeCluster()
    queue = service("redis", command="/r.conf", configs=[{"source": "r", "target": "/r.conf"}])
    cluster.deploy({"queue": queue}, configs={"r": {"content": text}}, **LINE)
    assert unsaved_groups(cluster.state, cluster.shop.spec) == unsaved


@pytest.mark.parametrize("is_disposable", [False, True])
async def test_plan_warns_unless_the_server_is_a_cache(is_disposable: bool, tmp_path: Path) -> None:
    file = write(tmp_path, {"image": "redis", "x-cube": {"disposable": is_disposable}}, LINE)
    async with served(three()) as api:
        result = await cube(api, "plan", file)
    assert ("appendonly" in result.out + result.err) != is_disposable


async def test_advice_converts_the_data_wherever_the_server_is_running(tmp_path: Path) -> None:
    async with served(three()) as api:
        before = await cube(api, "plan", write(tmp_path, {"image": "redis"}, LINE))
    assert "first run `docker compose exec " in before.err
    [project] = with_stock_redis().forecast().projects
    assert "first run `cube exec shop/queue -- redis-cli config set" in project.fix
