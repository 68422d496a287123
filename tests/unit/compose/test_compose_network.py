"""Tests for converting compose ports, networks and service names into a job."""

from typing import Any

import pytest

from cube.model.job import GroupSpec, PortSpec, Protocol
from tests.unit.compose.composing import composed, errors, service

WEB: dict[str, Any] = {"image": "nginx", "mem_limit": "64m"}


def groups(services: dict[str, Any], **top: Any) -> tuple[dict[str, GroupSpec], tuple[str, ...]]:
    """Convert the given services and return the resulting groups and warnings."""
    found = composed({"services": {name: {**WEB, **one} for name, one in services.items()}, **top})
    return found.spec.groups, found.notes


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        ("8080:80", PortSpec(80, publish=8080)),
        ("0.0.0.0:8080:80", PortSpec(80, publish=8080)),
        ({"target": 80, "published": "8080", "mode": "ingress"}, PortSpec(80, publish=8080)),
        ({"target": 80, "published": 8080, "mode": "host"}, PortSpec(80, 8080)),
        ("80", PortSpec(80, any_host=True)),
        ("0:80", PortSpec(80, any_host=True)),
        ("10.0.0.1::80", PortSpec(80, address="10.0.0.1", any_host=True)),
        ({"target": 80, "mode": "host"}, PortSpec(80, any_host=True)),
        ("127.0.0.1:8080:80", PortSpec(80, publish=8080, address="127.0.0.1")),
        ("10.0.0.1:8080:80", PortSpec(80, 8080, address="10.0.0.1")),
        ("127.0.0.1::80", PortSpec(80, address="127.0.0.1")),
        ("[::1]:53:53/udp", PortSpec(53, 0, Protocol.UDP, publish=53, address="::1")),
        ({"target": 80, "published": 81, "host_ip": "127.0.0.1"},
         PortSpec(80, publish=81, address="127.0.0.1")),
        ({"target": 80, "published": 81, "host_ip": "::1", "mode": "host"},
         PortSpec(80, 81, address="::1")),
    ],
)  # fmt: skip
def test_port_is_published_on_every_node_unless_it_is_bound_to_one_host(
    port: object, expected: PortSpec
) -> None:
    assert list(service({"ports": [port]}).ports.values()) == [expected]


@pytest.mark.parametrize(
    ("ports", "expected"),
    [
        (["10000-20000:10000-20000/udp"], [PortSpec(10000, 0, Protocol.UDP, 10000, count=10001)]),
        (
            ["127.0.0.1:500-600:700-800"],
            [PortSpec(700, publish=500, address="127.0.0.1", count=101)],
        ),
        (["80-81:90-91"], [PortSpec(90, publish=80), PortSpec(91, publish=81)]),
        (["1-40:1-40", "51-90:51-90"], [PortSpec(n, publish=n, count=40) for n in (1, 51)]),
        (["8000-9000:80", "8000:81"], [PortSpec(80, publish=8001), PortSpec(81, publish=8000)]),
    ],
)
def test_range_is_one_port_only_if_its_ports_are_too_many_to_name(
    ports: list[str], expected: list[PortSpec]
) -> None:
    assert list(service({"ports": ports}).ports.values()) == expected


def test_services_with_the_same_range_of_host_ports_get_different_ports() -> None:
    found, _ = groups({name: {"ports": ["8000-8010:80"]} for name in "ab"})
    assert [group.ports["80"].publish for group in found.values()] == [8000, 8001]


def test_service_is_internal_and_unpublished_only_if_all_its_networks_are_internal() -> None:
    found, notes = groups(
        {
            "db": {"networks": ["back"], "ports": ["5432:5432"]},
            "web": {"networks": ["back", "default"], "ports": ["80:80"]},
        },
        networks={"back": {"internal": True}},
    )
    assert (found["db"].internal, found["db"].ports) == (True, {"5432": PortSpec(5432)})
    assert (found["web"].internal, found["web"].ports["80"].publish) == (False, 80)
    assert any("services.db.ports: not published" in note for note in notes)


def test_ipv4_and_ipv6_bindings_of_a_port_are_merged() -> None:
    ports = service({"ports": ["0.0.0.0:80:80", "[::]:80:80", "80:80/udp"]}).ports
    assert ports == {"80": PortSpec(80, publish=80), "80-udp": PortSpec(80, 0, Protocol.UDP, 80)}


def test_two_compose_services_cannot_publish_the_same_port_and_protocol() -> None:
    both = {"ports": ["53:53", "53:53/udp"], "deploy": {"replicas": 2}}
    assert not service(both).forbids_overlap
    dns = {"a": {**WEB, "ports": ["53:53"]}, "b": {**WEB, "ports": ["53:53/udp"]}}
    composed({"services": dns})
    dns["b"]["ports"] = ["53:54"]
    assert (
        "53/tcp is already used by services.a.ports"
        in errors({"services": dns})["services.b.ports[0]"]
    )


def test_host_network_mode_ignores_port_remapping() -> None:
    group = service({"network_mode": "host", "ports": ["8080:80"], "container_name": "gate"})
    assert group.ports == {"80": PortSpec(80, 80)}
    assert (group.docker.network_mode, group.aliases) == ("host", ("gate",))


def test_service_can_share_the_network_of_another_service() -> None:
    client = {**WEB, "network_mode": "service:My_VPN", "container_name": "torrent"}
    vpn = {**WEB, "ports": ["8080:80"]}
    spec = composed({"services": {"My_VPN": vpn, "client": client}})
    assert spec.spec.groups["client"].partner == "my-vpn"
    client["ports"] = ["8081:81"]
    found = errors({"services": {"My_VPN": vpn, "client": client}})
    assert "shares the network of my-vpn" in str(found)


def test_service_on_a_named_docker_network_publishes_ports_on_its_node_only() -> None:
    found, notes = groups(
        {"web": {"network_mode": "lan", "ports": ["8080:80"], "container_name": "gate"}}
    )
    assert found["web"].ports == {"80": PortSpec(80, 8080)}
    assert (found["web"].docker.network_mode, found["web"].aliases) == ("lan", ())
    assert notes == (
        "services.web.network_mode: services cannot resolve each other by name on a Docker Engine "
        "network; use the networks key if they need name resolution",
    )


def test_container_names_and_hostnames_become_aliases_and_link_names_stay_private() -> None:
    found, notes = groups(
        {
            "my_db": {
                "container_name": "Shop-DB",
                "hostname": "pg",
                "networks": {"default": {"aliases": ["database", "my-db", "DATABASE"]}},
            },
            "web": {"links": ["my_db:store", "my_db"], "hostname": "www.example.com"},
        }
    )
    assert found["my-db"].aliases == ("my_db", "Shop-DB", "database", "pg")
    assert found["web"].links == ("my-db:store",)
    assert found["web"].aliases == ()
    assert found["web"].depends_on == ("my-db",)
    assert notes == ("services.my_db: is named my-db in Cube",)


def test_aliases_that_conflict_or_are_malformed_are_dropped_with_a_warning() -> None:
    found, notes = groups(
        {
            "a": {"networks": {"default": {"aliases": ["b", "auth..com", "both"]}}},
            "b": {"networks": {"default": {"aliases": ["both"]}}},
        }
    )
    assert (found["a"].aliases, found["b"].aliases) == (("both",), ())
    assert [note.partition(": ")[0] for note in notes] == [
        "services.a.networks.default.aliases", "services.a.networks.default.aliases",
        "services.b.networks.default.aliases",
    ]  # fmt: skip
    assert "b already resolves to b" in notes[0]
    assert '"auth..com" is not a valid host name' in notes[1]


def test_aliases_and_networks_in_the_cube_extension_override_the_standard_compose_keys() -> None:
    group = service(
        {"container_name": "a", "x-cube": {"aliases": ["b"], "networks": ["c"], "ingress": "d.org",
                                           "ports": {"http": {"target": 80}}}}
    )  # fmt: skip
    assert (group.aliases, group.networks, group.ingress) == (("b",), ("c",), ("d.org",))


def test_ingress_uses_the_exposed_port_when_none_is_published() -> None:
    site = {"expose": ["80"], "x-cube": {"ingress": "d.org"}}
    assert service(site).ports == {"80": PortSpec(80)}
    assert service({**site, "ports": ["8080:81"]}).ports == {"81": PortSpec(81, publish=8080)}
    assert service({"expose": ["80"]}).ports == {}


@pytest.mark.parametrize(
    ("asked", "top", "expected"),
    [
        (None, {}, ()),
        (None, {"front": None}, ()),
        (["default"], {}, ()),
        (["front"], {"front": None}, ("shop_front",)),
        (["front", "default"], {"front": {}}, ("shop_front", "shop")),
        ({"front": None}, {"front": {"name": "edge"}}, ("edge",)),
        (["front"], {"front": {"external": True}}, ("front",)),
        (None, {"default": {"external": True, "name": "shared-net"}}, ("shared-net",)),
        (["n"], {"n": {"external": {"name": "old"}}}, ("old",)),
        # Another project's default network is named after that project's job.
        (["n"], {"n": {"external": True, "name": "My_Blog_default"}}, ("my-blog",)),
        (["n"], {"n": {"external": True, "name": "bridge"}}, ()),
    ],
)
def test_compose_networks_map_to_cube_network_names(
    asked: object, top: dict[str, Any], expected: tuple[str, ...]
) -> None:
    group = service({"networks": asked}, networks=top)
    assert (group.networks, group.docker.network_mode) == (expected, "")


def test_external_network_always_produces_a_warning() -> None:
    top = {"default": {"external": True, "name": "shared-net"}}
    _, notes = groups({"web": {}, "db": {}}, networks=top)
    (note,) = notes
    assert note.startswith('networks.default: only Cube services can join the network "shared-net"')
    assert note.endswith("network_mode")


def test_external_network_named_host_selects_host_networking() -> None:
    top = {"outside": {"external": True, "name": "host"}}
    group = service({"networks": ["outside"], "ports": ["80"]}, networks=top)
    assert (group.networks, group.docker.network_mode) == ((), "host")


def test_ordinary_service_names_and_networks_produce_no_warnings() -> None:
    """Services that share a network and reach each other by service name work as intended in Cube.
    Of 40 sampled compose files, 32 use this pattern.
    """
    _, notes = groups(
        {
            "web": {"environment": {"DB_URL": "postgres://u:p@db:5432/x"}, "networks": ["front"]},
            "db": {"expose": [5432], "networks": ["front"]},
        },
        networks={
            "front": {"driver": "overlay", "attachable": True, "labels": ["a=b"], "driver_opts": {"a": "b"},
                      "ipam": {"driver": "default", "config": []}},
        },
    )  # fmt: skip
    assert notes == ()


def test_unsupported_network_options_produce_warnings() -> None:
    _, notes = groups(
        {"web": {"networks": {"front": {"ipv4_address": "172.20.0.5"}}}},
        networks={
            "front": {
                "internal": True,
                "enable_ipv6": True,
                "driver": "macvlan",
                "ipam": {"config": [{"subnet": "172.20.0.0/24"}]},
            }
        },
    )
    assert sorted(note.partition(": ")[0] for note in notes) == [
        "networks.front.driver", "networks.front.enable_ipv6",
        "networks.front.ipam", "services.web.networks.front.ipv4_address",
    ]  # fmt: skip
