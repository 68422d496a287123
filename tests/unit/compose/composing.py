"""Shared helpers that convert a compose file into a job or a set of errors."""

import json
from collections.abc import Mapping
from typing import Any

import msgspec
import pytest

from cube.compose.assemble import ComposeFile
from cube.compose.extends import ExtendsResolver, Source
from cube.compose.placed import placed, plain
from cube.compose.project import Composed, FilesWanted, parse_compose, parse_project
from cube.compose.surroundings import ProjectInputs
from cube.model.errors import BadConfig
from cube.model.job import GroupSpec
from cube.model.parsing.tree_reader import Errors


def around(
    variables: dict[str, str] | None = None, files: Mapping[str, str | None] | None = None
) -> ProjectInputs:
    """Return the environment that `cube run` provides for a compose file in /srv/shop."""
    data: dict[str, bytes | None] = {".env": None}
    for path, text in (files or {}).items():
        data[path] = None if text is None else text.encode()
    return ProjectInputs("/srv/shop", "/home/ann", "shop", variables or {}, data)


def composed(file: str | dict[str, Any], where: ProjectInputs | None = None) -> Composed:
    """Convert a compose file, given as YAML text or as a dict, into a job."""
    text = file if isinstance(file, str) else json.dumps(file)
    where = around() if where is None else where
    found = parse_compose(text.encode(), where)
    if (
        isinstance(found, FilesWanted) and found.mounted
    ):  # mounted paths do not exist unless the test provides them
        mounted = {**dict.fromkeys(found.mounted), **where.mounted}
        found = parse_compose(text.encode(), msgspec.structs.replace(where, mounted=mounted))
    assert not isinstance(found, FilesWanted), found
    return found


def service(tree: dict[str, Any], where: ProjectInputs | None = None, **top: Any) -> GroupSpec:
    """Convert a single compose service into a group, supplying a default image."""
    file = {"services": {"web": {"image": "nginx", **tree}}, **top}
    return composed(file, where).spec.groups["web"]


def errors(file: str | dict[str, Any], where: ProjectInputs | None = None) -> dict[str, str]:
    """Return a mapping from the key path of each compose error to its message and hint."""
    with pytest.raises(BadConfig) as caught:
        composed(file, where)
    return {one.path: f"{one.problem} ({one.hint})" for one in caught.value.errors}


def service_errors(tree: dict[str, Any], **top: Any) -> dict[str, str]:
    return errors({"services": {"web": {"image": "nginx", **tree}}, **top})


def extended(services: dict[str, Any]) -> dict[str, Any]:
    """Return the services of one file with `extends` resolved."""
    tree: Any = placed(services, "services").value
    found = ExtendsResolver(Errors()).services(Source("", "", tree), lambda _file, _asking: None)
    return {name: plain(node) for name, node in found.items()}


def read(
    named: Mapping[str, str], beside: Mapping[str, str | None] | None = None, **more: Any
) -> Composed:
    """Convert the compose files in the `named` argument into a job.

    Any other files that the parser needs are read from the `beside` argument.
    """
    files = tuple(ComposeFile(text.encode(), name, name) for name, text in named.items())
    where = around(more.pop("variables", None), {**named, **(beside or {})})
    where = msgspec.structs.replace(where, **more)
    found = parse_project(files, where)
    while isinstance(found, FilesWanted):
        assert not set(found.paths) & set(where.files)
        where = msgspec.structs.replace(
            where,
            files={**where.files, **dict.fromkeys(found.paths)},
            mounted={**where.mounted, **dict.fromkeys(found.mounted)},
        )
        found = parse_project(files, where)
    return found


def read_errors(
    named: Mapping[str, str], beside: Mapping[str, str | None] | None = None, **more: Any
) -> dict[str, str]:
    with pytest.raises(BadConfig) as caught:
        read(named, beside, **more)
    return {one.path: f"{one.problem} ({one.hint})" for one in caught.value.errors}
