"""Tests that every key in the Compose specification is honoured, warned about or rejected."""

import json
from pathlib import Path
from typing import Any

import pytest

from cube.compose.keys import SECTIONS, Support
from tests.unit.compose.composing import around, composed, errors

HERE = Path(__file__).parent
SPECIFICATION: dict[str, list[str]] = json.loads((HERE / "specification.json").read_text())[
    "sections"
]

# SECTION_LOCATIONS maps each compose section to a sample `services` table and to the section's path
# in that table. HOLE marks the place where the section is inserted.
HOLE = "HOLE"
SECTION_LOCATIONS: dict[str, tuple[dict[str, Any], str]] = {
    "service": ({"web": HOLE}, "services.web"),
    "build": ({"web": {"build": HOLE}}, "services.web.build"),
    "deploy": ({"web": {"deploy": HOLE}}, "services.web.deploy"),
    "depends_on": ({"web": {"depends_on": {"db": HOLE}}}, "services.web.depends_on.db"),
    "devices": ({"web": {"devices": [HOLE]}}, "services.web.devices[0]"),
    "env_file": ({"web": {"env_file": [HOLE]}}, "services.web.env_file[0]"),
    "extends": ({"web": {"extends": HOLE}}, "services.web.extends"),
    "include": ({}, "include[0]"),
    "gpus": ({"web": {"gpus": [HOLE]}}, "services.web.gpus[0]"),
    "healthcheck": ({"web": {"healthcheck": HOLE}}, "services.web.healthcheck"),
    "post_start and pre_stop": ({"web": {"post_start": [HOLE]}}, "services.web.post_start[0]"),
    "pre_start": ({"web": {"pre_start": [HOLE]}}, "services.web.pre_start[0]"),
    "logging": ({"web": {"logging": HOLE}}, "services.web.logging"),
    "ports": ({"web": {"ports": [HOLE]}}, "services.web.ports[0]"),
    "service networks": ({"web": {"networks": {"default": HOLE}}}, "services.web.networks.default"),
    "service secrets": ({"web": {"secrets": [HOLE]}}, "services.web.secrets[0]"),
    "service configs": ({"web": {"configs": [HOLE]}}, "services.web.configs[0]"),
    "ulimits": ({"web": {"ulimits": {"nofile": HOLE}}}, "services.web.ulimits.nofile"),
    "volumes": ({"web": {"volumes": [HOLE]}}, "services.web.volumes[0]"),
}
for kind in ("bind", "tmpfs", "volume"):
    source = {"bind": {"source": "/d"}, "volume": {"source": "data"}}.get(kind, {})
    SECTION_LOCATIONS[f"volumes.{kind}"] = (
        {"web": {"volumes": [{"type": kind, "target": "/d", kind: HOLE, **source}]}},
        f"services.web.volumes[0].{kind}",
    )
for name in ("placement", "resources", "restart_policy", "update_config", "rollback_config"):
    SECTION_LOCATIONS[f"deploy.{name}"] = (
        {"web": {"deploy": {name: HOLE}}},
        f"services.web.deploy.{name}",
    )
SECTION_LOCATIONS["deploy.placement.preferences"] = (
    {"web": {"deploy": {"placement": {"preferences": [HOLE]}}}},
    "services.web.deploy.placement.preferences[0]",
)
for name in ("limits", "reservations"):
    SECTION_LOCATIONS[f"deploy.resources.{name}"] = (
        {"web": {"deploy": {"resources": {name: HOLE}}}}, f"services.web.deploy.resources.{name}",
    )  # fmt: skip
SECTION_LOCATIONS["deploy.resources.reservations.devices"] = (
    {"web": {"deploy": {"resources": {"reservations": {"devices": [HOLE]}}}}},
    "services.web.deploy.resources.reservations.devices[0]",
)
TOP_SECTIONS = {
    "network": "networks",
    "volume": "volumes",
    "secret": "secrets",
    "config": "configs",
}

# The keys that each section requires. The table after this one has sample values for keys that do
# not take strings.
REQUIRED_KEYS: dict[str, dict[str, Any]] = {
    "devices": {"source": "/dev/null"},
    "env_file": {"path": "a.env"},
    "extends": {"service": "db"},
    "include": {"path": "other/a.yaml"},
    "gpus": {},
    "deploy.resources.reservations.devices": {"capabilities": ["gpu"]},
    "healthcheck": {"test": "true"},
    "post_start and pre_stop": {"command": "true"},
    "ports": {"target": 80},
    "ulimits": {"soft": 10, "hard": 10},
    "service secrets": {"source": "data"},
    "service configs": {"source": "data"},
    "secret": {"external": True},
    "config": {"external": True},
    "volumes": {"type": "volume", "source": "data", "target": "/d"},
}
VALUES: dict[str, Any] = {
    "name": "other", "services": {"web": {"image": "other"}}, "volumes": ["data:/data"],
    "x-cube": {"priority": 7}, "cap_add": ["NET_ADMIN"], "cap_drop": ["ALL"], "command": "a b",
    "cpu_quota": 50_000, "cpus": "0.5", "depends_on": ["db"], "deploy": {"replicas": 2},
    "devices": ["/dev/null"], "dns": "10.0.0.1", "entrypoint": ["a"], "env_file": "a.env",
    "environment": {"A": "b"}, "extends": {"service": "db"}, "extra_hosts": ["a:10.0.0.1"],
    "gpus": "all", "healthcheck": {"test": "true"}, "hostname": "h", "image": "other",
    "init": True, "label_file": "a.env", "labels": {"a": "b"}, "mem_limit": "128m",
    "mem_reservation": "128m", "network_mode": "host", "pids_limit": 9, "platform": "linux/arm64",
    "ports": ["80"], "privileged": True, "pull_policy": "always", "read_only": True,
    "restart": "no", "scale": 2, "security_opt": ["label:disable"], "shm_size": "1m",
    "stop_grace_period": "3s", "stop_signal": "SIGINT", "tmpfs": "/run", "ulimits": {"nofile": 9},
    "user": "u", "working_dir": "/w", "replicas": 2, "mode": "global", "placement":
    {"max_replicas_per_node": 1}, "resources": {"limits": {"pids": 9}}, "restart_policy":
    {"condition": "none"}, "update_config": {"order": "start-first"}, "failure_action": "pause",
    "endpoint_mode": "dnsrr",
    "monitor": "3s", "order": "start-first", "parallelism": 2, "constraints": ["node.id==a"],
    "max_replicas_per_node": 1, "preferences": [{"spread": "node.labels.z"}],
    "spread": "node.labels.z", "limits": {"pids": 9}, "reservations": {"memory": "70m"},
    "memory": "128m", "pids": 9, "condition": "none", "delay": "3s", "max_attempts": 2,
    "window": "9s", "permissions": "r", "source": "/dev/zero", "target": "/dev/x", "path": "b.env",
    "service": "db", "count": 1, "device_ids": ["0"], "disable": True, "interval": "3s",
    "retries": 2, "start_period": "3s", "test": "false", "timeout": "3s", "protocol": "udp",
    "published": 99, "hard": 20, "soft": 5, "size": "1m", "type": "tmpfs", "stdin_open": True,
    "tty": True, "internal": True, "max_failure_ratio": 0.5, "host_ip": "127.0.0.1",
    "external_links": ["other:near"],
    "container_name": "front", "links": ["db"], "aliases": ["front"],
    "cgroup": "host", "device_cgroup_rules": ["c 189:* rmw"], "ipc": "host", "pid": "host",
    "runtime": "nvidia", "sysctls": {"net.core.somaxconn": 1024}, "userns_mode": "host", "uts": "host",
}  # fmt: skip
OTHERS: dict[tuple[str, str], Any] = {
    ("build", "cache_to"): ["type=inline"],
    ("logging", "options"): {"max-size": "1m"},
    ("service", "volumes"): ["data:/d"],
    ("service", "post_start"): [{"command": "true"}],
    ("service", "pre_start"): [{"command": "true"}],
    ("extends", "file"): "other/a.yaml",
    ("top level", "include"): ["other/a.yaml"],
    ("include", "path"): ["other/a.yaml", "b.yaml"],
    ("include", "env_file"): "a.env",
    ("include", "project_directory"): ".",
    ("service", "x-cube"): {"count": 3},
    ("build", "additional_contexts"): {"more": "../more"},
    ("build", "args"): ["A=b"],
    ("build", "no_cache"): True,
    ("build", "pull"): True,
    ("depends_on", "restart"): True,
    ("build", "secrets"): ["npm"],
    ("ports", "name"): "web",
    ("ports", "target"): 81,
    ("volume", "external"): True,
    ("service", "secrets"): ["data"],
    ("service", "configs"): ["data"],
    **{(f"service {kind}s", "source"): "more" for kind in ("secret", "config")},
    **{(f"service {kind}s", key): 7 for kind in ("secret", "config") for key in ("uid", "gid")},
    **{(f"service {kind}s", "mode"): 0o440 for kind in ("secret", "config")},
    ("secret", "external"): True,
    ("config", "external"): True,
    ("top level", "secrets"): {"data": {"external": True}},
    ("top level", "configs"): {"data": {"external": True}},
    ("volumes", "source"): "more",
    ("volumes.tmpfs", "mode"): 0o700,
    ("volumes.volume", "nocopy"): True,
    ("volumes.bind", "propagation"): "rshared",
    ("volume", "driver_opts"): {"type": "nfs", "device": ":/a"},
    ("volumes", "target"): "/e",
    ("volumes", "read_only"): True,
    ("volumes.bind", "create_host_path"): True,
    ("volumes", "tmpfs"): None,  # this key is tested separately, as a section of its own
    ("volumes", "volume"): None,
    ("volumes", "bind"): None,
    ("volumes", "type"): "tmpfs",
    ("network", "name"): None,
    ("deploy.resources.reservations", "devices"): [{"capabilities": ["gpu"]}],
}
# Keys that are skipped here. Each has no effect of its own, depends on another key, or is tested in
# test_compose_service.py or test_compose_project.py.
TESTED_ELSEWHERE = {
    ("top level", "version"), ("top level", "networks"), ("top level", "volumes"),
    ("service", "cpu_period"), ("service", "logging"), ("service", "memswap_limit"),
    ("service", "pre_stop"),
    ("service", "networks"), ("service", "profiles"), ("deploy", "rollback_config"),
    ("depends_on", "condition"), ("depends_on", "required"), ("env_file", "format"),
    ("env_file", "required"), ("gpus", "capabilities"), ("ports", "mode"),
    ("deploy.resources.reservations.devices", "capabilities"), ("network", "external"),
    ("network", "name"), ("volumes", "tmpfs"), ("volumes", "volume"), ("volumes", "bind"),
    ("extends", "service"), ("secret", "external"), ("config", "external"), ("service", "expose"),
    ("network", "attachable"), ("network", "driver_opts"), ("network", "labels"),
    ("service networks", "driver_opts"), ("service networks", "gw_priority"),
    ("service", "volumes_from"), ("volumes.bind", "selinux"),
    ("service networks", "priority"),
    ("top level", "secrets"), ("top level", "configs"),
    *((kind, key) for kind in ("secret", "config") for key in ("file", "environment", "content")),
}  # fmt: skip


def file_with(section: str, key: str | None, value: object) -> tuple[dict[str, Any], str]:
    """Return a compose file with `key` set in `section`, and the key's path.

    If `key` is None, the section contains only its required keys.
    """
    inner = dict(REQUIRED_KEYS.get(section, {}))
    if section == "deploy" and key == "mode" and value == "global":
        services_too = {"mode": value}
    else:
        services_too = {}
    if section == "volumes" and key == "type":
        inner = {"target": "/d"}
    if key is not None:
        inner[key] = value
    services: dict[str, Any] = {
        "web": {},
        "db": {"image": "db", "user": "base", "deploy": services_too},
    }
    file: dict[str, Any] = {"services": services, "volumes": {"data": None, "more": None}}
    if section == "build":
        file["secrets"] = {"npm": {"file": "npmrc"}}
    if section.startswith("service"):
        for kind in ("secrets", "configs"):
            file[kind] = {"data": {"external": True}, "more": {"external": "true", "name": "other"}}
    if section == "include" or key == "include":
        del services["db"]
        services["web"] = {"image": "nginx"}
    if section == "include":
        return {**file, "include": [inner]}, f"include[0].{key}"
    if section == "top level" and key == "include":
        return {**file, **inner}, "include"
    if section == "top level":
        return {
            **file,
            "services": {"web": {"image": "nginx"}, "db": services["db"]},
            **inner,
        }, key or ""
    if section in TOP_SECTIONS:
        file[TOP_SECTIONS[section]] = {"data": inner}
        services["web"] = {"image": "nginx"}
        services["web"][TOP_SECTIONS[section]] = ["data:/d" if section == "volume" else "data"]
        return file, f"{TOP_SECTIONS[section]}.data.{key}"
    frame, path = SECTION_LOCATIONS[section]
    text = json.dumps(frame).replace(f'"{HOLE}"', json.dumps(inner))
    services |= json.loads(text)
    services["web"] = {"image": "nginx", **services["web"]}
    return file, f"{path}.{key}"


def value_for(section: str, key: str) -> object:
    return OTHERS.get((section, key), VALUES.get(key, "something"))


OTHER = """services:
  db: { image: "other${FROM:-}", env_file: a.env, deploy: { mode: replicated } }
"""
SURROUNDINGS = around(
    {},
    {
        "a.env": "FROM=file", "b.env": "FROM=other", "other/a.env": "FROM=below", "other/.env": None,
        "other/a.yaml": OTHER, "b.yaml": "services: { db: { user: other } }",
    },
)  # fmt: skip
ALL = [(section, key) for section, keys in SPECIFICATION.items() for key in keys]


def test_table_of_supported_keys_lists_exactly_the_keys_in_the_compose_specification() -> None:
    supported = {
        name: sorted(key for key in keys if key != "x-cube") for name, keys in SECTIONS.items()
    }
    assert supported == SPECIFICATION


@pytest.mark.parametrize(
    ("section", "key"), ALL, ids=[f"{s}.{k}".replace(" ", "-") for s, k in ALL]
)
def test_each_compose_key_is_handled_as_declared_in_the_table_of_supported_keys(
    section: str, key: str
) -> None:
    entry = SECTIONS[section][key]
    file, path = file_with(section, key, value_for(section, key))
    if entry.support is Support.REFUSED:
        found = errors(file, SURROUNDINGS)
        assert entry.words in found[path]
        assert entry.hint in found[path]
    elif entry.support is Support.NOTED:
        assert f"{path}: {entry.words}" in composed(file, SURROUNDINGS).notes
    elif (section, key) in TESTED_ELSEWHERE:
        composed(file_with(section, None, None)[0], SURROUNDINGS)
    elif section == "deploy.rollback_config":
        assert any(note.startswith(path) for note in composed(file, SURROUNDINGS).notes) or key in (
            "failure_action",
        )
    else:
        without, _ = file_with(section, None, None)
        old, new = composed(without, SURROUNDINGS), composed(file, SURROUNDINGS)
        assert (old.spec, old.builds) != (new.spec, new.builds)


# The reasons why ignoring a key neither lifts a restriction nor loses anything, with their keys.
HARMLESS = {
    "it is a description": "version annotations labels app_protocol",
    "it concerns another system": "attach develop cpu_count cpu_percent isolation consistency",
    "it only grants something": "privileged cpu_rt_period cpu_rt_runtime enable_ipv6 attachable",
    "it only ranks containers that compete": "cpu_shares oom_score_adj",
    "Docker discards it too under cgroup v2": "mem_swappiness oom_kill_disable",
    "Cube checks more often, or tolerates less": "start_interval max_failure_ratio pull_refresh_after",
    "it steers a rollback's pace": "rollback_config delay failure_action monitor order parallelism",
    "it chooses an address or an interface, and other rules decide who can reach that": """driver
        enable_ipv4 gw_priority interface_name ipam ipv4_address ipv6_address
        link_local_ips mac_address priority""",
    "it only lets the container use the files": "selinux",
}
# Keys whose names are listed above, but which restrict or keep something in these sections.
NOT_HARMLESS = {("service", "privileged"), ("logging", "driver"), ("volume", "driver")}


def test_compose_key_is_ignored_only_if_it_is_listed_as_harmless() -> None:
    ignored = {
        (section, key)
        for section, keys in SECTIONS.items()
        for key, entry in keys.items()
        if entry.support is Support.NOTED or entry.words.startswith("no effect")
    }
    assert {key for _, key in ignored} == set(" ".join(HARMLESS.values()).split())
    assert not ignored & NOT_HARMLESS


@pytest.mark.parametrize("section", [*SECTION_LOCATIONS, *TOP_SECTIONS, "top level"])
def test_unknown_compose_key_is_rejected_but_extension_keys_are_ignored(section: str) -> None:
    file, path = file_with(section, "nonsense", 1)
    assert errors(file, SURROUNDINGS)[path].startswith("unknown key")
    spec = composed(file_with(section, "x-mine", {"a": [1]})[0], SURROUNDINGS).spec
    assert spec == composed(file_with(section, None, None)[0], SURROUNDINGS).spec


def test_misspelled_compose_key_gets_a_suggestion() -> None:
    file = {"services": {"web": {"image": "a", "enviroment": {}, "deploy": {"replicass": 1}}}}
    assert errors(file) == {
        "services.web.enviroment": "unknown key (did you mean `environment`?)",
        "services.web.deploy.replicass": "unknown key (did you mean `replicas`?)",
    }


def test_unsupported_key_is_accepted_silently_if_its_value_has_no_effect() -> None:
    tried = 0
    for section, keys in SECTIONS.items():
        if section == "extends":
            continue
        for key, entry in keys.items():
            nothing: tuple[object, ...] = (
                () if entry.support is Support.HONOURED else (None, False, "")
            )
            for value in (*nothing, *entry.neutral):
                if key == "enable_ipv4" and value is False:
                    continue  # the only key whose default is true
                file, path = file_with(section, key, value)
                notes = composed(file, SURROUNDINGS).notes
                assert not [note for note in notes if note.startswith(f"{path}: ")], (path, value)
                tried += len(entry.neutral)
    assert tried > 30
