"""Tests that compose files which 0.2.0 ran still deploy during an upgrade from it."""

from __future__ import annotations

from typing import Any

import pytest

from cube.compose.older_clusters import for_level
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.model.job import JobSpec, MountSpec, MountType
from cube.model.levels import LEVEL, SINCE, features_used
from tests.unit.compose.composing import composed

OLD_LEVEL = 1  # that of 0.2.0
NO_COPY = {"type": "volume", "source": "data", "target": "/a", "volume": {"nocopy": True}}


def spec_of(**services: dict[str, Any]) -> JobSpec:
    return composed(
        {
            "services": {name: {"image": "a", **tree} for name, tree in services.items()},
            "volumes": {"data": None},
            "networks": {"a": None, "b": None, "closed": {"internal": True}},
        }
    ).spec


@pytest.mark.parametrize(
    ("service", "warning"),
    [
        ({"volumes": ["data:/a:nocopy"]}, "nocopy"),
        ({"volumes": [NO_COPY]}, "nocopy"),
        ({"volumes": ["/mnt:/a:ro,slave"]}, "what the node mounts"),
        ({"volumes": ["/mnt:/a:rslave"]}, "what the node mounts"),
        ({"tmpfs": ["/a:mode=700,uid=1"]}, "can write to a tmpfs"),
        ({"environment": {"A": "{{.Task.Slot}}"}, "deploy": {}}, "placeholders"),
        ({"networks": ["closed"]}, "can still reach the internet"),
        ({"networks": {"a": {"aliases": ["a.test"]}}}, "with dots"),
    ],
)
def test_setting_that_the_old_release_ignored_is_removed_with_a_warning(
    service: dict[str, Any], warning: str
) -> None:
    spec = spec_of(web=service)
    assert for_level(spec, LEVEL) == (spec, ())
    older, warnings = for_level(spec, OLD_LEVEL)
    assert not list(features_used(older, SINCE))
    assert warning in " ".join(warnings)
    assert parse_tree(render(older)) == older


def test_alias_of_two_services_leads_to_the_first() -> None:
    spec = spec_of(
        one={"networks": {"a": {"aliases": ["db"]}}}, two={"networks": {"b": {"aliases": ["DB"]}}}
    )
    older, _ = for_level(spec, OLD_LEVEL)
    assert [group.aliases for group in older.groups.values()] == [("db",), ()]
    assert not list(features_used(older, SINCE))


@pytest.mark.parametrize(
    "service", [{"volumes": ["/mnt:/a:rshared"]}, {"hostname": "{{.Node.ID}}"}]
)
def test_setting_that_the_old_release_refused_is_kept(service: dict[str, Any]) -> None:
    assert list(features_used(for_level(spec_of(web=service), OLD_LEVEL)[0], SINCE))


def test_job_has_no_key_that_an_old_agent_rejects() -> None:
    spec = spec_of(web={"volumes": ["data:/a"], "tmpfs": ["/b:mode=700"], "ports": ["80:80"]})
    older, _ = for_level(spec, OLD_LEVEL)
    assert older.groups["web"].mounts[1] == MountSpec(MountType.TMPFS, "/b")

    def keys(tree: object) -> set[str]:
        if isinstance(tree, dict):
            return set(tree).union(*map(keys, tree.values()))
        return set().union(*map(keys, tree)) if isinstance(tree, list) else set()

    added = {name.partition(".")[2] for name in SINCE if "Spec." in name or "Options." in name}
    assert keys(render(older)) & added <= {"count"}  # groups have always had a count
