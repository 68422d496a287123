"""Parse and validate the job file options that are specific to the docker driver."""

import ipaddress
import re

from cube.jobfile.command_keys import ARGV_ACCEPTED, POST_START, PRE_STOP
from cube.jobfile.docker_keys import (
    CAP_ADD_ACCEPTED,
    CAP_DROP_ACCEPTED,
    DOCKER,
    DOCKER_LIST_MAX,
    EXTRA_HOST,
    EXTRA_HOST_ACCEPTED,
)
from cube.jobfile.section import Section
from cube.jobfile.stored import reject_kernel_path
from cube.jobfile.ulimits import read_ulimits
from cube.model.job import (
    ENV_MAX,
    ENV_VALUE_CHARS_MAX,
    DockerOptions,
    DriverName,
    Hook,
)
from cube.model.parsing.tree_reader import Table, as_text, closest_name, kind, shown, text_problem
from cube.model.security import privileges

DOCKER_LABELS_MAX = 128

_HOST_GATEWAY = "host-gateway"  # the engine's alias for the host's address
ENV_NAME = re.compile(r"[^=\x00-\x1f\x7f]+")
ENV_NAME_ACCEPTED = "accepted: any characters except = and control characters"
_SYSCTL = re.compile(r"[a-z0-9_]+([./][A-Za-z0-9_-]+)+")
ENGINE_ID_MAX = (1 << 31) - 1  # highest uid or gid in a container
ID_TOO_HIGH = f"must be at most {ENGINE_ID_MAX}, the highest ID that Docker Engine accepts"
# Label prefixes that are reserved because the docker driver uses them to identify its containers.
_RESERVED_LABELS = ("cube.", "io.cube.")


def read_docker(table: Table) -> DockerOptions:
    fields = DOCKER.read_all(
        table,
        cap_add=lambda: _capabilities(table, "cap_add", CAP_ADD_ACCEPTED),
        cap_drop=lambda: _capabilities(table, "cap_drop", CAP_DROP_ACCEPTED),
        gpus=lambda: str(DOCKER.read(table, "gpus")),
        ulimits=lambda: read_ulimits(table.table("ulimits"), DriverName.DOCKER),
        dns=lambda: _dns(table),
        extra_hosts=lambda: _extra_hosts(table),
        labels=lambda: _labels(table.table("labels")),
        sysctls=lambda: _sysctls(table.table("sysctls")),
        group_add=lambda: _group_add(table),
        post_start=lambda: _hooks(table, "post_start", POST_START),
        pre_stop=lambda: _hooks(table, "pre_stop", PRE_STOP),
    )
    options = DockerOptions(**fields)
    if options.uts == "host":
        for key, value in (("hostname", options.hostname), ("domainname", options.domainname)):
            if value:
                uts = table.spelling.pair("uts", '"host"')
                table.error(key, f"conflicts with {uts}", "remove one of them")
    table.close({"network": "network_mode", "shm": "shm_size", "swap": "memory_swap"})
    return options


def _capabilities(table: Table, key: str, accepted: str) -> tuple[str, ...]:
    entries: tuple[str, ...] = DOCKER.read(table, key)
    for position, entry in enumerate(entries):
        name = privileges.capability(entry)
        if name != privileges.ALL and name not in privileges.ALL_CAPABILITIES:
            near = closest_name(name, privileges.ALL_CAPABILITIES)
            hint = f"did you mean `{near}`?" if near else accepted
            _reject_item(table, key, position, f"{shown(entry)} is not a capability", hint)
    return entries


def _extra_hosts(table: Table) -> tuple[str, ...]:
    """Read `extra_hosts` in the engine's `name:address` format.

    IPv6 addresses are not enclosed in brackets.
    """
    hosts = []
    for position, entry in enumerate(DOCKER.read(table, "extra_hosts")):
        match = EXTRA_HOST.fullmatch(entry)
        assert match is not None
        name = match[1]
        address = match[2].removeprefix("[").removesuffix("]")
        if address != _HOST_GATEWAY and not _is_address(address):
            problem = f"{shown(match[2])} is not an IP address"
            _reject_item(table, "extra_hosts", position, problem, EXTRA_HOST_ACCEPTED)
        hosts.append(f"{name}:{address}")
    return tuple(hosts)


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return "%" not in text  # the engine does not accept an IPv6 zone here


def _group_add(table: Table) -> tuple[str, ...]:
    groups: tuple[str, ...] = DOCKER.read(table, "group_add")
    for position, group in enumerate(groups):
        if is_id_too_high(group):
            _reject_item(table, "group_add", position, ID_TOO_HIGH, "")
    return groups


def is_id_too_high(text: str) -> bool:
    """Return True if `text` is a numeric uid or gid above the engine's limit."""
    return text.isdecimal() and int(text) > ENGINE_ID_MAX


def _reject_item(table: Table, key: str, position: int, problem: str, hint: str) -> None:
    table.errors.add(f"{table.at(key)}[{position}]", problem, hint)


def _dns(table: Table) -> tuple[str, ...]:
    servers: tuple[str, ...] = DOCKER.read(table, "dns")
    for server in servers:
        try:
            ipaddress.ip_address(server)
        except ValueError:
            table.error("dns", f"{shown(server)} is not an IP address")
    return servers


def _labels(table: Table) -> dict[str, str]:
    labels: dict[str, str] = {}
    for name, value in table.entries(DOCKER_LABELS_MAX, "labels"):
        text = as_text(value)
        if problem := text_problem(name, chars_max=256) or ("" if name else "must not be empty"):
            table.errors.add(table.path, f"a label name {problem}")
        elif name.startswith(_RESERVED_LABELS):
            table.error(name, "is reserved for Cube")
        elif text is None:
            table.error(name, f"must be text, not {kind(value)}")
        elif problem := text_problem(text, lines=True):
            table.error(name, problem)
        else:
            labels[name] = text
    return labels


def _sysctls(table: Table) -> dict[str, str]:
    sysctls: dict[str, str] = {}
    for name, value in table.entries(DOCKER_LIST_MAX, "kernel parameters"):
        text = as_text(value)
        if not _SYSCTL.fullmatch(name):
            table.error(
                name, "is not a kernel parameter", "write a name such as net.core.somaxconn"
            )
        elif text is None:
            table.error(name, f"must be text, not {kind(value)}")
        elif problem := text_problem(text):
            table.error(name, problem)
        else:
            sysctls[name.replace("/", ".")] = text
    return sysctls


def _hooks(table: Table, key: str, section: Section) -> tuple[Hook, ...]:
    hooks = []
    for inner in DOCKER.read(table, key):
        hook = Hook(**section.read_all(inner, env=_hook_env(inner.table("env"))))
        if inner.ok("command") and not (hook.command and hook.command[0]):
            inner.error("command", "is required", ARGV_ACCEPTED)
        if any(map(is_id_too_high, hook.user.split(":"))):
            inner.error("user", ID_TOO_HIGH)
        reject_kernel_path(inner, "working_dir", hook.working_dir)
        inner.close({"environment": "env"})
        hooks.append(hook)
    return tuple(hooks)


def _hook_env(table: Table) -> dict[str, str]:
    env: dict[str, str] = {}
    for name, value in table.entries(ENV_MAX, "variables"):
        text = as_text(value)
        if not ENV_NAME.fullmatch(name):
            table.error(name, "is not a valid variable name", ENV_NAME_ACCEPTED)
        elif text is None:
            table.error(name, f"must be text, not {kind(value)}")
        elif problem := text_problem(text, chars_max=ENV_VALUE_CHARS_MAX, lines=True):
            table.error(name, problem)
        else:
            env[name] = text
    return env
