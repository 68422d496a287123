"""Tests for the names of anonymous volumes and hosts, and for updates that would lose such data."""

import re
from typing import Any

import pytest
from msgspec.structs import replace

from cube.data.specs.anonymous_volumes import abandoned_data, anonymous_name
from cube.model.ids import NodeId, TaskId
from cube.model.job import DockerOptions, JobType, MountSpec, MountType
from cube.model.network.templates import hostname_of
from tests.support.builders import job
from tests.support.scheduler.anonymous_volumes import (
    NAME,
    db,
    mount,
    shop,
    started,
    task_of,
)

AT_DATA = DockerOptions(volumes=("/data",))


@pytest.mark.parametrize(
    ("slot", "target", "name"),
    [
        (0, "/var/lib/mysql", "shop_db-var-lib-mysql"),
        (2, "/data", "shop_db-data.2"),
        (0, "/data.2", "shop_db-data-2"),
        (0, "/x.cube-original", "shop_db-x-cube-original"),
        (0, "/" + 500 * "x", "shop_db-" + 92 * "x"),
    ],
)
def test_anonymous_volume_is_named_after_its_slot_and_path(
    slot: int, target: str, name: str
) -> None:
    assert anonymous_name("shop", "db", slot, target) == name


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({}, ""),
        ({"mounts": mount(NAME)}, ""),
        ({"mounts": mount("other", "/data2")}, ""),
        ({"mounts": mount("other", "/data/")}, "mount that volume at the same path"),
        ({"mounts": (MountSpec(MountType.TMPFS, "/data"),)}, "would start without that data"),
        ({"disposable": True}, "would start without that data"),
        ({"mounts": mount("other", "/data/db")}, "would hide its files in /data/db"),
    ],
)
def test_update_that_drops_or_hides_an_anonymous_volume_is_reported_once(
    changes: dict[str, Any], words: str
) -> None:
    kept = [("g", "/data", NAME)]
    found = abandoned_data(shop(), shop(2, **changes), kept)
    assert [words in line for line in found] == [True] * bool(words)
    assert abandoned_data(shop(2, **changes), shop(3, **changes), kept) == []


def test_host_name_belongs_to_the_slot_and_looks_like_that_of_docker() -> None:
    task = task_of(started())
    name = hostname_of(task, db(), "a", JobType.SERVICE)
    successor = replace(task, id=TaskId("next"), node_id=NodeId("other"), version=2, attempt=3)
    assert re.fullmatch("[0-9a-f]{12}", name)
    assert hostname_of(successor, db(2), "b", JobType.SERVICE) == name
    for other in (replace(task, slot=1), replace(task, group="h"), replace(task, job="bank")):
        assert hostname_of(other, db(), "a", JobType.SERVICE) != name


@pytest.mark.parametrize("job_type", [JobType.SERVICE, JobType.SYSTEM])
def test_host_name_in_a_group_on_every_node_belongs_to_the_node(job_type: JobType) -> None:
    group = db(everywhere=job_type is JobType.SERVICE)
    task = task_of(started(job("shop", {"g": group}, type=job_type)))
    name = hostname_of(task, group, "a", job_type)
    assert hostname_of(replace(task, slot=7), group, "a", job_type) == name
    assert hostname_of(task, group, "b", job_type) != name


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"docker": DockerOptions(hostname="mq")}, "mq"),
        ({"docker": DockerOptions(network_mode="host")}, ""),
        ({"docker": DockerOptions(network_mode="group:vpn")}, ""),
        ({"docker": DockerOptions(uts="host")}, ""),
        ({"mounts": (MountSpec(MountType.BIND, "/s", "/var/run/docker.sock"),)}, ""),
    ],
)
def test_host_name_is_left_to_the_job_or_the_engine(changes: dict[str, Any], name: str) -> None:
    assert hostname_of(task_of(started()), db(**changes), "a", JobType.SERVICE) == name
