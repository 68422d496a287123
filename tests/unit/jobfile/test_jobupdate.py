"""Tests for changing individual settings of a job with `cube update`."""

from typing import Any

import pytest

from cube.jobfile.diff import spec_changes
from cube.jobfile.read import parse_toml, parse_tree
from cube.jobfile.render import render
from cube.jobfile.update import EDITS_MAX, GroupUpdate, edits_of, reverted_edits, updated
from cube.model.spelling import JOB_FILE

SHOP = parse_toml(b"""
name = "shop"
type = "service"
[groups.web]
image = "nginx:1.27"
env = { LOG = "info", PASSWORD = { secret = "db" }, DB = { service = "shop.db.sql" } }
[groups.web.ports.http]
target = 80
[[groups.web.mounts]]
type = "volume"
source = "data"
target = "/data"
[groups.db]
image = "postgres"
[groups.db.ports.sql]
target = 5432
""")


def changes(**wanted: Any) -> dict[str, object]:
    after = parse_tree(updated(render(SHOP), "web", GroupUpdate(**wanted)))
    return {change.path: change.new for change in spec_changes(SHOP, after)}


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ({"image": "nginx:1.28"}, {"groups.web.image": "nginx:1.28"}),
        ({"command": ["nginx", "-t"]}, {"groups.web.command": ["nginx", "-t"]}),
        ({"count": 3}, {"groups.web.count": 3}),
        ({"env": {"LOG": "debug"}}, {"groups.web.env.LOG": "debug"}),
        ({"env": {"NEW": "a=b"}}, {"groups.web.env.NEW": "a=b"}),
        ({"env_rm": ["LOG"]}, {"groups.web.env.LOG": None}),
        ({"env_rm": ["NOBODY"]}, {}),
        ({"env": {"LOG": "x"}, "env_rm": ["LOG"]}, {"groups.web.env.LOG": "x"}),
        ({"resources": {"memory": "256MiB"}}, {"groups.web.resources.memory": 256 << 20}),
        ({"resources": {"cpu": 0.5}}, {"groups.web.resources.cpu": 0.5}),
        ({}, {}),
    ],
)  # fmt: skip
def test_group_update_changes_only_the_requested_fields(
    wanted: dict[str, Any], expected: dict[str, object]
) -> None:
    before = render(SHOP)
    assert changes(**wanted) == expected
    assert render(SHOP) == before
    assert bool(GroupUpdate(**wanted)) == bool(wanted)


def test_job_file_that_would_undo_edits_made_with_the_update_command_produces_warnings() -> None:
    update = GroupUpdate(
        image="nginx:1.28",
        env={"NEW": "x", "LOG": "debug"},
        env_rm=["DB"],
        resources={"memory": "1GiB"},
    )
    current = parse_tree(updated(render(SHOP), "web", update))
    edits = edits_of((), SHOP, current)
    assert reverted_edits(edits, current, current, JOB_FILE) == []
    assert reverted_edits(edits, current, SHOP, JOB_FILE) == [
        "groups.web.env.DB.service: was removed by cube update; this version restores it",
        "groups.web.env.LOG: was changed by cube update; this version sets a different value",
        "groups.web.env.NEW: was set by cube update; this version removes it",
        "groups.web.image: was set to nginx:1.28 by cube update; this version sets it to nginx:1.27",
        "groups.web.resources.memory: was set by cube update; this version removes it",
    ]
    assert reverted_edits((), current, SHOP, JOB_FILE) == []


def test_number_of_recorded_job_edits_is_capped() -> None:
    many = GroupUpdate(env={f"V{number}": "x" for number in range(EDITS_MAX * 2)})
    current = parse_tree(updated(render(SHOP), "web", many))
    edits = edits_of(("groups.web.image",), SHOP, current)
    assert len(edits) == EDITS_MAX
