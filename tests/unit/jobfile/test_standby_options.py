"""Tests for the keys `max_loss` and `failover` in job files and compose files."""

import pytest

from cube.compose.project import Composed, parse_compose
from cube.compose.surroundings import ProjectInputs
from cube.jobfile.read import parse_toml, parse_tree
from cube.jobfile.render import render
from cube.jobfile.toml import job_toml
from cube.model.errors import BadConfig
from cube.model.job import FailoverMode, JobSpec, VolumeOptions, same_container

AUTOMATIC = 'max_loss = "30s"'
DATA = '{ type = "volume", source = "data", target = "/data", shared = true }'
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
        ('max_loss = "off"', VolumeOptions(max_loss_ms=0)),
        ('max_loss = "5m"', VolumeOptions(max_loss_ms=300_000)),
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


@pytest.mark.parametrize(
    "value", ["0", "-30", '"29s"', '"8d"', "1e300", "nan", "true", '"soon"', '""', "[30]", "{}"]
)
def test_bad_duration_is_refused_with_its_path(value: str) -> None:
    with pytest.raises(BadConfig, match=r"volumes\.data\.max_loss: "):
        parsed(f"max_loss = {value}")


@pytest.mark.parametrize(
    ("options", "db", "mounts", "message"),
    [
        (AUTOMATIC, other("web", 'lost_after = "20s"'), DATA, "web.lost_after: requires"),
        (AUTOMATIC, "", f"{DATA}, {HOST_DIRECTORY}", "max_loss: cannot protect db, .* /srv/db"),
        ('max_loss = "1m"', "", f"{DATA}, {DEVICE}", "max_loss: cannot protect db, .* /dev/sdb"),
        (
            AUTOMATIC,
            other("side", f'docker.network_mode = "group:db"\nmounts = [{HOST_DIRECTORY}]'),
            DATA,
            "cannot protect side, which keeps /srv/db",
        ),
        (
            AUTOMATIC,
            "everywhere = true",
            DATA.replace("true", "false"),
            "max_loss: cannot protect db",
        ),
        (AUTOMATIC, "", NFS, "volumes.data: no group mounts this volume"),
        (AUTOMATIC, 'driver = "process"', DATA, "can mount only secrets and configs"),
    ],
)
def test_option_that_cannot_work_is_refused(
    options: str, db: str, mounts: str, message: str
) -> None:
    with pytest.raises(BadConfig, match=message):
        parsed(options, db, mounts)


def test_standby_may_be_turned_off_where_it_cannot_work_and_ignores_file_servers() -> None:
    assert parsed('max_loss = "off"', mounts=f"{DATA}, {HOST_DIRECTORY}").volumes
    assert parsed(AUTOMATIC, mounts=f"{DATA}, {NFS}").volumes


def test_max_loss_does_not_replace_the_container() -> None:
    assert same_container(parsed("").groups["db"], parsed(AUTOMATIC).groups["db"])


def test_manual_failover_survives_rendering_and_needs_max_loss() -> None:
    top = 'type = "service"\nfailover = "manual"'
    spec = parsed(AUTOMATIC, top=top)
    assert parse_toml(job_toml(spec).encode()).failover is FailoverMode.MANUAL
    with pytest.raises(BadConfig, match="failover: has no effect without max_loss"):
        parsed("", top=top)


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ('standby = "postgres"', 'write max_loss = "1m"; Cube recognises'),
        ('standby = "off"', 'write max_loss = "off"'),
        ('standby = "1h"', 'also set failover = "manual"'),
        (f'standby = "10s"\n{AUTOMATIC}', "remove it"),
        (f'failover_after = "1m"\n{AUTOMATIC}', "remove it"),
    ],
)
def test_former_option_is_refused_with_its_new_form(options: str, hint: str) -> None:
    with pytest.raises(BadConfig) as raised:
        parsed(options)
    [error] = raised.value.errors
    assert hint in error.hint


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
    spec = composed("{x-cube: {max_loss: 30s}}")
    assert spec.volumes == {"shop_data": VolumeOptions(max_loss_ms=30_000)}
    assert composed("{x-cube: {max_loss: off}}").volumes["shop_data"].max_loss_ms == 0


@pytest.mark.parametrize(
    ("volume", "message"),
    [
        (
            "{x-cube: {max_loss: 20s}}",
            "volumes.data.x-cube.max_loss: must be at least",
        ),
        (
            "{driver_opts: {type: nfs, o: addr=nas, device: ':/db'}, x-cube: {max_loss: 1m}}",
            "volumes.data.x-cube: Cube does not back up, move or copy",
        ),
    ],
)
def test_compose_error_names_the_key_in_the_compose_file(volume: str, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        composed(volume)
