"""Load the agent's configuration, reporting all errors at once.

The order of precedence is flags, environment variables, the file, and then the defaults.
"""

import difflib
import ipaddress
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from cube.config.sections import Override, SectionReader, fields_of, from_text
from cube.config.settings import (
    HTTP_PORT,
    LOOPBACK,
    AuthSection,
    BindSection,
    ClusterSection,
    Config,
    DockerSection,
    DriversSection,
    GcSection,
    ImagesSection,
    LogSection,
    NetworkSection,
    NodeSection,
    ProcessSection,
    RaftSection,
    ReservedSection,
    SchedulerSection,
    Switch,
    TelemetrySection,
)
from cube.gossip.settings import GossipSettings
from cube.model.cluster import FINISHED_FOR_MS_MIN, FINISHED_PER_SLOT_MAX
from cube.model.errors import BadConfig, ConfigError
from cube.model.job import PIDS_MAX
from cube.model.parsing.addresses import is_loopback, is_unspecified
from cube.model.parsing.tree_reader import Errors, Table, shown
from cube.model.parsing.tree_text import FILE, TEXT_BYTES_MAX, toml_tree
from cube.model.paths import default_data_dir
from cube.model.restarts import AWAY_MS_MAX
from cube.model.security.privileges import (
    ACCOUNTS_DEFAULT,
    ALLOW_WORDS,
    ANY_USER,
    PROCESS_ALLOW_WORDS,
    account_range,
    required_process_privileges,
)
from cube.model.security.trust import parse_join_token
from cube.model.units import format_duration

PORT_FIRST_MIN = 1024  # lower ports require root
ELECTION_MS_MAX = 3_000  # a cluster should never be without a leader for longer than this
VOTERS_MAX = 9  # more voters slow every write and add little fault tolerance
BOOTSTRAP_MAX = 9
WRITE_TIMEOUT_MS_MIN = 100
# The MTU may range from the minimum that every host accepts (RFC 791) to the size of a jumbo frame.
MTU_MIN = 576
MTU_MAX = 9_000
# With a shorter grace period, a pause in the Python interpreter could make a node appear dead.
GRACE_MS_MIN = 1_000


SECTIONS: dict[str, type[msgspec.Struct]] = {
    "node": NodeSection,
    "node.reserved": ReservedSection,
    "bind": BindSection,
    "cluster": ClusterSection,
    "raft": RaftSection,
    "gossip": GossipSettings,
    "auth": AuthSection,
    "drivers.docker": DockerSection,
    "drivers.process": ProcessSection,
    "scheduler": SchedulerSection,
    "logs": LogSection,
    "gc": GcSection,
    "network": NetworkSection,
    "images": ImagesSection,
    "telemetry": TelemetrySection,
}


_BOUNDS = {
    "bind.http": (1, 65_535),
    "bind.raft": (1, 65_535),
    "bind.gossip": (1, 65_535),
    "cluster.bootstrap_expect": (0, BOOTSTRAP_MAX),
    "cluster.node_grace": (GRACE_MS_MIN, 0),
    "cluster.dead_voter_grace": (GRACE_MS_MIN, 0),
    "cluster.write_timeout": (WRITE_TIMEOUT_MS_MIN, 0),
    "raft.voters": (1, VOTERS_MAX),
    "raft.heartbeat": (10, 0),
    "raft.snapshot_every": (2, 10_000_000),
    "drivers.docker.pids_max": (0, PIDS_MAX),
    "logs.files": (1, 100),
    "gc.image_disk_percent": (0, 100),
    "gc.finished_per_slot": (1, FINISHED_PER_SLOT_MAX),
    "images.port": (0, 65_535),
    "images.disk_percent": (0, 100),
    "images.keep_versions": (1, 1_000),
    "network.port": (1, 65_535),
    "network.mtu": (0, MTU_MAX),
}

_FLAGS = {
    "data_dir": ("node", "data_dir"),
    "name": ("node", "name"),
    "label": ("node", "labels"),
    "bind": ("bind", "address"),
    "advertise": ("bind", "advertise"),
    "public": ("bind", "public"),
    "http": ("bind", "http"),
    "raft": ("bind", "raft"),
    "gossip": ("bind", "gossip"),
    "join": ("cluster", "join"),
    "token": ("auth", "join_token"),
    "token_file": ("auth", "join_token_file"),
}
_ENV_NAMES = {
    "CUBE_DATA_DIR": ("node", "data_dir"),
    "CUBE_JOIN": ("cluster", "join"),
    "CUBE_JOIN_TOKEN": ("auth", "join_token"),
}
_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?")
_NODE_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,61}[A-Za-z0-9])?")
_USER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}\$?(:[A-Za-z0-9_][A-Za-z0-9_.-]{0,62})?")
# The kernel limits interface names to 15 bytes. Leave room for a suffix that consists of the node's
# number and one or two letters.
_INTERFACE = re.compile(r"[a-z][a-z0-9]{0,7}")
_RANGE = re.compile(r"([0-9]{1,5})-([0-9]{1,5})")

Layers = dict[str, dict[str, Override]]


def load(path: str | Path | None, env: Mapping[str, str], flags: Mapping[str, object]) -> Config:
    """Load the configuration from the file, the environment and the flags.

    If it is invalid, raise a BadConfig that lists all errors. `flags` holds the names in _FLAGS
    plus `insecure`. None or an empty list means that a flag was not given. In the result, data_dir
    is never empty.
    """
    tree: dict[str, object] = {}
    if path is not None:
        try:
            with Path(path).open("rb") as file:
                tree = toml_tree(file.read(TEXT_BYTES_MAX + 1))
        except OSError as error:
            problem = f"cannot be read: {error.strerror or error}"
            raise BadConfig([ConfigError(str(path), problem)]) from error
        except BadConfig as bad:
            raise BadConfig([_at_file(str(path), error) for error in bad.errors]) from None
    config = build(tree, env, flags)
    if not config.node.data_dir:
        data_dir = default_data_dir(env, is_root=os.geteuid() == 0)
        node = msgspec.structs.replace(config.node, data_dir=data_dir)
        config = msgspec.structs.replace(config, node=node)
    return config


def build(tree: object, env: Mapping[str, str], flags: Mapping[str, object]) -> Config:
    """Build the configuration from a parsed file, without I/O.

    An empty data_dir is not replaced by the default.
    """
    errors = Errors()
    layers: Layers = {path: {} for path in SECTIONS}
    _add_environment(layers, env, errors)
    _add_flags(layers, flags)
    root = Table(errors, "", _without_empty_sections(tree))
    drivers = root.table("drivers")

    def section(path: str) -> SectionReader:
        parent, _, key = path.rpartition(".")
        inner = drivers if parent == "drivers" else root
        return SectionReader(errors, path, inner.raw(key), layers[path])

    # these labels are merged with the labels in the file and do not replace them
    labels = layers["node"].pop("labels", None)
    insecure = bool(flags.get("insecure"))
    docker = _docker(section("drivers.docker"), env)
    process = _process(section("drivers.process"))
    bind = section("bind")
    given_addresses = frozenset(key for key in ("address", "advertise", "public") if bind.raw(key))
    config = Config(
        node=_node(section("node"), layers["node.reserved"], labels),
        bind=_bind(bind, insecure),
        cluster=_cluster(section("cluster"), insecure),
        raft=_raft(section("raft")),
        gossip=_gossip(section("gossip")),
        auth=_auth(section("auth")),
        drivers=DriversSection(docker=docker, process=process),
        scheduler=_scheduler(section("scheduler")),
        logs=_read_section(section("logs"), LogSection),
        gc=_gc(section("gc")),
        network=_network(section("network")),
        images=_read_section(section("images"), ImagesSection),
        telemetry=_read_section(section("telemetry"), TelemetrySection),
        insecure=insecure,
        private=bool(flags.get("private")),
        given_addresses=given_addresses,
    )
    drivers.close({"exec": "process", "containers": "docker"})
    root.close({"server": "bind", "log": "logs", "driver": "drivers", "insecure": "--insecure"})
    errors.raise_if_any()
    return config


# -- layers -----------------------------------------------------------------------------------


def _env_names() -> dict[str, tuple[str, str]]:
    names = dict(_ENV_NAMES)
    for path in SECTIONS:
        for key in keys_of(path):
            names[f"CUBE_{path}_{key}".replace(".", "_").upper()] = (path, key)
    return names


def keys_of(path: str) -> list[str]:
    """Return a section's keys as they are spelled in the file."""
    keys = [key for key in fields_of(SECTIONS[path]) if key not in ("port_first", "port_last")]
    if path == "bind":
        keys.append("port_range")
    return [key for key in keys if f"{path}.{key}" not in SECTIONS]


def _type_of(path: str, key: str) -> object:
    if key == "labels":
        return tuple[str, ...]  # a list of KEY=VALUE strings
    field = fields_of(SECTIONS[path]).get(key)
    if field is None or field.name != key:  # a quantity with a unit, which is parsed from text
        return str
    return field.type


def _add_environment(layers: Layers, env: Mapping[str, str], errors: Errors) -> None:
    names = _env_names()
    prefixes = tuple({f"CUBE_{path.partition('.')[0].upper()}_" for path in SECTIONS})
    for name in sorted(env):
        if name in names and env[name]:  # systemd units use an empty value to mean unset
            path, key = names[name]
            # If both a short alias and the full variable name are set, the full name wins.
            if name not in _ENV_NAMES or key not in layers[path]:
                layers[path][key] = Override(name, from_text(_type_of(path, key), env[name]))
        elif name.startswith(prefixes) and name not in names:
            near = difflib.get_close_matches(name[:80], names, n=1)
            errors.add(name[:80], "unknown key", f"did you mean `{near[0]}`?" if near else "")


def _add_flags(layers: Layers, flags: Mapping[str, object]) -> None:
    for name, value in flags.items():
        is_empty = value is None or (isinstance(value, Sequence) and not value)
        if is_empty or name in ("insecure", "private"):
            continue
        assert name in _FLAGS, name
        path, key = _FLAGS[name]
        given = list(value) if isinstance(value, tuple) else value
        layers[path][key] = Override(f"--{name.replace('_', '-')}", given)


def _without_empty_sections(tree: object) -> object:
    """Remove empty sections from the tree.

    `cube agent install` writes every section, and a newer release may write sections that this
    release does not know. Ignoring empty sections lets users downgrade without editing the file.
    """
    if not isinstance(tree, dict):
        return tree
    pruned = {key: _without_empty_sections(value) for key, value in tree.items()}
    return {key: value for key, value in pruned.items() if value != {}}


def _at_file(path: str, error: ConfigError) -> ConfigError:
    return ConfigError(path, error.problem, error.hint) if error.path == FILE else error


# -- sections ---------------------------------------------------------------------------------


def _read_section(section: SectionReader, type_: type[Any]) -> Any:
    values = section.read(type_, _BOUNDS)
    section.close()
    return type_(**values)


def _node(
    section: SectionReader, reserved: dict[str, Override], labels: Override | None
) -> NodeSection:
    values = section.read(NodeSection, _BOUNDS)
    if values["name"] and not _NODE_NAME.fullmatch(values["name"]):
        hint = "accepted: up to 63 letters, digits, hyphens and dots"
        section.error("name", f"{shown(values['name'])} is not a valid node name", hint)
    inner = SectionReader(section.errors, "node.reserved", section.raw("reserved"), reserved)
    values["reserved"] = _read_section(inner, ReservedSection)
    values["labels"] = section.labels("labels", labels)
    for field in ("cpu_milli", "memory_bytes", "disk_bytes"):
        if 0 < values[field] <= getattr(values["reserved"], field):
            key = field.partition("_")[0]
            inner.error(key, f"leaves no {key} for tasks", f"set it lower than node.{key}")
    section.close({"datadir": "data_dir", "tags": "labels", "meta": "labels"})
    return NodeSection(**values)


def _bind(section: SectionReader, insecure: bool) -> BindSection:
    values = section.read(BindSection, _BOUNDS)
    values["port_first"], values["port_last"] = _port_range(section)
    taken: dict[int, str] = {}
    for key in ("http", "raft", "gossip"):
        other = taken.setdefault(values[key], key)
        if other != key and section.ok(key, other):
            section.error(key, f"{values[key]} is already used as the {other} port")
    for key in ("address", "advertise", "public"):
        if values[key] and not _is_host(values[key]):
            section.error(
                key,
                f"{shown(values[key])} is not a valid address",
                "use an address such as 10.0.0.1, without a port",
            )
    if section.ok("address", "advertise"):
        advertise = values["advertise"]
        if not section.raw(
            "address"
        ):  # listen on the advertised address; the agent resolves host names later
            is_local = not advertise or (insecure and not is_loopback(advertise))
            values["address"] = LOOPBACK if is_local or advertise == "localhost" else advertise
            if _ip(values["address"]) is None:
                values["address"] = ""
        if not advertise:
            is_open = is_unspecified(values["address"])
            values["advertise"] = "" if is_open else values["address"]
        elif is_unspecified(advertise):
            section.error("advertise", "must be an address that other hosts can reach")
        for key in ("address", "advertise"):
            if insecure and section.ok(key) and not is_loopback(values[key]):
                hint = "remove --insecure, or bind to 127.0.0.1"
                section.error(
                    key, f"--insecure requires a loopback address, not {values[key]}", hint
                )
    if (public := values["public"]) and section.ok("public"):
        if is_unspecified(public):
            section.error("public", "must be an address that other hosts can reach")
        elif insecure and not is_loopback(public):
            problem = f"--insecure requires a loopback address, not {public}"
            section.error("public", problem, "remove --insecure")
    section.close({"host": "address", "port": "http", "port_first": "port_range"})
    return BindSection(**values)


def _port_range(section: SectionReader) -> tuple[int, int]:
    default = BindSection()
    text = section.text("port_range", f"{default.port_first}-{default.port_last}")
    match = _RANGE.fullmatch(text)
    first, last = (int(match[1]), int(match[2])) if match else (0, 0)
    if not PORT_FIRST_MIN <= first <= last <= 65_535:
        hint = f'use a range such as "20000-29999", within {PORT_FIRST_MIN}-65535'
        section.error("port_range", f"{shown(text)} is not a valid port range", hint)
        return default.port_first, default.port_last
    return first, last


def _cluster(section: SectionReader, insecure: bool) -> ClusterSection:
    values = section.read(ClusterSection, _BOUNDS)
    if not _HOST.fullmatch(values["name"]) or len(values["name"]) > 63:
        section.error("name", f"{shown(values['name'])} is not a valid cluster name")
    if section.ok("restart_grace") and values["restart_grace_ms"] > AWAY_MS_MAX:
        section.error("restart_grace", f"must be at most {format_duration(AWAY_MS_MAX)}")
    addresses: dict[str, None] = {}
    for text in values["join"]:
        if address := parse_address(text):
            addresses[address] = None
        else:
            section.error("join", f"{shown(text)} is not a valid address", "use HOST or HOST:PORT")
    values["join"] = tuple(addresses)
    expect = values["bootstrap_expect"]
    if expect and section.ok("bootstrap_expect", "join"):
        if len(addresses) != expect:
            problem = f"is {expect}, so join must list the same {expect} addresses on every host"
            section.error("bootstrap_expect", problem, f"join currently lists {len(addresses)}")
        if not values["secret_file"] and not insecure:
            hint = "create one with `cube cluster new-secret` and copy it to every host"
            section.error("secret_file", "is required with bootstrap_expect", hint)
    section.close({"peers": "join", "seeds": "join", "retry_join": "join"})
    return ClusterSection(**values)


def _raft(section: SectionReader) -> RaftSection:
    values = section.read(RaftSection, _BOUNDS)
    heartbeat, least, most = (
        values[key] for key in ("heartbeat_ms", "election_min_ms", "election_max_ms")
    )
    if section.ok("heartbeat", "election_min") and least <= 3 * heartbeat:
        section.error("election_min", "must be more than three times heartbeat")
    if section.ok("election_min", "election_max"):
        if most <= least:
            section.error("election_max", "must be greater than election_min")
        elif most > ELECTION_MS_MAX:
            section.error("election_max", "must be at most 3s")
    if section.ok("voters") and values["voters"] % 2 == 0:
        odd = values["voters"] - 1
        section.error(
            "voters",
            "must be odd",
            f"{values['voters']} voters tolerate no more failures than {odd}",
        )
    section.close()
    return RaftSection(**values)


def _gossip(section: SectionReader) -> GossipSettings:
    settings: GossipSettings = _read_section(section, GossipSettings)
    try:
        return settings.check()
    except BadConfig as bad:
        for error in bad.errors:
            key = error.path.rpartition(".")[2].removesuffix("_ms")
            if section.ok(key):
                section.error(key, error.problem)
    return GossipSettings()


def _auth(section: SectionReader) -> AuthSection:
    settings: AuthSection = _read_section(section, AuthSection)
    if settings.join_token and section.ok("join_token"):
        try:
            parse_join_token(settings.join_token)
        except ValueError as error:
            section.error("join_token", str(error))
    if settings.join_token and settings.join_token_file:
        section.error("join_token_file", "conflicts with join_token; remove one of them")
    return settings


def _docker(section: SectionReader, env: Mapping[str, str]) -> DockerSection:
    values = section.read(DockerSection, _BOUNDS)
    for permission in values["allow"]:
        if permission not in ALLOW_WORDS:
            section.error(
                "allow",
                f"{shown(permission)} is not accepted",
                "accepted: " + ", ".join(ALLOW_WORDS),
            )
    host = values["host"] or env.get("DOCKER_HOST")
    if host and not host.startswith("unix://") and values["enabled"] is not Switch.OFF:
        section.errors.add(
            section.at("host") if values["host"] else "DOCKER_HOST",
            f"{shown(host)} is not a unix:// address; remote Docker Engines are not supported",
            "run the agent on the engine's host, and remove this setting or use unix:///PATH",
        )
    section.close({"socket": "host"})
    return DockerSection(**values)


def _process(section: SectionReader) -> ProcessSection:
    values = section.read(ProcessSection, _BOUNDS)
    accepted = f"accepted: {', '.join(PROCESS_ALLOW_WORDS)}"
    for permission in values["allow"]:
        if permission not in PROCESS_ALLOW_WORDS:
            section.error("allow", f"{shown(permission)} is not accepted", accepted)
    for user in values["users"]:
        if user != ANY_USER and not _USER.fullmatch(user):
            hint = f'use names, ids or user:group; "{ANY_USER}" allows any user except root'
            section.error("users", f"{shown(user)} is not a valid user", hint)
        elif required_process_privileges(user) == PROCESS_ALLOW_WORDS:
            section.error(
                "users", f"{shown(user)} is root", 'set allow = ["root"] to let tasks run as root'
            )
    if values["user"] and not _USER.fullmatch(values["user"]):
        section.error(
            "user",
            f"{shown(values['user'])} is not a valid user",
            "use a name, an id or user:group",
        )
    elif required_process_privileges(values["user"]) == PROCESS_ALLOW_WORDS:
        hint = 'set user = "root" in the job that needs it, and allow = ["root"] on this node'
        section.error("user", "the default user cannot be root", hint)
    try:
        _ = account_range(values["accounts"])
    except ValueError as error:
        section.error(
            "accounts",
            f"{shown(values['accounts'])} {error}",
            f'use a range such as "{ACCOUNTS_DEFAULT}"',
        )
    section.close()
    return ProcessSection(**values)


def _gc(section: SectionReader) -> GcSection:
    values = section.read(GcSection, _BOUNDS)
    if 0 < values["finished_for_ms"] < FINISHED_FOR_MS_MIN:
        least = format_duration(FINISHED_FOR_MS_MIN)
        section.error("finished_for", f"must be at least {least}, or 0 for no age limit")
    section.close({"finished": "finished_per_slot", "finished_after": "finished_for"})
    return GcSection(**values)


def _network(section: SectionReader) -> NetworkSection:
    values = section.read(NetworkSection, _BOUNDS)
    if 0 < values["mtu"] < MTU_MIN:
        section.error("mtu", f"must be at least {MTU_MIN}, or 0 to detect it automatically")
    for address in values["dns"]:
        if _ip(address) is None:
            section.error(
                "dns",
                f"{shown(address)} is not a valid address",
                "use an address such as 10.0.0.1, without a port",
            )
    if not _INTERFACE.fullmatch(values["interface"]):
        hint = "accepted: up to 8 lowercase letters and digits"
        section.error("interface", f"{shown(values['interface'])} is not a valid prefix", hint)
    section.close({"upstream": "dns", "nameservers": "dns", "listen_port": "port"})
    return NetworkSection(**values)


def _scheduler(section: SectionReader) -> SchedulerSection:
    values = section.read(SchedulerSection, _BOUNDS)
    section.close({"strategy": "policy", "algorithm": "policy"})
    return SchedulerSection(**values)


# -- addresses --------------------------------------------------------------------------------


def parse_address(text: str, port: int = HTTP_PORT) -> str:
    """Normalize HOST, HOST:PORT, IPv6 or [IPv6]:PORT to HOST:PORT. Return "" if invalid."""
    host = text.strip()
    number = str(port)
    if match := re.fullmatch(r"\[([0-9A-Fa-f:.]+)\](?::([0-9]{1,5}))?", host):
        host = match[1]
        number = match[2] or number
    elif host.count(":") == 1:
        host, _, number = host.partition(":")
    if not _is_host(host) or not re.fullmatch(r"[0-9]{1,5}", number):
        return ""
    if not 0 < int(number) <= 65_535:
        return ""
    return f"[{host}]:{number}" if ":" in host else f"{host}:{int(number)}"


def _is_host(host: str) -> bool:
    """Return True if the text is an IP address or a host name.

    A bare number is treated as a port, not as a host.
    """
    return _ip(host) is not None or (_HOST.fullmatch(host) is not None and not host.isdigit())


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
