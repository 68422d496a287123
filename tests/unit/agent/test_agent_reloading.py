"""What an agent takes over of its configuration while it runs."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from cube.agent.runtime.reloading import APPLIED, Changes, _flat, adopted, changes
from cube.config import Config, build

RUNNING = build({}, {}, {})


def said(tree: Mapping[str, object]) -> Config:
    return build(tree, {}, {})


@pytest.mark.parametrize(
    ("tree", "found"),
    [
        ({}, Changes()),
        ({"logs": {"level": "debug", "files": 3}}, Changes(("logs.level",), ("logs.files",))),
        ({"drivers": {"docker": {"allow": ["privileged"]}}}, Changes(("drivers.docker.allow",))),
        ({"node": {"labels": {"zone": "a"}}}, Changes(("node.labels",))),
        ({"node": {"reserved": {"cpu": 1}}}, Changes((), ("node.reserved.cpu",))),
        ({"bind": {"port_range": "21000-22000"}}, Changes((), ("bind.port_range",))),
        ({"gc": {"finished_for": "7d"}}, Changes((), (), ("gc.finished_for",))),
        ({"cluster": {"join": ["10.0.0.1"]}}, Changes()),  # it has joined
    ],
)
def test_what_needs_a_restart(tree: Mapping[str, object], found: Changes) -> None:
    assert changes(RUNNING, said(tree)) == found


def test_only_what_needs_no_restart_is_taken_over() -> None:
    new = said({"logs": {"level": "debug", "files": 3}, "gc": {"disk_free_min": "2GiB"}})
    config = adopted(RUNNING, new)
    assert (config.logs.level, config.logs.files) == ("debug", RUNNING.logs.files)
    assert config.gc.disk_free_min_bytes == 2 << 30
    # What was left is told again at the next look.
    assert changes(config, new) == Changes((), ("logs.files",))


def test_every_key_that_is_applied_exists() -> None:
    assert set(_flat(RUNNING)) >= APPLIED
