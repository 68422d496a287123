"""Tests for per-network aliases, Swarm's placeholders and fixed addresses in compose files."""

import pytest
from msgspec.structs import replace

from cube.compose.surroundings import LocalFile, LocalFiles
from cube.jobfile.warnings import warnings
from cube.model.spelling import JOB_FILE
from tests.unit.compose.composing import around, composed, service


def test_alias_can_mean_a_different_service_on_each_network() -> None:
    services = {name: {"image": "i", "networks": {name: {"aliases": ["db"]}}} for name in "ab"}
    groups = composed({"services": services, "networks": {"a": {}, "b": {}}}).spec.groups
    assert [groups[name].network_aliases for name in "ab"] == [("shop_a:db",), ("shop_b:db",)]


def test_placeholders_in_variables_are_expanded_only_in_a_service_for_swarm() -> None:
    tree = {"environment": {"ID": "{{.Task.Slot}}"}}
    assert not service(tree).templates
    assert service({**tree, "deploy": {}}).templates


def test_fixed_address_that_another_service_names_gets_a_warning() -> None:
    services = {
        "app": {"image": "i", "environment": {"UPSTREAM": "172.29.7.2:80"}},
        "db": {"image": "i", "networks": {"default": {"ipv4_address": "172.29.7.2"}}},
    }
    assert any(
        "app refers to 172.29.7.2" in note for note in composed({"services": services}).notes
    )


@pytest.mark.parametrize(
    ("text", "is_warned"),
    [
        ("- {job_name: a, dns_sd_configs: [{names: [app], type: A, port: 9100}]}", True),
        ("dns_sd_configs:\n  - names:\n      - db\n      - 'app'\n    type: A", True),
        ("dns_sd_configs: [{names: [tasks.app]}]\nstatic_configs: [{targets: [app]}]", False),
        ("server-template web 3 app:9100 resolvers docker", True),
        ("server-template app 3 other:9100", False),
        ("# server-template web 3 app:9100", False),
        ("upstream u { zone u 64k; server app:80 resolve; }", True),
        ("resolver 127.0.0.11; upstream u { server app:80; }", False),
        ("reverse_proxy { dynamic a app 80 }", True),
        ("type: STRICT_DNS\nsocket_address: { address: app, port_value: 80 }", True),
        ("join_members: [dns+app:7946]", True),
    ],
)
def test_file_that_asks_dns_for_replicas_gets_a_warning_unless_the_mode_is_chosen(
    text: str, is_warned: bool
) -> None:
    directory = LocalFiles({"a": LocalFile(text.encode())}, is_directory=True)
    where = replace(around(), mounted={"conf": directory})

    def warns(**deploy: object) -> bool:
        services = {
            "app": {"image": "i", "deploy": deploy},
            "web": {"image": "i", "volumes": ["./conf:/conf:ro"]},
        }
        found = composed({"services": services}, where).warnings
        return any("endpoint_mode: dnsrr" in warning for warning in found)

    assert warns(replicas=3) is warns(mode="global") is is_warned
    assert not warns(replicas=1)
    assert not warns(replicas=3, endpoint_mode="dnsrr")


def test_alias_on_only_some_networks_is_limited_to_them() -> None:
    networks = {"default": {"aliases": ["all"]}, "back": {"aliases": ["all", "inner"]}}
    services = {
        "db": {"image": "i", "networks": networks},
        "web": {"image": "i", "links": ["db:sql"]},
    }
    spec = composed({"services": services, "networks": {"back": {}}}).spec
    db = spec.groups["db"]
    assert (db.aliases, db.network_aliases) == (("all",), ("shop_back:inner",))


def test_loopback_name_servers_get_warnings() -> None:
    tree = {"image": "i", "dns": ["127.0.0.1", "127.0.53.1", "192.0.2.1"]}
    own, node = warnings(composed({"services": {"web": tree}}).spec, JOB_FILE)
    assert "127.0.0.1 is ignored" in own
    assert "127.0.53.1 refers to the node" in node


def test_project_whose_service_names_hide_public_names_gets_a_warning() -> None:
    [warning] = warnings(
        composed({"name": "com", "services": {"api": {"image": "i"}}}).spec, JOB_FILE
    )
    assert "api.com resolves to this job, not to the internet" in warning
