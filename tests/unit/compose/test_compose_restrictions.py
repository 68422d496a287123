"""Tests that a key which restricts or keeps something is honoured or refused."""

import pytest

from cube.model.exposure import new_routes, openings
from tests.unit.compose.composing import composed, errors, service, service_errors

BRIDGE = "com.docker.network.bridge."


def network(**options):
    return {"driver_opts": {BRIDGE + key: value for key, value in options.items()}}


@pytest.mark.parametrize("port", ["8432:80", "80", {"target": 80, "published": 8432}])
@pytest.mark.parametrize("joined", [None, ["default"], {"other": None, "default": {}}])
def test_port_without_an_address_gets_that_of_its_network(port, joined):
    networks = {"default": network(host_binding_ipv4="127.0.0.2"), "other": None}
    group = service({"ports": [port], "networks": joined}, networks=networks)
    assert [one.address for one in group.ports.values()] == ["127.0.0.2"]
    assert openings(group) == []


def test_port_with_an_address_of_its_own_keeps_it():
    networks = {"default": network(host_binding_ipv4="127.0.0.1")}
    [opening] = openings(service({"ports": ["0.0.0.0:8432:80"]}, networks=networks))
    assert opening.number == 8432


def test_networks_that_bind_to_different_addresses_are_refused():
    networks = {
        "a": network(host_binding_ipv4="127.0.0.1"),
        "b": network(host_binding_ipv4="10.0.0.1"),
    }
    found = service_errors({"ports": ["80:80"], "networks": ["a", "b"]}, networks=networks)
    assert "host_binding_ipv4" in " ".join(found.values())


@pytest.mark.parametrize(
    ("option", "value", "is_refused"),
    [
        ("enable_icc", "false", True),
        ("enable_icc", False, True),
        ("enable_icc", "true", False),
        ("enable_ip_masquerade", 0, True),
        ("inhibit_ipv4", "True", True),
        ("gateway_mode_ipv4", "routed", True),
        ("gateway_mode_ipv4", "nat", False),
    ],
)
def test_network_option_is_refused_if_it_restricts_access(option, value, is_refused):
    file = {
        "services": {"web": {"image": "a"}},
        "networks": {"default": network(**{option: value})},
    }
    if is_refused:
        assert option in errors(file)["networks.default.driver_opts"]
    else:
        assert not composed(file).warnings


@pytest.mark.parametrize(
    ("logging", "limits"),
    [
        ({"options": {"max-size": "500m", "max-file": "10"}}, (500_000_000, 10)),
        ({"options": {"max-size": "1.5GB"}}, (1_500_000_000, 1)),
        ({"driver": "local", "options": {"max-size": "200k"}}, (200_000, 5)),
        ({"options": {"max-file": 7, "tag": "{{.Name}}"}}, (0, 7)),
        ({"driver": "json-file"}, (0, 0)),
    ],
)
def test_log_limits_are_those_of_dockers_drivers(logging, limits):
    docker = service({"logging": logging}).docker
    assert (docker.log_file_bytes, docker.log_files) == limits


@pytest.mark.parametrize(
    "tree",
    [
        {"runtime": "runsc"},
        {"runtime": "io.containerd.kata.v2"},
        {"logging": {"driver": "none"}},
        {"logging": {"driver": "loki", "options": {"loki-url": "http://logs"}}},
        {"logging": {"options": {"syslog-address": "udp://logs"}}},
        {"logging": {"options": {"max-size": "-1"}}},
        {"logging": {"options": {"max-file": "0"}}},
    ],
)
def test_restriction_that_cube_cannot_apply_is_refused_once(tree):
    [path] = service_errors(tree)
    assert next(iter(tree)) in path


@pytest.mark.parametrize(
    "options",
    [{"type": "tmpfs", "device": "tmpfs"}, {"o": "bind,ro,noexec", "device": "/srv/files"}],
)
def test_volume_is_refused_rather_than_mounted_with_fewer_restrictions(options):
    user = {"image": "a", "volumes": ["keys:/keys"]}
    file = {"services": {"a": user, "b": user}, "volumes": {"keys": {"driver_opts": options}}}
    assert list(errors(file)) == ["volumes.keys.driver_opts"]


def routed(host, **more):
    labels = {"traefik.http.routers.web.rule": f"Host(`{host}`)", **more}
    return composed({"services": {"web": {"image": "a", "expose": [80], "labels": labels}}})


def test_route_from_labels_needs_consent_only_when_it_first_becomes_public():
    old, new = routed("a.example.com"), routed("b.example.com")
    sentence = "a proxy's labels make https://b.example.com public, without a login"
    assert list(new_routes(None, new.spec, new.open_routes)) == [sentence]
    assert list(new_routes(old.spec, new.spec, new.open_routes)) == [sentence]
    assert list(new_routes(new.spec, new.spec, new.open_routes)) == []


def test_route_with_an_allow_list_needs_no_consent():
    labels = {
        "traefik.http.routers.web.middlewares": "office",
        "traefik.http.middlewares.office.ipallowlist.sourcerange": "192.0.2.0/24",
    }
    found = routed("a.example.com", **labels)
    assert found.spec.groups["web"].ingress
    assert not found.open_routes
