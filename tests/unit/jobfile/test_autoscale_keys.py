"""Tests for `autoscale` in job files and compose files."""

from typing import Any

import pytest
from msgspec.structs import replace

from cube.jobfile.diff import spec_changes
from cube.jobfile.read import parse_toml, parse_tree
from cube.jobfile.toml import job_toml
from cube.jobfile.warnings import warnings
from cube.model.autoscaling import Autoscale
from cube.model.errors import BadConfig
from cube.model.job import JobSpec
from cube.model.spelling import JOB_FILE
from tests.unit.compose.composing import service, service_errors

POLICY = {"min": 2, "max": 10, "cpu": 0.7}


def parsed(type_: str = "service", other: Any = None, **web: Any) -> JobSpec:
    groups = {"web": {"image": "nginx", "autoscale": POLICY, **web}}
    if other is not None:
        groups["other"] = {"image": "nginx", **other}
    return parse_tree({"name": "shop", "type": type_, "groups": groups})


def test_group_starts_at_min_and_its_present_count_is_not_part_of_the_file() -> None:
    spec = parsed()
    web = spec.groups["web"]
    assert (web.count, web.autoscale) == (2, Autoscale(2, 10, 700, 300_000))
    scaled = replace(spec, groups={"web": replace(web, count=7)})
    assert spec_changes(scaled, spec) == ()
    assert parse_toml(job_toml(spec).encode()) == spec == parse_toml(job_toml(scaled).encode())


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"autoscale": {"min": 5, "max": 2}}, "autoscale.min: 5 is greater than max = 2"),
        ({"autoscale": {"min": 2}}, "autoscale.max: is required"),
        ({"autoscale": {"min": 0, "max": 2}}, "autoscale.min: "),
        ({"autoscale": POLICY | {"cpu": 70}}, "0.7 means 70%"),
        ({"autoscale": POLICY | {"cpu": float("nan")}}, "0.7 means 70%"),
        ({"autoscale": {"max": 2, "scale_down_after": "2h"}}, "must be at most 1h"),
        ({"autoscale": True}, "must be a table"),
        ({"count": 3}, "count: conflicts with autoscale"),
        ({"mounts": [{"type": "volume", "source": "d", "target": "/d"}]}, "local volume at /d"),
        ({"ports": {"http": {"target": 80, "host": 80}}}, "fixed host port 80"),
        ({"everywhere": True}, "one task on every node"),
        ({"type_": "system"}, "one task on every node"),
        ({"type_": "batch"}, "run to completion"),
        ({"one_shot": True}, "run to completion"),
        ({"at_most_one": True}, "conflicts with at_most_one"),
        ({"resources": {"cpu": 0}}, "resources.cpu"),
        ({"other": {"docker": {"network_mode": "group:web"}}}, "web is autoscaled"),
        ({"other": {"autoscale": {"max": 100_000}}}, "100010 tasks in total"),
    ],
)
def test_bad_policy_or_unsuitable_group_is_an_error(keys: dict[str, Any], message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        parsed(**keys)


def test_default_reservation_and_unreachable_target_cause_warnings() -> None:
    assert "the target is 0.07 cores" in warnings(parsed(), JOB_FILE)[0]
    assert warnings(parsed(resources={"cpu": 0.5}), JOB_FILE) == []
    limited = parsed(resources={"cpu": 0.5, "cpu_max": 0.5}, autoscale=POLICY | {"cpu": 1})
    assert "can never scale up" in warnings(limited, JOB_FILE)[0]


def test_x_cube_autoscale_wins_over_replicas() -> None:
    x_cube = {"x-cube": {"autoscale": POLICY}}
    web = service({"deploy": {"replicas": 3}, "ports": ["8080:80"], **x_cube})
    assert (web.count, web.autoscale) == (2, Autoscale(2, 10, 700))
    found = service_errors({"volumes": ["data:/d"], **x_cube}, volumes={"data": {}})
    assert "local volume" in found["services.web.x-cube.autoscale"]
