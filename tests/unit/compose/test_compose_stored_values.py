"""Tests for secrets and configs that are defined in a compose file and stored by Cube."""

import json
from typing import Any

import pytest

from cube.compose.project import API
from cube.model.storage.stored_values import CONFIG_BYTES_MAX
from tests.unit.compose.composing import around, composed, errors, read, read_errors

FILES = {"a.txt": "one", "b.txt": "two", "empty": "", "long": "x" * (CONFIG_BYTES_MAX + 1)}


def shop(top: dict[str, Any], **service: Any) -> dict[str, Any]:
    """Return a compose file with one service that mounts every secret and config in `top`."""
    used = {kind: list(top[kind]) for kind in ("secrets", "configs") if kind in top}
    return {"services": {"web": {"image": "nginx", **used, **service}}, **top}


def test_secrets_and_configs_come_from_files_variables_or_inline_content() -> None:
    file = shop(
        {
            "secrets": {"password": {"file": "./a.txt"}, "token": {"environment": "TOKEN"}},
            "configs": {
                "site": {"content": "for ${WHO}"},
                "named": {"file": "b.txt", "name": "other.conf"},
                "theirs": {"external": True},
            },
        }
    )
    result = composed(
        file, around({"TOKEN": "t", "WHO": "ann"}, {"./a.txt": "one", "b.txt": "two"})
    )
    assert {str(value.ref): value.data for value in result.to_store} == {
        "config other.conf": b"two",
        "config shop_site": b"for ann",
        "secret shop_password": b"one",
        "secret shop_token": b"t",
    }
    assert [mount.source for mount in result.spec.groups["web"].mounts] == [
        "shop_password", "shop_token", "shop_site", "other.conf", "theirs",
    ]  # fmt: skip
    assert "one" not in repr(result.to_store) and "t)" not in repr(result.to_store)


def test_secret_that_no_active_service_mounts_is_not_read() -> None:
    file = {
        "services": {
            "web": {"image": "nginx"},
            "debug": {"image": "busybox", "profiles": ["debug"], "secrets": ["s"]},
        },
        "secrets": {"s": {"file": "not-there"}},
    }
    assert composed(file).to_store == ()


def test_included_project_resolves_file_paths_from_its_own_directory() -> None:
    inner = shop({"configs": {"c": {"file": "./c.conf"}}, "secrets": {"s": {"file": "s"}}})
    result = read(
        {"compose.yaml": json.dumps({"include": ["sub/compose.yaml"]})},
        {"sub/compose.yaml": json.dumps(inner), "sub/c.conf": "c", "sub/s": "s"},
    )
    assert [value.origin for value in result.to_store] == ["sub/c.conf", "sub/s"]
    extending = {"services": {"web": {"extends": {"file": "sub/compose.yaml", "service": "web"}}}}
    assert "secrets" in str(
        read_errors(
            {"compose.yaml": json.dumps(extending)}, {"sub/compose.yaml": json.dumps(inner)}
        )
    )


@pytest.mark.parametrize(
    ("kind", "entry", "path", "problem"),
    [
        (
            "secrets",
            None,
            "external",
            "no source is specified; set file, environment or external: true",
        ),
        (
            "configs",
            {},
            "external",
            "no source is specified; set file, environment, content or external: true",
        ),
        ("configs", {"file": "a.txt", "content": "a"}, "content", "conflicts with file"),
        ("configs", {"file": "a.txt", "external": True}, "file", "conflicts with external: true"),
        ("secrets", {"environment": "NOPE"}, "environment", 'the variable "NOPE" is not set'),
        ("secrets", {"file": "nope"}, "file", 'there is no file "nope"'),
        ("secrets", {"file": "empty"}, "file", '"empty" is empty'),
        ("configs", {"file": "long"}, "file", "larger than 512 KiB"),
        ("secrets", {"driver": "vault"}, "driver", "Cube stores secrets"),
    ],
)
def test_secret_or_config_without_valid_source_is_rejected(
    kind: str, entry: Any, path: str, problem: str
) -> None:
    result = errors(shop({kind: {"s": entry}}), around({}, {**FILES, "nope": None}))
    assert problem in result[f"{kind}.s.{path}"]


def test_two_configs_with_the_same_name_are_rejected() -> None:
    two = {"a": {"file": "a.txt", "name": "x"}, "b": {"file": "b.txt", "name": "x"}}
    targets = [{"source": "a", "target": "/a"}, {"source": "b", "target": "/b"}]
    result = errors(shop({"configs": two}, configs=targets), around({}, FILES))
    assert 'config x, which is already used for "a.txt"' in result["configs.b.file"]


@pytest.mark.parametrize("source", [{"content": "x"}, {"file": "x"}, {"environment": "X"}])
def test_api_rejects_compose_file_with_non_external_config(source: dict[str, str]) -> None:
    file = {"name": "shop", **shop({"configs": {"c": source}})}
    result = errors(file, API)[f"configs.c.{next(iter(source))}"]
    assert "the API cannot store a config as part of a job" in result
    assert "external: true" in result
