"""Tests for per-network aliases, Swarm's placeholders and fixed addresses in compose files."""

from __future__ import annotations

from tests.unit.compose.composing import composed, service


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
    assert any("app names 172.29.7.2" in note for note in composed({"services": services}).notes)
