"""Tests for reloading an agent's configuration while it runs."""

from collections.abc import Mapping

import pytest

from cube.agent.runtime.reloading import APPLIED, Changes, _flatten, adopted, changes
from cube.config import Config, build

RUNNING = build({}, {}, {})


def config_from(tree: Mapping[str, object]) -> Config:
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
        # this change is ignored, because the node has already joined a cluster
        ({"cluster": {"join": ["10.0.0.1"]}}, Changes()),
    ],
)
def test_config_changes_are_classified_by_whether_they_need_a_restart(
    tree: Mapping[str, object], found: Changes
) -> None:
    assert changes(RUNNING, config_from(tree)) == found


def test_reload_applies_only_settings_that_need_no_restart() -> None:
    new = config_from({"logs": {"level": "debug", "files": 3}, "gc": {"disk_free_min": "2GiB"}})
    config = adopted(RUNNING, new)
    assert (config.logs.level, config.logs.files) == ("debug", RUNNING.logs.files)
    assert config.gc.disk_free_min_bytes == 2 << 30
    # Changes that were not applied are reported again on the next reload.
    assert changes(config, new) == Changes((), ("logs.files",))


def test_every_reloadable_key_exists_in_the_config() -> None:
    assert set(_flatten(RUNNING)) >= APPLIED
