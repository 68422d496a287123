"""Tests that peers get their own copies of a project's path, and that other services share it."""

from typing import Any

import msgspec
import pytest

from cube.compose.project import Composed
from cube.compose.surroundings import LocalFiles
from cube.model.storage.volumes import shared_by, volumes_of
from tests.support.compose.hostpaths import directory, file, mounted
from tests.unit.compose.composing import composed

Services = dict[str, dict[str, Any]]
FILE, DIRECTORY = file(), directory(ca_pem=b"a")


def services(names: str, mount: str = "./x:/x", *, data: bool = False, **keys: Any) -> Services:
    return {
        name: {"image": "db:1", "volumes": [mount, *[f"./{name}:/data"] * data], **keys}
        for name in names.split()
    }


def convert(found: Services, there: LocalFiles | None, *existing: str) -> Composed:
    inputs = msgspec.structs.replace(mounted(x=there), volumes=frozenset(existing))
    return composed({"services": found}, inputs)


@pytest.mark.parametrize(
    ("found", "there"),
    [
        (services("db1 db2 db3"), FILE),
        (services("db-a db-b db-c", data=True), DIRECTORY),
        (services("db1 db2") | services("db3", image="db:2"), FILE),
        (services("main copy", data=True), FILE),
        (services("main", data=True) | services("a b", data=True, command="--copy"), DIRECTORY),
        (services("cfg1 cfg2 main", data=True) | services("router1 router2"), FILE),
    ],
)
def test_peers_get_a_copy_each_and_one_warning(found: Services, there: LocalFiles) -> None:
    result = convert(found, there)
    groups = result.spec.groups.values()
    assert not any(map(shared_by, groups))
    assert len({volumes_of(group)[0] for group in groups}) == len(found)
    (warning,) = [line for line in result.warnings if '"x"' in line]
    assert "own copy" in warning and ":ro" in warning and "named volume" in warning


@pytest.mark.parametrize(
    ("found", "there"),
    [
        (services("db1 db2 db3", data=True), None),
        (services("db1 db2 db3", data=True), directory(_gitkeep=b"")),
        (services("db1 db2 db3"), file(b"")),
        (services("db1 db2 db3", data=True) | services("setup"), DIRECTORY),
        (services("db1 db2") | services("db3", image="other"), FILE),
        (services("db1 db2") | services("db3", "./x:/y"), FILE),
        (services("web worker"), FILE),
        (services("web", data=True) | services("worker", volumes=["./x:/x", "./log:/log"]), FILE),
        (services("web1 web2 web3"), DIRECTORY),
        (services("web1 web2", data=True), DIRECTORY),
        (services("web1 web2 worker1 worker2"), DIRECTORY),
        (services("web", data=True) | services("a b", data=True, command="celery"), DIRECTORY),
        (services("app1 app2") | services("nginx", "./x:/x:ro", image="nginx"), DIRECTORY),
        (services("db1 db2") | {"copy": {"image": "x", "volumes_from": ["db1"]}}, FILE),
    ],
)
def test_path_stays_shared_where_one_service_may_write_for_another(
    found: Services, there: LocalFiles | None
) -> None:
    groups = convert(found, there).spec.groups.values()
    assert len({shared_by(group) for group in groups}) == 1 and all(map(shared_by, groups))


@pytest.mark.parametrize("there", [FILE, DIRECTORY])
def test_reader_of_a_path_that_peers_copy_gets_no_volume(there: LocalFiles) -> None:
    found = services("db1 db2 db3", data=True) | services("ui", "./x:/x:ro", image="ui")
    groups = convert(found, there).spec.groups
    assert not volumes_of(groups["ui"]) and not shared_by(groups["db1"])


@pytest.mark.parametrize(("there", "volume"), [(FILE, "shop.x.cube-file"), (DIRECTORY, "shop.x")])
def test_peers_keep_a_shared_volume_that_exists(there: LocalFiles, volume: str) -> None:
    found = services("db1 db2 db3", data=True)
    result = convert(found, there, volume)
    assert {shared_by(group) for group in result.spec.groups.values()} == {(volume,)}
    assert any("stay on one node" in line for line in result.warnings)
    own = convert(found, there).spec
    assert convert(found, there, volume, *volumes_of(own.groups["db1"])).spec == own
