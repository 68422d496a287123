"""Tests that the differences in docs/reference/compose.md are reported once, if they apply."""

from typing import Any

import msgspec
import pytest

from cube.compose.keys import SECTIONS, Support
from cube.compose.notes import Weight, summarize_notes
from cube.compose.project import Composed
from cube.compose.section import NOTES_MAX
from cube.compose.surroundings import LocalFile, LocalFiles
from cube.jobfile.warnings import warnings
from cube.model.spelling import JOB_FILE
from tests.unit.compose.composing import around, composed

Tree = dict[str, Any]

ON_N1 = {"placement": {"constraints": ["node.hostname == n1"]}}
DATA = {"volumes": {"data": None}}
USES_DATA = {"volumes": ["data:/data"]}
SOCKET = {"volumes": ["/var/run/docker.sock:/var/run/docker.sock"]}
FIXED = {"networks": {"default": {"ipv4_address": "172.20.0.5"}}}
SUBNET = {"networks": {"default": {"ipam": {"config": [{"subnet": "172.20.0.0/16"}]}}}}
FRONT = {"networks": {"front": {"name": "front"}, "back": None}}
INLINE = {"configs": {"c": {"content": "x"}}}
METADATA = {"command": ["curl", "169.254.169.254"]}
IN_VPN = {"network_mode": "service:db"}
VPN = {"db": {"cap_add": ["NET_ADMIN"]}}
TMPFS = {"volumes": {"data": {"driver_opts": {"type": "tmpfs", "device": "tmpfs"}}}}


def project(web: Tree, rest: Tree | None = None) -> Composed:
    """Convert the services `web` and `db`. `rest` has the keys of `db`, and the top-level keys."""
    top = dict(rest or {})
    services = {"web": web, "db": top.pop("db", {})}
    inputs = msgspec.structs.replace(
        around(top.pop("variables", None), {"private.conf": "x"}),
        file_modes={"private.conf": 0o600},
        mounted={
            "group.key": LocalFiles({"": LocalFile(b"x", 0o640)}),
            "upstream.conf": LocalFiles({"": LocalFile(b"server 172.20.0.5;")}),
        },
    )
    services = {
        name: {"image": "a", "restart": "always", **keys} for name, keys in services.items()
    }
    return composed({"services": services, **top}, inputs)


def bridge(option: str, value: str) -> Tree:
    return {
        "networks": {"default": {"driver_opts": {f"com.docker.network.bridge.{option}": value}}}
    }


@pytest.mark.parametrize(
    ("web", "rest", "words"),
    [
        ({"post_start": [{"command": "a"}]}, {}, "exit with code 0"),
        ({"pre_stop": [{"command": "a"}]}, {}, "stop_grace_period"),
        ({"healthcheck": {"interval": "5s"}}, {}, "add a test"),
        ({"deploy": {"placement": {"constraints": ["node.role == manager"]}}}, {}, "node.labels"),
        ({}, {"variables": {"COMPOSE_FILE": "a.yaml:b.yaml"}}, "with -f"),
        ({"user": "$WHO"}, {}, "set it in .env"),
        # names and ports
        ({"network_mode": "host"}, {}, "cap_add: [NET_RAW]"),
        ({"network_mode": "lan"}, {}, "use the networks key"),
        ({"ports": ["192.0.2.7:80:80"]}, {}, "deploy.placement.constraints"),
        ({"hostname": "db"}, {}, "choose another name"),
        ({"external_links": ["other"]}, {}, "with Cube too"),
        ({}, {"networks": {"proxy": {"external": True}}}, "with Cube too"),
        (METADATA, {}, "metadata: true"),
        ({"environment": {"DB": "172.20.0.5:5432"}}, {"db": FIXED}, "use the name db instead"),
        ({"dns": "172.20.0.5"}, {"db": FIXED}, "use the name db instead"),
        ({"volumes": ["./upstream.conf:/u:ro"]}, {"db": FIXED}, "use the name db instead"),
        ({**FIXED, "command": "serve 172.20.0.5"}, {}, "static addresses are not assigned"),
        ({"environment": {"TRUSTED": "172.20.0.0/16"}}, SUBNET, "network_range"),
        ({"networks": ["front", "back"], "command": "serve -i eth1"}, FRONT, "use eth0"),
        (IN_VPN, VPN, "/etc/resolv.conf is not shared"),
        ({}, bridge("name", "br-mail"), "firewall rules"),
        ({}, {"networks": {"default": {"enable_ipv4": False}}}, "only IPv4"),
        # volumes, files and secrets
        ({**USES_DATA, "deploy": {"mode": "global"}}, {**DATA, "db": USES_DATA}, "separate copies"),
        ({"volumes": ["/srv/data:/data"]}, {}, "select the node"),
        ({"volumes": ["/srv/media:/media:ro"]}, {}, "select the node"),
        ({"volumes": ["~/data:/data"]}, {}, "select the node"),
        ({"volumes": ["/srv/data:/data:z"], "deploy": ON_N1}, {}, "chcon"),
        ({"volumes": ["./missing:/conf:ro"]}, {}, "create it"),
        ({"volumes": ["./group.key:/key:ro"]}, {}, "chmod 600"),
        ({"volumes_from": ["db"]}, {}, "add depends_on"),
        (SOCKET, {}, "deploy.mode: global"),
        ({"configs": ["c"]}, {"configs": {"c": {"file": "private.conf"}}}, "set mode and uid"),
        ({"secrets": ["s"]}, {"secrets": {"s": {"file": "private.conf"}}}, "set uid"),
        ({"configs": [{"source": "c", "mode": 0o644}]}, INLINE, "is read-only"),
    ],
)
def test_difference_that_needs_action_gets_one_warning_that_says_what_to_do(
    web: Tree, rest: Tree, words: str
) -> None:
    (line,) = project(web, rest).warnings
    assert words in line


@pytest.mark.parametrize(
    ("web", "rest", "words"),
    [
        ({"restart": None}, {}, 'restart: "no"'),
        ({"restart": None, "deploy": {"replicas": 2}}, {}, "as in Swarm"),
        ({"restart": "on-failure:3"}, {}, "another node"),
        ({"depends_on": {"db": {"condition": "service_completed_successfully"}}}, {}, "runs once"),
        ({"pull_policy": "daily"}, {}, "treated as always"),
        ({"deploy": {"rollback_config": {"order": "start-first"}}}, {}, "use update_config"),
        ({"deploy": {"update_config": {"failure_action": "continue"}}}, {}, "rolled back"),
        ({"deploy": {"update_config": {"max_failure_ratio": 0.5}}}, {}, "as soon as one container"),
        ({"ports": ["8000-8010:80"]}, {}, "port 8000"),
        (FIXED, {}, "by name"),
        ({}, SUBNET, "by name"),
        ({"volumes": ["./data:/data"]}, {}, "shop.data"),
        (USES_DATA, TMPFS, "nosuid"),
    ],
)
def test_difference_that_needs_no_action_gets_one_note(web: Tree, rest: Tree, words: str) -> None:
    found = project(web, rest)
    (line,) = found.remarks
    assert words in line
    assert not found.warnings


@pytest.mark.parametrize(
    ("web", "rest"),
    [
        ({"restart": None}, {"db": {"restart": None}}),
        ({"volumes": ["/srv/data:/data"], "deploy": ON_N1}, {}),
        ({"volumes": ["/etc/localtime:/etc/localtime:ro", "/proc:/host/proc:ro"]}, {}),
        ({**SOCKET, "deploy": {"mode": "global"}}, {}),
        ({**USES_DATA, "deploy": {"mode": "global"}}, DATA),
        ({**USES_DATA, "deploy": {"replicas": 2, **ON_N1}}, DATA),
        (USES_DATA, {**DATA, "db": USES_DATA}),
        ({**METADATA, "x-cube": {"docker": {"metadata": True}}}, {}),
        ({"networks": ["front"], "command": "ping db.front.example.com www.front"}, FRONT),
        (IN_VPN, {}),
        ({**IN_VPN, "volumes": ["./upstream.conf:/etc/resolv.conf:ro"]}, VPN),
        ({}, bridge("enable_icc", "true")),
        ({"configs": [{"source": "c", "mode": 0o440}]}, INLINE),
        ({"logging": {"driver": "json-file", "options": {"max-size": "10m"}}}, {}),
    ],
)
def test_project_that_does_not_meet_a_difference_gets_no_line(web: Tree, rest: Tree) -> None:
    found = project(web, rest)
    assert (found.warnings, found.remarks) == ((), ())


def test_global_service_with_copied_files_gets_a_note_rather_than_a_warning() -> None:
    files = {"volumes": ["./upstream.conf:/u"]}
    found = project({**files, "deploy": {"mode": "global"}}, {"db": files})
    assert "each other's changes" in "".join(found.remarks)
    assert not found.warnings


def test_only_ignored_keys_that_change_nothing_in_a_task_are_quiet() -> None:
    quiet = {
        name
        for keys in SECTIONS.values()
        for name, key in keys.items()
        if key.support is Support.NOTED and key.weight is Weight.QUIET
    }
    assert quiet - {"enable_ipv4"} == {
        *("cpu_count", "cpu_percent", "isolation", "consistency"),  # for other operating systems
        *("attach", "develop"),  # for Docker Compose's own commands
        *("labels", "app_protocol", "start_interval"),
    }


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"volumes": ["./NAME/a:/a", "./NAME/b:/b"]}, '"web/a", "web/b", "db/a", "db/b"'),
        ({"volumes": ["/srv/NAME:/a", "~/NAME:/b:ro"]}, '"/srv/web", "/home/ann/web", "/srv/db"'),
        ({"volumes": ["./NAME.conf:/a:ro"]}, '"web.conf", "db.conf" do not exist'),
        ({"user": "$NAME_uid"}, "web_uid, db_uid are not set"),
        ({"cpu_shares": 2}, "cpu_shares (web, db): "),
    ],
)
def test_notes_of_one_kind_share_a_line(keys: Tree, words: str) -> None:
    web, db = (
        msgspec.json.decode(msgspec.json.encode(keys).replace(b"NAME", name))
        for name in (b"web", b"db")
    )
    found = project(web, {"db": db})
    (line,) = (*found.warnings, *found.remarks)
    assert words in line


def test_equal_warnings_about_the_converted_job_share_a_line() -> None:
    keys = {"dns": "127.0.0.1"}
    (line,) = warnings(project(keys, {"db": keys}).spec, JOB_FILE)
    assert "groups.web.docker.dns" in line
    assert "groups.db.docker.dns" in line


def test_long_list_is_cut_short_unless_all_notes_are_asked_for() -> None:
    found = project({"volumes": [f"./d{number}:/d{number}" for number in range(9)]})
    assert '"d3" and 5 more' in found.remarks[0]
    assert '"d8"' in summarize_notes(found.differences, [Weight.NOTE], is_complete=True)[0]


def test_many_quiet_notes_do_not_crowd_out_a_warning() -> None:
    mounts = [
        {"type": "tmpfs", "target": f"/t{number}", "consistency": "cached"} for number in range(60)
    ]
    services = {f"s{number}": {"image": "a", "volumes": mounts} for number in range(4)}
    assert len(services) * len(mounts) > NOTES_MAX
    assert composed({"services": {**services, "last": {"image": "a", "cpu_shares": 2}}}).warnings
