"""Tests for warnings about job file keys that are valid but not honoured yet."""

import importlib.resources

import pytest

from cube.jobfile.read import parse_toml
from cube.jobfile.warnings import warnings
from cube.model.spelling import JOB_FILE

EXAMPLES = importlib.resources.files("cube") / "examples"
GROUP = 'name = "j"\ntype = "service"\n[groups.g]\nimage = "i"\ncount = 1\n'
VOLUME = 'mounts = [ { type = "volume", source = "vol", target = "/v"%s } ]\n'
TWO = GROUP + VOLUME + '[groups.h]\nimage = "i"\n' + VOLUME


@pytest.mark.parametrize("name", ["hello", "batch", "everywhere"])
def test_default_job_settings_produce_no_warnings(name: str) -> None:
    assert warnings(parse_toml((EXAMPLES / f"{name}.toml").read_bytes()), JOB_FILE) == []
    written_out = (
        "priority = 50\n" + GROUP + 'at_most_one = false\nupdate = { order = "stop-first", '
        'min_healthy = "10s", deadline = "5m", canaries = 0, on_failure = "rollback" }\n'
        'docker = { gpus = "", registry_secret = "" }\n'
    )
    with pytest.raises(Exception, match="registry_secret"):  # an empty secret name is invalid
        parse_toml(written_out.encode())
    spec = parse_toml(written_out.replace(', registry_secret = ""', "").encode())
    assert warnings(spec, JOB_FILE) == []


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        ("priority = 60\n" + GROUP, []),
        (GROUP.replace("service", "cron") + '[cron]\nschedule = "* * * * *"', []),
        (GROUP + "at_most_one = true", []),
        (GROUP + 'ports.x.target = 80\ningress = "a.org"', []),
        (GROUP + "ports.x = { target = 80, publish = 80 }\nupdate.order = 'start-first'", []),
        (GROUP + 'on_partition = "stop"', []),
        (
            GROUP + 'update.order = "start-first"\nports.http = { host = 80, target = 80 }',
            ["groups.g.update.order"],
        ),
        (
            GROUP + 'update = { order = "start-first", canaries = 1, on_failure = "pause" }',
            [],
        ),
        (
            GROUP + 'env = { A = { secret = "a" }, "b.c" = { secret = "b" }, D = "d" }',
            ['groups.g.env.A, groups.g.env."b.c"'],
        ),
        (
            GROUP.replace('image = "i"', 'driver = "process"\ncommand = ["x"]')
            + "ports = { a-b = { target = 80 }, c = { target = 90, host = 90 } }",
            ["groups.g.ports.a-b.target"],
        ),
        (
            GROUP + 'user = "nginx"\nmounts = [ { type = "secret", source = "a" }, '
            '{ type = "config", source = "a" }, { type = "secret", source = "b", uid = 101 }, '
            '{ type = "secret", source = "c", mode = "0444" } ]',
            [],
        ),
        (TWO % ("", ""), ["groups.h.mounts[0]"]),
        (TWO % (", shared = true", ", shared = true"), []),
        (TWO.replace('"service"', '"system"').replace("count = 1\n", "") % ("", ""), []),
        (GROUP + 'user = "101"\nmounts = [ { type = "secret", source = "a" } ]', []),
        (
            GROUP.replace('image = "i"', 'driver = "process"\ncommand = ["x"]\nuser = "nginx"')
            + 'env = { A = { secret = "a" } }\nmounts = [ { type = "secret", source = "a" } ]',
            [],
        ),
    ],
)
def test_each_job_setting_that_will_not_work_as_written_produces_a_warning(
    text: str, paths: list[str]
) -> None:
    found = warnings(parse_toml(text.encode()), JOB_FILE)
    assert [warning.partition(": ")[0] for warning in found] == paths
    assert all(warning.partition(": ")[2] for warning in found)
    if "a-b" in text:
        assert "$CUBE_PORT_A_B" in found[-1]
