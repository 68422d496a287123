"""Tests for volume options in job files."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.jobfile.diff import spec_changes
from cube.jobfile.read import parse_toml, parse_tree
from cube.jobfile.render import render
from cube.jobfile.toml import job_toml
from cube.jobfile.volumes import BACKUP_MS_MIN, PAUSE_MS_MAX
from cube.jobfile.warnings import warnings
from cube.model.errors import BadConfig
from cube.model.job import JobSpec, VolumeOptions
from cube.model.spelling import JOB_FILE


def parsed(options: str, name: str = "data", type_: str = "service") -> JobSpec:
    return parse_toml(
        f"""
        name = "shop"
        type = "{type_}"
        [groups.db]
        image = "postgres"
        mounts = [{{ type = "volume", source = "{name}", target = "/data" }}]
        {options}
        """.encode()
    )


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('backup = "6h"', VolumeOptions(backup_ms=6 * 3_600_000)),
        ('backup = "off"', VolumeOptions(backup_ms=0)),
        ("keep = { weekly = 0, monthly = 12 }", VolumeOptions(keep_weekly=0, keep_monthly=12)),
        ('pause_max = "2m"', VolumeOptions(pause_max_ms=120_000)),
        ('before = ["sync"]', VolumeOptions(before=("sync",))),
        ("move = false", VolumeOptions(move=False)),
    ],
)
def test_volume_key_sets_only_its_option(line: str, expected: VolumeOptions) -> None:
    assert parsed(f"[volumes.data]\n{line}").volumes == {"data": expected}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('data.backup = "1m"', "volumes.data.backup: must be at least 15m"),
        ("data.backup = 0", "volumes.data.backup: must be at least 15m"),
        ("data.backup = true", "volumes.data.backup: must be a duration"),
        ("data.keep.daily = 0", "volumes.data.keep.daily: "),
        ("data.keep.yearly = 1", "volumes.data.keep.yearly: unknown key"),
        ("data.keep = 7", "volumes.data.keep: "),
        ('data.pause_max = "1h"', "volumes.data.pause_max: must be at most 10m"),
        ('data.before = "pg_dump shop"', "volumes.data.before: "),
        ('data.before = [""]', "must start with a program"),
        ("data.retention = 1", "did you mean `keep`"),
        ("dataa.move = false", "volumes.dataa: no group mounts this volume .*data"),
    ],
)
def test_invalid_volume_option_is_refused_with_its_path(line: str, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        parsed(f"[volumes]\n{line}")


def test_default_options_give_the_same_spec_as_none() -> None:
    assert parsed("[volumes.data]\nmove = true") == parsed("")
    assert parsed('[volumes.data]\nbackup = "1d"') != parsed("")  # it turns hourly backups off
    assert "volumes" not in render(parsed(""))


OPTIONS = st.builds(
    VolumeOptions,
    backup_ms=st.just(0) | st.integers(BACKUP_MS_MIN, 10**10),
    keep_daily=st.integers(1, 366),
    keep_weekly=st.integers(0, 260),
    pause_max_ms=st.integers(1, PAUSE_MS_MAX),
    before=st.sampled_from([(), ("sh", "-c", "a\nb")]),
    move=st.just(False),
)


@given(OPTIONS, st.sampled_from(["data", "a.ports", "ports", "env", "secret", "ulimits"]))
def test_volume_options_survive_rendering(options: VolumeOptions, name: str) -> None:
    spec = JobSpec("shop", parsed("").type, parsed("", name).groups, volumes={name: options})
    assert parse_tree(render(spec)) == spec
    assert parse_toml(job_toml(spec).encode()) == spec


def test_changed_option_is_the_only_difference() -> None:
    old, new = (parsed(f'[volumes.data]\nbackup = "{value}"') for value in ("1h", "off"))
    assert [(change.path, change.new) for change in spec_changes(old, new)] == [
        ("volumes.data.backup", "off")
    ]


def test_options_of_a_system_jobs_volume_cause_a_warning() -> None:
    options = '[volumes.data]\nbackup = "1h"'
    assert warnings(parsed(options), JOB_FILE) == []
    assert "neither backed up nor moved" in warnings(parsed(options, type_="system"), JOB_FILE)[0]
