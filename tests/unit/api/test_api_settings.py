"""Tests for cluster-wide settings, through the HTTP API and the command line."""

from pathlib import Path
from typing import Any

import pytest

from cube.model.levels import LEVEL
from tests.fakes.served import Served, read, served
from tests.support.command_line import cube

ROOT = Path(__file__).resolve().parents[3]
DEFAULTS = {
    "policy": "epvm",
    "preemption": False,
    "rebalance": False,
    "finished_per_slot": 5,
    "finished_for": "0s",
    "finished_beyond": "10m",
    "network": False,
    "network_range": "",
    "network_transport": "wireguard",
    "ingress_email": "",
    "ingress_acme": "https://acme-v02.api.letsencrypt.org/directory",
    "ingress_acme_ca": "",
    "ingress_image": "caddy:2.11.2",
    "ingress_trusted_proxies": "",
    "ingress_balanced": "",
    "ingress_address": "",
    "dashboard_site": "",
    "dns_provider": "off",
    "dns_zone": "",
    "dns_ttl": "1m",
    "level": "auto",
    "feature_level": LEVEL,
    "volume_repository": "",
    "volume_bandwidth": "0",
    "volume_password_saved": True,
    "volume_backups": True,
    "network_outbound": True,
    "losses": {},
}


async def change(api: Served, body: Any, status: int = 200) -> Any:
    async with api.client.put("/v1/cluster/settings", json=body) as response:
        return await read(response, status)


async def show(api: Served) -> Any:
    async with api.client.get("/v1/cluster/settings") as response:
        return await read(response)


async def test_settings_update_leaves_omitted_settings_unchanged() -> None:
    async with served() as api:
        assert await show(api) == DEFAULTS
        changed = await change(api, {"preemption": True})
        assert (changed["changed"], changed["settings"]) == (True, DEFAULTS | {"preemption": True})
        changed = await change(api, {"policy": "binpack", "preemption": True})
        assert await show(api) == DEFAULTS | {"policy": "binpack", "preemption": True}
        assert changed["index"] == api.world.state.index
        assert (await change(api, {}))["changed"] is False


async def test_retention_settings_for_finished_tasks_can_be_changed() -> None:
    async with served() as api:
        wanted = {"finished_per_slot": 3, "finished_for": "1d", "finished_beyond": "1h"}
        assert (await change(api, wanted))["settings"] == DEFAULTS | wanted
        settings = api.world.state.settings
        assert (settings.finished_per_slot, settings.finished_for_ms, settings.finished_beyond_ms) == (
            3, 86_400_000, 3_600_000
        )  # fmt: skip
        assert (await change(api, {"finished_for": 0}))["settings"]["finished_for"] == "0s"


async def test_enabling_the_task_network_assigns_an_ip_range_that_cannot_be_changed() -> None:
    async with served() as api:
        on = {"network": True, "network_range": "10.212.0.0/14"}
        assert (await change(api, {"network": True}))["settings"] == DEFAULTS | on
        assert (await change(api, {"network_range": "10.164.0.0/14"}, 422))["code"] == "invalid"
        assert (await change(api, {"network": False}))["settings"] == DEFAULTS | on | {
            "network": False
        }


async def test_task_network_can_switch_between_wireguard_and_unencrypted_transport() -> None:
    async with served() as api:
        on = DEFAULTS | {"network": True, "network_range": "10.212.0.0/14"}
        await change(api, {"network": True})
        plain = await change(api, {"network_transport": "plain"})
        assert plain["settings"] == on | {"network_transport": "plain"}
        assert (await change(api, {"network": True}))["changed"] is False
        assert (await change(api, {"network_transport": "wireguard"}))["settings"] == on


async def test_address_range_can_be_chosen_when_enabling_the_task_network() -> None:
    async with served() as api:
        chosen = {"network": True, "network_range": "10.68.0.0/14"}
        assert (await change(api, chosen))["settings"] == DEFAULTS | chosen


@pytest.mark.parametrize(
    "body",
    [
        {"policy": "tetris"},
        {"preemption": "on"},
        {"unknown": 1},
        [],
        {"finished_per_slot": 0},
        {"finished_per_slot": 101},
        {"finished_per_slot": "5"},
        {"finished_for": "1m"},
        {"finished_for": "soon"},
        {"finished_beyond": -1},
        {"finished_beyond": True},
        {"network": "on"},
        {"network_outbound": False},
        {"network_range": "192.168.0.0/16"},
        {"network_transport": "ipsec"},
        {"ingress_email": "nobody"},
        {"ingress_acme": "http://ca.internal/directory"},
        {"ingress_acme_ca": "not a certificate"},
        {"ingress_image": "no image"},
        {"ingress_trusted_proxies": "cdn.example.com"},
        {"ingress_trusted_proxies": "10.0.0.1/8"},
        {"ingress_balanced": "https://example.com"},
        {"ingress_trusted_proxies": "fe80::1%eth0"},
        {"ingress_address": "192.168.1.50/24"},
        {"ingress_address": "2001:db8::50"},
        {"ingress_address": "127.0.0.5"},
        {"ingress_address": "224.0.0.18"},
        {"ingress_address": "shop.example.com"},
        {"dashboard_site": "*.example.com"},
        {"dashboard_site": "example.com/cube"},
        {"dashboard_site": "https://example.com"},
        {"dashboard_site": "192.0.2.1"},
        {"level": 2},
        {"level": "low"},
    ],
)
async def test_invalid_settings_are_rejected_and_change_nothing(body: Any) -> None:
    async with served() as api:
        problem = await change(api, body, 422)
        assert problem["code"] == "invalid"
        assert await show(api) == DEFAULTS


async def test_automatic_upgrade_of_the_cluster_feature_level_can_be_turned_off_and_on() -> None:
    async with served() as api:
        assert (await change(api, {"level": "hold"}))["settings"] == DEFAULTS | {"level": "hold"}
        assert api.world.state.settings.hold_level
        assert (await change(api, {"level": "auto"}))["settings"] == DEFAULTS


CA = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n"


async def test_acme_settings_can_be_changed_disabled_and_reset() -> None:
    async with served() as api:
        private = {
            "ingress_email": "me@example.com",
            "ingress_acme": "https://ca.internal/acme/directory",
            "ingress_acme_ca": CA,
        }
        assert (await change(api, private))["settings"] == DEFAULTS | private
        off = await change(api, {"ingress_acme": "off"})
        assert off["settings"] == DEFAULTS | private | {"ingress_acme": "off"}
        back = {"ingress_acme": "on", "ingress_acme_ca": "", "ingress_email": ""}
        assert (await change(api, back))["settings"] == DEFAULTS


async def test_cli_reads_the_ca_certificate_of_a_private_acme_server_from_a_file(
    tmp_path: Path,
) -> None:
    file = tmp_path / "root.pem"
    file.write_text(CA)
    async with served() as api:
        code, out, _ = await cube(api, "cluster", "settings", f"ingress_acme_ca={file}")
        assert (code, out) == (0, "ingress_acme_ca: - → set\n")
        assert api.world.state.settings.certificates.acme_ca == CA
        missing = await cube(api, "cluster", "settings", "ingress_acme_ca=/no/such.pem")
        assert (missing[0], "No such file" in missing[2]) == (2, True)


async def test_cluster_settings_command_can_show_change_and_validate_settings() -> None:
    async with served() as api:
        code, out, _ = await cube(api, "cluster", "settings", "preemption=on", "policy=spread")
        assert (code, api.world.state.settings.preemption) == (0, True)
        assert out == "policy: epvm → spread\npreemption: off → on\n"
        assert (await cube(api, "cluster settings")).out.split() == [
            "SETTING", "VALUE", "policy", "spread", "preemption", "on", "rebalance", "off",
            "finished_per_slot", "5", "finished_for", "0s", "finished_beyond", "10m",
            "network", "off", "network_range", "-", "network_transport", "wireguard",
            "network_outbound", "on", "ingress_email", "-",
            "ingress_acme", DEFAULTS["ingress_acme"], "ingress_acme_ca", "-",
            "ingress_image", "caddy:2.11.2", "ingress_trusted_proxies", "-",
            "ingress_balanced", "-", "ingress_address", "-",
            "dns_provider", "off", "dns_zone", "-", "dns_ttl", "1m",
            "dashboard_site", "-", "volume_repository", "-", "volume_bandwidth", "0",
            "volume_password_saved", "-", "volume_backups", "on",
            "level", "auto", f"({LEVEL})",
        ]  # fmt: skip
        code, out, _ = await cube(
            api,
            "cluster",
            "settings",
            "finished_per_slot=2",
            "finished_for=0",
            "finished_beyond=1m",
        )
        assert out.splitlines() == [
            "finished_per_slot: 5 → 2",
            "finished_for: 0s (unchanged)",
            "finished_beyond: 10m → 1m",
        ]
        invalid_arguments = (
            "preemption",
            "preemption=maybe",
            "colour=red",
            "finished_per_slot=x",
            "finished_for=1x",
        )
        for bad in invalid_arguments:
            assert (await cube(api, "cluster", "settings", bad))[0] == 2, bad
        assert (await cube(api, "cluster", "settings", "policy=tetris"))[0] == 2


async def test_error_for_invalid_setting_value_lists_the_valid_choices() -> None:
    async with served() as api:
        problem = await change(api, {"policy": "tetris"}, 422)
        assert "spread, binpack" in problem["hint"]


async def test_trusted_proxies_are_kept_until_they_are_cleared() -> None:
    async with served() as api:
        await change(api, {"ingress_trusted_proxies": "192.0.2.7, 2001:DB8::/32"})
        changed = await change(api, {"ingress_image": "caddy:2.11"})
        assert changed["settings"]["ingress_trusted_proxies"] == "192.0.2.7/32,2001:db8::/32"
        changed = await change(api, {"ingress_trusted_proxies": ""})
        assert changed["settings"]["ingress_trusted_proxies"] == ""
        assert changed["settings"]["ingress_image"] == "caddy:2.11"
        for default in "", "caddy:2.11.2":
            reset = await change(api, {"ingress_image": default})
            assert reset["settings"]["ingress_image"] == "caddy:2.11.2"
            assert api.world.state.settings.ingress.image == "caddy:2"  # it follows upgrades
