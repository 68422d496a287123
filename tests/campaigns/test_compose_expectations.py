"""Tests for what the compose campaign expects of a project, and for its verdict."""

import subprocess
from pathlib import Path

import pytest

from tests.campaigns import expected
from tests.campaigns.config import Project, Service, decode_project
from tests.campaigns.expected import Mount, Published, Route
from tests.campaigns.implied import Connection, connections, listening
from tests.campaigns.probes import read_script, write_script
from tests.campaigns.stacks import Result, exit_code

# the output of Docker Compose for shop.yaml
SHOP = decode_project(Path(__file__).with_name("shop.json").read_bytes())
RULE = "traefik.http.routers.web.rule"


def test_one_shots_and_services_scaled_to_zero_are_not_expected_to_run() -> None:
    assert SHOP.replicas == {"apart": 1, "cache": 1, "mail": 1, "shop": 2, "stock": 1}


def test_escaped_dollar_signs_are_decoded() -> None:
    assert SHOP.services["shop"].command == ["serve", "--cache", "redis://cache/0", "$HOME"]


def test_names_include_links_and_aliases_but_only_on_shared_networks() -> None:
    names = expected.names(SHOP)
    assert {one.host: one.target for one in names if one.client == "shop"} == {
        "cache": "cache",
        "mail": "mail",
        "post": "mail",
        "stock": "stock",
        "the-stock": "stock",
        "sql": "stock",
        "db.internal": "stock",
    }
    assert [one.client for one in names if one.host == "post"] == ["shop"]
    assert not [one for one in names if "apart" in (one.client, one.target)]


def test_connections_and_listening_ports_are_inferred_from_compose_file() -> None:
    found = connections(SHOP, {"mail": ["upstream db.internal:3308;"]})
    assert found == [
        Connection("mail", "db.internal", 3308, "stock"),
        Connection("shop", "cache", 6379, "cache"),
        Connection("shop", "mail", 2525, "mail"),
        Connection("shop", "stock", 3306, "stock"),
        Connection("shop", "stock", 3307, "stock"),
        Connection("shop", "tasks.cache", 7000, "cache"),
    ]
    ports = listening(SHOP, found)
    assert ports["shop:1"] == {3000, 8080}
    assert ports["mariadb:11"] == {3306, 3307, 3308}
    assert ports["redis:7"] == {6379, 7000}


def test_tcp_ports_with_a_host_port_are_expected_to_be_public() -> None:
    assert expected.published(SHOP) == [
        Published("apart", range(80, 81), "", on_every_node=True),
        Published("apart", range(82, 83), "127.0.0.1", on_every_node=False),
        Published("apart", range(8000, 8003), "", on_every_node=True),
        Published("apart", range(83, 84), "", on_every_node=False),
    ]


def test_volumes_and_bind_mounts_are_expected_to_keep_data_but_tmpfs_is_not() -> None:
    assert expected.mounts(SHOP) == [
        Mount("shop", "/uploads", "/srv/shop/uploads", writable=True),
        Mount("shop", "/stock", "data", writable=False),
        Mount("shop", "/anonymous", "shop:/anonymous", writable=True),
        Mount("stock", "/var/lib/mysql", "data", writable=True),
    ]


def test_routes_are_read_from_deploy_labels() -> None:
    assert expected.routes(SHOP) == [Route("shop", "shop.example.com")]


@pytest.mark.parametrize(
    ("labels", "urls"),
    [
        ({RULE: "Host(`A.org`, `b.org`)"}, ["a.org", "b.org"]),
        ({RULE: "Host(`a.org`) || Host(`b.org`) && PathPrefix(`/x/`)"}, ["a.org", "b.org/x"]),
        ({RULE: "(Host(`a.org`) || Host(`b.org`)) && PathPrefix(`/x`)"}, ["a.org/x", "b.org/x"]),
        ({RULE: "Host(`a.org`) && !PathPrefix(`/admin`)"}, ["a.org"]),
        ({RULE: "Host(`a.org`)", "traefik.enable": "false"}, []),
        ({"traefik.frontend.rule": "Host:a.org,b.org;PathPrefix:/x"}, ["a.org/x", "b.org/x"]),
        ({"caddy": "a.org, https://b.org"}, ["a.org", "b.org"]),
    ],
)
def test_routes_are_read_from_labels(labels: dict[str, str], urls: list[str]) -> None:
    project = Project("p", {"web": Service(labels=labels)})
    assert [one.host + one.path for one in expected.routes(project)] == urls


def test_virtual_host_is_a_route_to_port_80_by_default() -> None:
    service = Service(environment={"VIRTUAL_HOST": "a.org"})
    assert expected.routes(Project("p", {"web": service})) == [Route("web", "a.org")]
    assert expected.route_ports(service) == {80}


def test_traefik_route_without_a_port_leads_to_the_port_of_the_image() -> None:
    assert expected.route_ports(Service(labels={RULE: "Host(`a.org`)"})) == {expected.IMAGE_PORT}


@pytest.mark.parametrize("name", ["a directory", "a file"])
def test_marker_is_found_only_after_it_is_written(tmp_path: Path, name: str) -> None:
    def succeeds(script: str) -> bool:
        done = subprocess.run(["sh", "-c", script], capture_output=True, check=False, timeout=60)
        return done.returncode == 0

    (tmp_path / "a directory").mkdir()
    (tmp_path / "a file").touch()
    target = str(tmp_path / name)
    assert not succeeds(read_script(target, "first"))
    assert succeeds(write_script(target, "first"))
    assert succeeds(write_script(target, "second"))
    assert succeeds(read_script(target, "first"))
    assert not succeeds(read_script(target, "third"))


def test_campaign_fails_if_any_file_fails_or_none_ran() -> None:
    good, bad = Result(file="good", works_with_images=True), Result(file="bad")
    assert [exit_code(results) for results in ([good], [good, bad], [])] == [0, 1, 1]
