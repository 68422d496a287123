"""Tests for the keys `standby`, `max_loss` and `failover_after` in job files and compose files."""

from __future__ import annotations

import pytest

from cube.compose.project import Composed, parse_compose
from cube.compose.surroundings import ProjectInputs
from cube.data.one_offs import one_off_spec
from cube.jobfile.read import parse_toml, parse_tree
from cube.jobfile.render import render
from cube.jobfile.toml import job_toml
from cube.model.errors import BadConfig
from cube.model.job import JobSpec, OnPartition, VolumeOptions, same_container

AUTOMATIC = 'standby = "10s"\nmax_loss = "30s"'
DATA = '{ type = "volume", source = "data", target = "/data", shared = true }'
LOGS = '{ type = "volume", source = "logs", target = "/logs", shared = true }'
HOST_DIRECTORY = '{ type = "bind", source = "/srv/db", target = "/db", create = true }'
DEVICE = '{ type = "filesystem", fs_type = "ext4", source = "/dev/sdb", target = "/db" }'
NFS = '{ type = "filesystem", fs_type = "nfs", source = "nas:/data", target = "/nas" }'


def parsed(
    options: str, db: str = "", mounts: str = DATA, top: str = 'type = "service"'
) -> JobSpec:
    """Parse a job whose group "db" ends with the lines `db`, and whose volume has `options`."""
    text = f"""
        name = "shop"
        {top}
        [volumes.data]
        {options}
        [groups.db]
        image = "postgres"
        mounts = [{mounts}]
        {db}
    """
    return parse_toml(text.encode())


def other(name: str, line: str = "") -> str:
    return f'[groups.{name}]\nimage = "busybox"\n{line}\n'


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ('standby = "1m"', VolumeOptions(standby_ms=60_000)),
        ("standby = 10", VolumeOptions(standby_ms=10_000)),
        ('standby = "off"', VolumeOptions(standby_ms=0)),
        ('max_loss = "5m"', VolumeOptions(max_loss_ms=300_000)),
        (
            f'{AUTOMATIC}\nfailover_after = "30s"',
            VolumeOptions(standby_ms=10_000, max_loss_ms=30_000, failover_after_ms=30_000),
        ),
    ],
)
@pytest.mark.parametrize("db", ["", "at_most_one = true", 'at_most_one = true\nlost_after = "30s"'])
def test_options_are_read_and_survive_rendering(
    options: str, expected: VolumeOptions, db: str
) -> None:
    spec = parsed(options, db)
    assert spec.volumes == {"data": expected}
    assert parse_tree(render(spec)) == spec
    assert parse_toml(job_toml(spec).encode()) == spec


@pytest.mark.parametrize("key", ["standby", "max_loss", "failover_after"])
@pytest.mark.parametrize(
    "value", ["0", "-30", '"9s"', '"8d"', "1e300", "nan", "true", '"soon"', '""', "[30]", "{}"]
)
def test_bad_duration_is_refused_with_its_path(key: str, value: str) -> None:
    needed = 'max_loss = "1m"\n' if key == "failover_after" else ""
    with pytest.raises(BadConfig, match=rf"volumes\.data\.{key}: "):
        parsed(f"{needed}{key} = {value}")


@pytest.mark.parametrize(
    ("options", "db", "mounts", "message"),
    [
        ('failover_after = "2m"', "", DATA, "failover_after: requires max_loss"),
        ('standby = "off"\nmax_loss = "1m"', "", DATA, 'max_loss: conflicts with standby = "off"'),
        ('standby = "1m"\nmax_loss = "59s"', "", DATA, "max_loss: must be at least .* 1m"),
        (AUTOMATIC, 'on_partition = "keep"', DATA, "db.on_partition: conflicts with max_loss"),
        ('standby = "1m"', 'lost_after = "20s"', DATA, "db.lost_after: requires on_partition"),
        (AUTOMATIC, other("web", 'lost_after = "20s"'), DATA, "web.lost_after: requires"),
        ('standby = "1m"', "", f"{DATA}, {HOST_DIRECTORY}", "standby: cannot protect /srv/db"),
        ('max_loss = "1m"', "", f"{DATA}, {DEVICE}", "max_loss: cannot protect /dev/sdb"),
        (
            'standby = "1m"',
            other("side", f'docker.network_mode = "group:db"\nmounts = [{HOST_DIRECTORY}]'),
            DATA,
            "cannot protect /srv/db, which group side",
        ),
        (
            'standby = "1m"',
            "everywhere = true",
            DATA.replace("true", "false"),
            "standby: cannot protect group db",
        ),
        ('standby = "1m"', "", NFS, "volumes.data: no group mounts this volume"),
        ('standby = "1m"', 'driver = "process"', DATA, "can mount only secrets and configs"),
    ],
)
def test_option_that_cannot_work_is_refused(
    options: str, db: str, mounts: str, message: str
) -> None:
    with pytest.raises(BadConfig, match=message):
        parsed(options, db, mounts)


def test_standby_may_be_turned_off_where_it_cannot_work_and_ignores_file_servers() -> None:
    assert parsed('standby = "off"', mounts=f"{DATA}, {HOST_DIRECTORY}").volumes
    assert parsed(AUTOMATIC, mounts=f"{DATA}, {NFS}").volumes


def test_max_loss_gives_a_lease_to_exactly_the_groups_of_its_set_and_their_one_offs() -> None:
    others = (
        other("rotate", f"mounts = [{LOGS}]")  # linked only through the later group "dump"
        + other("side", 'docker.network_mode = "group:db"')
        + other("web", "at_most_one = true")
        + other("dump", f"mounts = [{DATA}, {LOGS}]")
        + other("cache")
    )
    spec = parsed(AUTOMATIC, others)
    in_set = {"db", "rotate", "side", "dump"}
    assert {name for name, group in spec.groups.items() if group.is_leased} == {*in_set, "web"}
    one_offs = {name: one_off_spec(spec, name, (), ()).groups[name] for name in spec.groups}
    assert {name for name, group in one_offs.items() if group.is_leased} == in_set
    assert not parsed('standby = "10s"').groups["db"].is_leased


@pytest.mark.parametrize(
    ("failover_after", "db", "expected_s"),
    [
        ("2m", "", 30),
        ("30s", "", 20),
        ("30s", 'stop_timeout = "5s"', 25),
        ("30s", 'stop_timeout = "1m"', 10),
        ("30s", 'on_partition = "stop"', 20),
        ("30s", 'lost_after = "5s"', 5),
        ("30s", 'lost_after = "2m"', 120),
    ],
)
def test_lease_ends_by_failover_after_unless_it_is_set(
    failover_after: str, db: str, expected_s: int
) -> None:
    group = parsed(f'{AUTOMATIC}\nfailover_after = "{failover_after}"', db).groups["db"]
    assert (group.on_partition, group.lost_after_ms) == (OnPartition.STOP, expected_s * 1000)


@pytest.mark.parametrize(
    ("options", "is_kept"),
    [
        ('standby = "20s"\nmax_loss = "1h"', True),
        (f'{AUTOMATIC}\nfailover_after = "40s"', True),
        (f'{AUTOMATIC}\nfailover_after = "39s"', False),
        ('standby = "10s"', False),
    ],
)
def test_container_is_replaced_only_if_its_lease_changes(options: str, is_kept: bool) -> None:
    assert same_container(parsed(AUTOMATIC).groups["db"], parsed(options).groups["db"]) is is_kept


def composed(volume: str) -> JobSpec:
    text = f"""
        name: shop
        services:
          db: {{image: postgres, volumes: ["data:/data"]}}
          web: {{image: nginx}}
        volumes:
          data: {volume}
    """
    found = parse_compose(text.encode(), ProjectInputs(project=""))
    assert isinstance(found, Composed)
    return found.spec


def test_compose_volume_takes_the_options_in_x_cube() -> None:
    spec = composed("{x-cube: {standby: 10s, max_loss: 30s, failover_after: 30s}}")
    options = VolumeOptions(standby_ms=10_000, max_loss_ms=30_000, failover_after_ms=30_000)
    assert spec.volumes == {"shop_data": options}
    assert [name for name, group in spec.groups.items() if group.is_leased] == ["db"]
    assert composed("{x-cube: {standby: off}}").volumes["shop_data"].standby_ms == 0


@pytest.mark.parametrize(
    ("volume", "message"),
    [
        (
            "{x-cube: {standby: 1m, max_loss: 30s}}",
            "volumes.data.x-cube.max_loss: must be at least",
        ),
        (
            "{driver_opts: {type: nfs, o: addr=nas, device: ':/db'}, x-cube: {standby: 1m}}",
            "volumes.data.x-cube: Cube does not back up, move or copy",
        ),
    ],
)
def test_compose_error_names_the_key_in_the_compose_file(volume: str, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        composed(volume)
