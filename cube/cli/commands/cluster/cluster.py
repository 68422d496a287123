"""The `cube cluster` commands for settings, keys, recovery and restore."""

import difflib
import json
import os
import secrets
import sys
from pathlib import Path

import click

from cube.cli.commands.cluster.backup_password import change_settings
from cube.cli.commands.cluster.join_token import join_token
from cube.cli.commands.cluster.raft_snapshot import restore
from cube.cli.commands.cluster.recover import recover
from cube.cli.commands.cluster.rotate_ca import rotate_ca
from cube.cli.confirm import announce_and_confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import CONFLICT, FAILED, USAGE, CommandError
from cube.cli.output import note, out, print_json_result, raw, table
from cube.model.network.certificates import OFF
from cube.model.units import whole_number
from cube.model.views.cluster import SettingsView
from cube.model.views.dns import DnsStatus

SECRET_BYTES = 32  # size of a new [cluster] secret_file, before hex encoding


@group("cluster")
def cluster() -> None:
    """Manage the cluster."""


@command("rotate-keys")
def rotate_keys(settings: Settings) -> None:
    """Replace the gossip key without downtime.

    To replace all keys, use `cube cluster rotate-ca`.
    """
    changed = settings.client.rotate_keys()
    print_json_result(settings, changed)
    note(
        f"rolling out gossip key {changed.key}; the old key is removed once every live node has it"
    )
    note("to replace the CA and the key that encrypts secrets: cube cluster rotate-ca")


@command("settings")
@click.argument("changes", nargs=-1, metavar="[KEY=VALUE]...")
@yes_option
def cluster_settings(settings: Settings, changes: tuple[str, ...], yes: bool) -> None:
    """Show or change the cluster's settings.

    Scheduling: policy, preemption=on|off and rebalance=on|off.

    Finished tasks: finished_per_slot=N sets how many are kept per slot, and finished_for=DURATION
    sets for how long (0 means no age limit). finished_beyond=DURATION applies to slots that are no
    longer needed.

    Network: network=on|off controls whether tasks can reach each other by name across nodes.
    Running tasks join the network when they are replaced. network_range can be set only when the
    network is first enabled. network_transport=wireguard|plain selects the transport; plain is
    faster but unencrypted, so use it only on a private network. network_outbound=on lets the tasks
    of a drill reach the outside.

    Sites: ingress_acme is on (Let's Encrypt), off, or the https:// URL of another ACME directory.
    ingress_email=ADDRESS is a contact for authorities that want one. ingress_acme_ca=FILE is the
    CA certificate of a private authority (if empty, the hosts' trusted CAs are used). ingress_image
    is the image of the proxy that serves sites (if empty, the one that this release was tested
    with). ingress_trusted_proxies=NETWORK,... lists the load balancers that may report a client's
    address in X-Forwarded-For. ingress_address=ADDRESS is an unused address on the hosts' LAN,
    which moves to another host when one fails (off removes it). ingress_balanced=NAME,... lists the
    sites whose load balancer or CDN uses all nodes. dashboard_site=NAME serves the dashboard as a
    site (off removes it).

    DNS: dns_provider=NAME and dns_zone=ZONE keep the records of the sites in that zone pointed at
    the nodes, using the credentials in the secret dns/credentials. NAME is rfc2136, one of
    dns-lexicon's providers, or off. dns_ttl=DURATION is the TTL of the records.

    Volumes: volume_repository=ADDRESS enables backups to a restic repository, using the credentials
    in the secret backup/credentials (off disables backups). volume_bandwidth=SIZE limits each
    transfer to SIZE per second (0 means no limit). volume_password_saved=on confirms that you have
    saved the generated password elsewhere. A restored cluster writes nothing to the repository
    until you set volume_backups=on.

    Upgrades: level=auto enables a release's new features once every node has run that release for
    10 minutes. After that, nodes cannot be downgraded. level=hold postpones this step.
    """
    given = dict(_setting(assignment) for assignment in changes)
    if not given and settings.output == "json":
        raw(settings.client.read_raw("/v1/cluster/settings"))
        return
    before = settings.client.settings()
    if not given:
        table(["SETTING", "VALUE"], _rows(before))
        return
    for key, loss in before.losses.items():
        if given.get(key) in (False, OFF, ""):
            announce_and_confirm(f"turn {key} off", [loss], yes=yes)
    changed = change_settings(settings, given)
    print_json_result(settings, changed)
    if settings.output == "json":
        return
    shown = changed.settings
    for (key, old), (_, new) in zip(_rows(before), _rows(shown), strict=True):
        if getattr(before, key) != getattr(shown, key):
            out(f"{key}: {old} → {new}" if old != new else f"{key}: changed")
        elif key in given:
            out(f"{key}: {new} (unchanged)")
    if shown.dns_provider != OFF and given.keys() & {"dns_provider", "dns_zone"}:
        for one in settings.client.dns_names():
            if one.status is DnsStatus.OUTSIDE:
                note(f"warning: {one.name}: {one.message}")
        note("next: cube dns ls")
    if "ingress_trusted_proxies" in given and shown.ingress_trusted_proxies:
        note(
            "warning: list only load balancers that terminate TLS and set X-Forwarded-For; "
            "behind one that only forwards TCP, visitors can spoof their address and bypass allow lists"
        )
    if "ingress_address" in given and shown.ingress_address:
        if len(settings.client.nodes()) == 2:
            note(
                "warning: with two hosts, the floating address goes down if the quorum is lost; "
                "keepalived works without a quorum"
            )
        note("next: cube status    shows which node holds the address, or why none can")


def _rows(shown: SettingsView) -> list[list[str]]:
    saved = "on" if shown.volume_repository else "-"
    return [
        ["policy", shown.policy],
        ["preemption", "on" if shown.preemption else "off"],
        ["rebalance", "on" if shown.rebalance else "off"],
        ["finished_per_slot", str(shown.finished_per_slot)],
        ["finished_for", shown.finished_for],
        ["finished_beyond", shown.finished_beyond],
        ["network", "on" if shown.network else "off"],
        ["network_range", shown.network_range or "-"],
        ["network_transport", shown.network_transport],
        ["network_outbound", "on" if shown.network_outbound else "off"],
        ["ingress_email", shown.ingress_email or "-"],
        ["ingress_acme", shown.ingress_acme or "-"],
        ["ingress_acme_ca", "set" if shown.ingress_acme_ca else "-"],
        ["ingress_image", shown.ingress_image or "-"],
        ["ingress_trusted_proxies", shown.ingress_trusted_proxies or "-"],
        ["ingress_balanced", shown.ingress_balanced or "-"],
        ["ingress_address", shown.ingress_address or "-"],
        ["dns_provider", shown.dns_provider],
        ["dns_zone", shown.dns_zone or "-"],
        ["dns_ttl", shown.dns_ttl],
        ["dashboard_site", shown.dashboard_site or "-"],
        ["volume_repository", shown.volume_repository or "-"],
        ["volume_bandwidth", shown.volume_bandwidth],
        ["volume_password_saved", saved if shown.volume_password_saved else "off"],
        ["volume_backups", "on" if shown.volume_backups else "off"],
        ["level", f"{shown.level} ({shown.feature_level})"],
    ]


# maximum number of digits in a numeric setting; a duration without a unit is in seconds
NUMBER_CHARS_MAX = 9
_SWITCH = {"on": True, "true": True, "off": False, "false": False}
_SWITCHED_KEYS = (
    "preemption",
    "rebalance",
    "network",
    "network_outbound",
    "volume_password_saved",
    "volume_backups",
)


_EXAMPLES = (
    "policy=epvm",
    "preemption=on",
    "rebalance=off",
    "finished_per_slot=5",
    "finished_for=7d",
    "finished_beyond=10m",
    "network=on",
    "network_range=10.212.0.0/14",
    "network_transport=plain",
    "network_outbound=on",
    "ingress_email=me@example.com",
    "ingress_acme=on",
    "ingress_acme_ca=root-ca.pem",
    "ingress_image=registry.example.com/caddy:2.11.2",
    "ingress_trusted_proxies=10.0.0.0/24",
    "ingress_balanced=shop.example.com",
    "ingress_address=192.168.1.50",
    "dns_provider=cloudflare",
    "dns_zone=example.com",
    "dns_ttl=60s",
    "dashboard_site=cube.example.com",
    "volume_repository=s3:https://s3.example.com/bucket",
    "volume_bandwidth=50M",
    "volume_password_saved=on",
    "volume_backups=on",
    "level=auto",
)
_KEYS = tuple(example.partition("=")[0] for example in _EXAMPLES)


def _setting(assignment: str) -> tuple[str, str | bool | int]:
    key, equals, value = assignment.partition("=")
    if key == "volume_standby":
        hint = "add x-cube: {max_loss: 1h, failover: manual} to each compose file"
        raise CommandError(USAGE, f"{key} is no longer a setting", "", hint)
    if key not in _KEYS or not equals:
        near = difflib.get_close_matches(key, _KEYS, n=1)
        what = f"expected {key}=VALUE" if key in _KEYS else f"unknown setting: {assignment}"
        like = [example for example in _EXAMPLES if example.partition("=")[0] in near]
        raise CommandError(USAGE, what, "", ", ".join(like or _EXAMPLES))
    if key == "ingress_acme_ca" and value:
        return key, _read_ca(value)
    number = whole_number(value, NUMBER_CHARS_MAX)
    if key == "finished_per_slot" and number is None:
        raise CommandError(USAGE, f"{key} must be a number, not {value or 'nothing'}")
    if key.startswith(("finished_", "dns_ttl")) and number is not None:
        return key, number
    if key not in _SWITCHED_KEYS:
        return key, value
    if value not in _SWITCH:
        raise CommandError(USAGE, f"{key} must be on or off, not {value or 'nothing'}")
    return key, _SWITCH[value]


def _read_ca(path: str) -> str:
    try:
        return Path(path).read_text()
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "not a text file"
        raise CommandError(USAGE, f"cannot read {path}: {why}", "", "specify a PEM file") from None


@command("new-secret")
@click.argument("file", required=False, metavar="[FILE]")
def new_secret(settings: Settings, file: str | None) -> None:
    """Generate a secret for [cluster] secret_file.

    Copy the same file to every host that uses bootstrap_expect. Hosts can join with it for an hour.
    """
    text = secrets.token_hex(SECRET_BYTES) + "\n"
    if file is None or file == "-":
        sys.stdout.write(
            json.dumps({"secret": text.strip()}) + "\n" if settings.output == "json" else text
        )
        return
    try:
        fd = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise CommandError(
            CONFLICT,
            f"{file} already exists",
            "other hosts may already use this secret",
            "choose another file name",
        ) from None
    except OSError as error:
        code = USAGE if isinstance(error, FileNotFoundError | NotADirectoryError) else FAILED
        raise CommandError(code, f"cannot write {file}: {error.strerror}") from None
    with open(fd, "w", encoding="ascii") as written:
        written.write(text)
    note(f"created {file} (0600); copy it to every host and set [cluster] secret_file to its path")


for item in (cluster_settings, join_token, rotate_keys, rotate_ca, new_secret, recover, restore):
    cluster.add_command(item)
