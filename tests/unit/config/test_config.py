"""Tests for the agent's configuration: the example file, precedence and validation."""

import tomllib
from pathlib import Path
from typing import Any

import hypothesis.strategies as st
import msgspec
import pytest
from hypothesis import given, settings

from cube.config import Config, LogLevel, Switch, build, load, parse_address
from cube.config.load import SECTIONS, keys_of
from cube.config.settings import BindSection, RaftSection, ReservedSection
from cube.model.cluster import ClusterSettings
from cube.model.errors import BadConfig
from cube.model.job import PlacementPolicy
from cube.model.paths import default_data_dir
from cube.raft.settings import RaftSettings
from tests.support.examples import examples

EXAMPLE = Path(__file__).parents[3] / "cluster.example.toml"
DEFAULT = build({}, {}, {})
TOKEN = f"CUBE-1-{'a' * 64}-{'b' * 32}"


def errors_of(
    tree: object, env: dict[str, str] | None = None, flags: dict[str, Any] | None = None
) -> dict[str, str]:
    with pytest.raises(BadConfig) as caught:
        build(tree, env or {}, flags or {})
    return {error.path: f"{error.problem} ({error.hint})" for error in caught.value.errors}


def test_example_config_file_matches_the_defaults() -> None:
    from_example = load(EXAMPLE, {"HOME": "/h"}, {})
    assert from_example == load(None, {"HOME": "/h"}, {})
    assert from_example.node.data_dir in ("/var/lib/cube", "/h/.local/share/cube")
    assert msgspec.structs.replace(from_example, node=DEFAULT.node) == DEFAULT


def test_example_config_file_lists_exactly_the_known_keys() -> None:
    tree: Any = tomllib.loads(EXAMPLE.read_text())
    for path in SECTIONS:
        section = tree
        for part in path.split("."):
            section = section[part]
        example_keys = {f"{path}.{key}" for key in section} - set(SECTIONS)
        assert example_keys == {f"{path}.{key}" for key in keys_of(path)}
    assert {path.partition(".")[0] for path in SECTIONS} == set(tree)


def test_default_config_has_expected_ports_and_timeouts() -> None:
    bind = BindSection(advertise="127.0.0.1")
    assert Config(bind=bind) == DEFAULT
    assert (bind.http, bind.raft, bind.gossip) == (7700, 7701, 7702)
    assert (DEFAULT.cluster.node_grace_ms, DEFAULT.cluster.dead_voter_grace_ms) == (10_000, 10_000)
    assert (DEFAULT.cluster.write_timeout_ms, DEFAULT.raft.voters) == (5_000, 5)
    assert DEFAULT.scheduler.policy is PlacementPolicy.EPVM
    assert not DEFAULT.insecure


def test_raft_timing_defaults_in_agent_config_match_those_of_the_raft_implementation() -> None:
    settings_defaults, section_defaults = RaftSettings(), RaftSection()
    for field in ("heartbeat_ms", "election_min_ms", "election_max_ms", "snapshot_every"):
        assert getattr(settings_defaults, field) == getattr(section_defaults, field)


def test_config_precedence_is_flag_then_environment_then_file(tmp_path: Path) -> None:
    file = tmp_path / "cube.toml"
    file.write_text(
        "[bind]\nhttp = 1001\nraft = 1002\ngossip = 1003\n"
        '[node]\ndata_dir = "/file"\nlabels = { zone = "a", rack = 7 }\n'
    )
    env = {"CUBE_BIND_RAFT": "2002", "CUBE_BIND_GOSSIP": "2003", "CUBE_DATA_DIR": "/env"}
    flags = {"gossip": 3003, "http": None, "join": (), "label": ("zone=b", "disk=ssd")}
    config = load(file, env, flags)
    assert (config.bind.http, config.bind.raft, config.bind.gossip) == (1001, 2002, 3003)
    assert config.node.data_dir == "/env"
    assert config.node.labels == {"zone": "b", "rack": "7", "disk": "ssd"}


def test_environment_variables_can_set_values_of_every_type() -> None:
    config = build(
        {},
        {
            "CUBE_JOIN": "10.0.0.1, 10.0.0.2:8800,",
            "CUBE_NODE_LABELS": "zone=a,disk=ssd",
            "CUBE_NODE_CPU": "1.5",
            "CUBE_NODE_RESERVED_MEMORY": "256MiB",
            "CUBE_CLUSTER_NODE_GRACE": "7s",
            "CUBE_GOSSIP_SUSPICION_MULT": "2.5",
            "CUBE_DRIVERS_DOCKER_ENABLED": "false",
            "CUBE_DRIVERS_PROCESS_ENABLED": "ON",
            "CUBE_SCHEDULER_PREEMPTION": "no",
            "CUBE_LOGS_LEVEL": "debug",
            "CUBE_JOIN_TOKEN": TOKEN,
            "CUBE_RAFT_VOTERS": "",
            "CUBE_ADDR": "http://127.0.0.1:7700",
            "CUBE_NODE": "n1",
            "HOME": "/root",
        },
        {},
    )
    assert config.cluster.join == ("10.0.0.1:7700", "10.0.0.2:8800")
    assert config.node.labels == {"zone": "a", "disk": "ssd"}
    assert config.node.cpu_milli == 1_500
    assert config.node.reserved == ReservedSection(memory_bytes=256 << 20)
    assert config.cluster.node_grace_ms == 7_000
    assert config.gossip.suspicion_mult == 2.5
    assert (config.drivers.docker.enabled, config.drivers.process.enabled) == (
        Switch.OFF, Switch.ON,
    )  # fmt: skip
    assert config.logs.level is LogLevel.DEBUG
    assert config.auth.join_token == TOKEN
    assert config.raft.voters == 5


def test_every_agent_flag_sets_its_config_value() -> None:
    flags = {
        "insecure": True, "data_dir": "D1", "join": ("h1", "[::1]:9"), "name": "n1",
        "bind": "127.0.0.2", "advertise": "localhost", "http": 1, "raft": 2, "gossip": 3,
        "label": ("a=b=c",), "token": TOKEN,
    }  # fmt: skip
    config = build({}, {}, flags)
    assert config.insecure
    assert (config.node.data_dir, config.node.name, config.node.labels) == (
        "D1", "n1", {"a": "b=c"},
    )  # fmt: skip
    assert config.cluster.join == ("h1:7700", "[::1]:9")
    assert config.bind == BindSection(
        address="127.0.0.2", advertise="localhost", http=1, raft=2, gossip=3
    )
    assert config.auth.join_token == TOKEN


@pytest.mark.parametrize(
    ("tree", "path", "words"),
    [
        ({"nod": {"name": "a"}}, "nod", "did you mean `node`?"),
        ({"insecure": True}, "insecure", "--insecure"),
        ({"node": 3}, "node", "must be a table"),
        ({"node": {"nme": "x"}}, "node.nme", "did you mean `name`?"),
        ({"node": {"name": "a b"}}, "node.name", "not a valid node name"),
        ({"node": {"labels": {"a b": "c"}}}, 'node.labels."a b"', "not a valid label name"),
        ({"node": {"labels": {"a": [1]}}}, "node.labels.a", "must be text"),
        ({"node": {"cpu": 2, "reserved": {"cpu": 2}}}, "node.reserved.cpu", "leaves no cpu"),
        ({"node": {"reserved": {"cpus": 2}}}, "node.reserved.cpus", "did you mean `cpu`?"),
        ({"bind": {"http": 0}}, "bind.http", "between 1 and 65535, not 0"),
        ({"bind": {"http": 70000}}, "bind.http", "between 1 and 65535"),
        ({"bind": {"http": "80"}}, "bind.http", "whole number, not text"),
        ({"bind": {"raft": 7700}}, "bind.raft", "is already used as the http port"),
        ({"bind": {"address": "a:1"}}, "bind.address", "without a port"),
        ({"bind": {"advertise": "::"}}, "bind.advertise", "other hosts can reach"),
        ({"bind": {"port_range": "30000-20000"}}, "bind.port_range", "not a valid port range"),
        ({"bind": {"port_range": "80-90"}}, "bind.port_range", "1024-65535"),
        ({"cluster": {"name": ""}}, "cluster.name", "not a valid cluster name"),
        ({"cluster": {"join": "10.0.0.1"}}, "cluster.join", "list of strings"),
        ({"cluster": {"join": ["http://x:1"]}}, "cluster.join", "HOST or HOST:PORT"),
        ({"cluster": {"join": ["7700"]}}, "cluster.join", "HOST or HOST:PORT"),
        ({"cluster": {"join": ["h:0"]}}, "cluster.join", "HOST or HOST:PORT"),
        (
            {"cluster": {"bootstrap_expect": 3, "join": ["a", "b"], "secret_file": "s"}},
            "cluster.bootstrap_expect",
            "join currently lists 2",
        ),
        (
            {"cluster": {"bootstrap_expect": 1, "join": ["a"]}},
            "cluster.secret_file",
            "is required with bootstrap_expect",
        ),
        ({"cluster": {"node_grace": "10ms"}}, "cluster.node_grace", "at least 1s"),
        ({"cluster": {"restart_grace": "1h"}}, "cluster.restart_grace", "at most 10m"),
        ({"raft": {"voters": 4}}, "raft.voters", "must be odd"),
        ({"raft": {"heartbeat": "200ms"}}, "raft.election_min", "three times heartbeat"),
        ({"raft": {"election_max": "600ms"}}, "raft.election_max", "greater than election_min"),
        ({"raft": {"election_max": "1h"}}, "raft.election_max", "at most 3s"),
        ({"gossip": {"probe_ms": 1}}, "gossip.probe_ms", "did you mean `probe`?"),
        ({"gossip": {"probe_timeout": "900ms"}}, "gossip.probe_timeout", "two thirds of probe"),
        ({"gossip": {"suspicion_mult": True}}, "gossip.suspicion_mult", "must be a number"),
        ({"gossip": {"suspicion_mult": 1e999}}, "gossip.suspicion_mult", "out of range"),
        ({"drivers": {"docker": {"enabled": "maybe"}}}, "drivers.docker.enabled", "auto, on, off"),
        ({"drivers": {"docker": {"allow": ["root"]}}}, "drivers.docker.allow", "privileged"),
        ({"drivers": {"process": {"allow": ["bind"]}}}, "drivers.process.allow", "root"),
        ({"drivers": {"process": {"allow": "root"}}}, "drivers.process.allow", "list of strings"),
        ({"drivers": {"process": {"user": "a b"}}}, "drivers.process.user", "user:group"),
        ({"drivers": {"process": {"users": "alice"}}}, "drivers.process.users", "list of strings"),
        ({"drivers": {"process": {"users": ["a,b"]}}}, "drivers.process.users", "user:group"),
        ({"drivers": {"process": {"users": [""]}}}, "drivers.process.users", "user:group"),
        ({"drivers": {"process": {"users": ["root"]}}}, "drivers.process.users", "allow = "),
        ({"drivers": {"process": {"users": ["a:0"]}}}, "drivers.process.users", "allow = "),
        ({"drivers": {"process": {"user": "root"}}}, "drivers.process.user", "allow = "),
        ({"drivers": {"process": {"user": "a:0"}}}, "drivers.process.user", "cannot be root"),
        ({"drivers": {"process": {"accounts": "1e5"}}}, "drivers.process.accounts", "range"),
        ({"drivers": {"process": {"accounts": "0-99"}}}, "drivers.process.accounts", "within 1000"),
        ({"drivers": {"process": {"accounts": "9-8"}}}, "drivers.process.accounts", "within 1000"),
        (
            {"drivers": {"process": {"accounts": "60000-70000"}}},
            "drivers.process.accounts",
            "nobody",
        ),
        ({"drivers": {"podman": {"x": 1}}}, "drivers.podman", "accepted: docker, process"),
        ({"scheduler": {"policy": "best"}}, "scheduler.policy", "epvm"),
        ({"scheduler": {"preemption": "on"}}, "scheduler.preemption", "true or false"),
        ({"logs": {"files": 0}}, "logs.files", "between 1 and 100"),
        ({"gc": {"x": 1}}, "gc.x", "unknown key"),
        ({"gc": {"disk_free_min": "a bit"}}, "gc.disk_free_min", "is not a size"),
        ({"gc": {"image_disk_percent": 101}}, "gc.image_disk_percent", "between 0 and 100"),
        ({"gc": {"image_disk_percent": "80%"}}, "gc.image_disk_percent", "whole number, not text"),
        ({"gc": {"image_unused_for": "a day"}}, "gc.image_unused_for", "is not a duration"),
        ({"gc": {"finished_per_slot": 0}}, "gc.finished_per_slot", "between 1 and 100"),
        ({"gc": {"finished_per_slot": "5"}}, "gc.finished_per_slot", "whole number, not text"),
        ({"gc": {"finished_for": "1m"}}, "gc.finished_for", "at least 5m"),
        ({"gc": {"finished_beyond": "-1s"}}, "gc.finished_beyond", "is not a duration"),
        ({"gc": {"finished_after": "1h"}}, "gc.finished_after", "did you mean `finished_for`?"),
    ],
)
def test_single_config_mistake_produces_exactly_one_error(
    tree: object, path: str, words: str
) -> None:
    found = errors_of(tree)
    assert set(found) == {path}
    assert words in found[path]


def test_unknown_empty_sections_are_accepted_after_a_downgrade() -> None:
    """`cube agent install` writes every config section that its release supports, with all keys
    commented out.
    """
    assert build({"later": {}, "node": {"later": {}}, "drivers": {"later": {}}}, {}, {}) == DEFAULT


def test_misspelt_obsolete_key_is_rejected_without_suggesting_the_obsolete_key() -> None:
    with pytest.raises(BadConfig) as raised:
        build({"images": {"shared": True}}, {"CUBE_IMAGES_SHARED": "true"}, {})
    errors = raised.value.errors
    assert {error.path for error in errors} == {"images.shared", "CUBE_IMAGES_SHARED"}
    assert not any("share" in error.hint.lower() for error in errors)


def test_backup_section_copied_from_the_old_example_is_ignored() -> None:
    assert build({"backup": {"directory": "", "every": "1d", "keep": 7}}, {}, {}) == DEFAULT


@pytest.mark.parametrize(
    ("docker", "env", "place"),
    [
        ({"host": "tcp://10.0.0.9:2376"}, {}, "drivers.docker.host"),
        ({}, {"CUBE_DRIVERS_DOCKER_HOST": "10.0.0.9:2375"}, "CUBE_DRIVERS_DOCKER_HOST"),
        ({}, {"DOCKER_HOST": "ssh://root@10.0.0.9"}, "DOCKER_HOST"),
    ],
)
def test_remote_engine_is_refused_under_the_name_of_its_setting(
    docker: object, env: dict[str, str], place: str
) -> None:
    with pytest.raises(BadConfig) as raised:
        build({"drivers": {"docker": docker}}, env, {})
    [error] = raised.value.errors
    assert error.path == place and "run the agent on the engine's host" in error.hint


@pytest.mark.parametrize("docker", [{"enabled": False}, {"host": "unix:///run/docker.sock"}])
def test_remote_docker_host_is_ignored_if_the_agent_would_not_use_it(docker: object) -> None:
    tree = {"drivers": {"docker": docker}}
    assert build(tree, {"DOCKER_HOST": "tcp://10.0.0.9:2376"}, {}) == build(tree, {}, {})


def test_config_errors_name_the_offending_flag_or_environment_variable_or_key() -> None:
    env = {"CUBE_RAFT_VOTERS": "four", "CUBE_RAFT_VOTER": "3", "CUBE_DATA_DIR": "a\x00b"}
    flags = {"http": 0, "label": ("nonsense",), "advertise": "10.0.0.1", "insecure": True}
    found = errors_of({"raft": {"voters": 4}, "bind": {"raft": 0}}, env, flags)
    assert set(found) == {
        "CUBE_RAFT_VOTERS", "CUBE_RAFT_VOTER", "CUBE_DATA_DIR", "--http", "--label",
        "--advertise", "bind.raft",
    }  # fmt: skip
    assert "did you mean `CUBE_RAFT_VOTERS`?" in found["CUBE_RAFT_VOTER"]
    assert "--insecure requires a loopback address, not 10.0.0.1" in found["--advertise"]


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "::1", "localhost"])
def test_insecure_mode_is_allowed_on_loopback(host: str) -> None:
    assert build({}, {}, {"insecure": True, "bind": host}).bind.advertise == host


@pytest.mark.parametrize("host", ["10.0.0.1", "example.org", "::", "localhost.evil.org"])
def test_insecure_mode_is_rejected_on_non_loopback_addresses(host: str) -> None:
    found = errors_of({}, flags={"insecure": True, "bind": host, "advertise": "127.0.0.1"})
    assert set(found) == {"--bind"}
    found = errors_of({}, flags={"insecure": True, "advertise": host})
    assert set(found) == {"--advertise"}


def test_bind_address_defaults_to_the_advertised_address() -> None:
    bind = build({}, {}, {"advertise": "10.0.0.5"}).bind
    assert (bind.address, bind.advertise) == ("10.0.0.5", "10.0.0.5")
    bind = build({}, {}, {"advertise": "10.0.0.5", "bind": "127.0.0.1"}).bind
    assert (bind.address, bind.advertise) == ("127.0.0.1", "10.0.0.5")
    bind = build({}, {}, {"advertise": "127.0.0.2"}).bind
    assert (bind.address, bind.advertise) == ("127.0.0.2", "127.0.0.2")


def test_config_leaves_bind_or_advertise_address_empty_when_it_must_be_auto_detected() -> None:
    bind = build({}, {}, {"advertise": "host.example"}).bind
    assert (bind.address, bind.advertise) == ("", "host.example")
    bind = build({}, {}, {"bind": "0.0.0.0"}).bind
    assert (bind.address, bind.advertise) == ("0.0.0.0", "")
    assert build({}, {}, {}).finds_address
    assert not build({}, {}, {"bind": "127.0.0.1"}).finds_address


@pytest.mark.parametrize("token", ["T", "CUBE-1-x", "cube_00000000_" + "a" * 64])
def test_invalid_join_token_is_reported_without_echoing_it(token: str) -> None:
    (problem,) = errors_of({}, flags={"token": token}).items()
    assert problem[0] == "--token"
    assert token not in problem[1] or len(token) == 1


def test_insecure_mode_allows_bootstrap_without_a_secret() -> None:
    tree = {"cluster": {"bootstrap_expect": 2, "join": ["a", "b:7700", "a:7700"]}}
    config = build(tree, {}, {"insecure": True})
    assert config.cluster.join == ("a:7700", "b:7700")


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("h", "h:7700"), ("h:1", "h:1"), ("10.0.0.1:09", "10.0.0.1:9"), ("::1", "[::1]:7700"),
        ("[::1]", "[::1]:7700"), ("[::1]:5", "[::1]:5"), (" h ", "h:7700"),
        ("", ""), (":1", ""), ("h:", ""), ("h:x", ""), ("h:99999", ""), ("a/b", ""), ("[x]:1", ""),
    ],
)  # fmt: skip
def test_parse_address_adds_default_port_and_rejects_invalid_input(text: str, address: str) -> None:
    assert parse_address(text) == address


def test_unreadable_config_file_is_reported_with_its_path(tmp_path: Path) -> None:
    bad = tmp_path / "bad.toml"
    bad.write_bytes(b"[node]\nname = ")
    for path, message in [
        (tmp_path / "none.toml", "No such file"), (tmp_path, "directory"), (bad, "line 2, column 8"),
    ]:  # fmt: skip
        with pytest.raises(BadConfig, match=message) as caught:
            load(path, {}, {})
        assert caught.value.errors[0].path == str(path)


def test_default_data_directory_depends_on_user_and_xdg_data_home() -> None:
    assert default_data_dir({"HOME": "/home/u"}, is_root=False) == "/home/u/.local/share/cube"
    assert default_data_dir({"XDG_DATA_HOME": "/x/"}, is_root=False) == "/x/cube"
    assert default_data_dir({"HOME": "/root"}, is_root=True) == "/var/lib/cube"


SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(max_size=8),
    st.just(10**400),
    st.sampled_from(["auto", "10s", "1MiB", "127.0.0.1", "20000-29999"]),
)
VALUES = st.one_of(SCALARS, st.lists(SCALARS, max_size=3))
PATHS = st.sampled_from([f"{path}.{key}" for path in SECTIONS for key in keys_of(path)])


@given(st.dictionaries(PATHS, VALUES, max_size=6), st.dictionaries(PATHS, st.text(max_size=8)))
@settings(max_examples=examples(300), deadline=None)
def test_arbitrary_input_produces_either_a_valid_config_or_a_config_error(
    values: dict[str, object], env: dict[str, str]
) -> None:
    tree: dict[str, Any] = {}
    for path, value in values.items():
        node = tree
        *parents, key = path.split(".")
        for parent in parents:
            node = node.setdefault(parent, {})
        node[key] = value
    variables = {f"CUBE_{path.replace('.', '_').upper()}": text for path, text in env.items()}
    try:
        config = build(tree, variables, {})
    except BadConfig as bad:
        paths = [error.path for error in bad.errors]
        allowed = (*SECTIONS, "CUBE_", "drivers")
        if stray := [path for path in paths if not path.startswith(allowed)]:
            pytest.fail(str(stray))
    else:
        assert config.raft.election_min_ms > 3 * config.raft.heartbeat_ms
        assert config.bind.advertise or config.bind.address


def test_garbage_collection_defaults_in_agent_config_match_those_in_cluster_settings() -> None:
    gc_section, cluster_settings = DEFAULT.gc, ClusterSettings()
    for name in ("finished_per_slot", "finished_for_ms", "finished_beyond_ms"):
        assert getattr(gc_section, name) == getattr(cluster_settings, name)


@pytest.mark.parametrize(
    ("section", "path"),
    [
        ({"mtu": 100}, "network.mtu"),
        ({"mtu": 10_000}, "network.mtu"),
        ({"dns": ["ns.example.org"]}, "network.dns"),
        ({"interface": "cube-long-name"}, "network.interface"),
        ({"interface": "../x"}, "network.interface"),
        ({"port": 0}, "network.port"),
        ({"enabled": "perhaps"}, "network.enabled"),
        ({"upstream": ["10.0.0.1"]}, "network.upstream"),
    ],
)
def test_invalid_network_settings_are_rejected(section: dict[str, object], path: str) -> None:
    assert list(errors_of({"network": section})) == [path]


def test_network_enabled_setting_accepts_true_and_false() -> None:
    assert build({"network": {"enabled": True}}, {}, {}).network.enabled is Switch.ON
    assert build({}, {"CUBE_NETWORK_ENABLED": "false"}, {}).network.enabled is Switch.OFF
