"""Parse and validate the job file options that are specific to the docker driver."""

from __future__ import annotations

import ipaddress
import re

from cube.jobfile.ulimits import read_ulimits
from cube.model.job import DockerOptions, DriverName
from cube.model.parsing.tree_reader import Table, as_text, closest_name, kind, shown, text_problem
from cube.model.security import privileges
from cube.model.storage.stored_values import NAME

DOCKER_LIST_MAX = 128
DOCKER_LABELS_MAX = 128
PULL = ("missing", "always", "never")

_CAPABILITY = re.compile(r"(CAP_)?[A-Za-z_]{2,40}")
_DEVICE = re.compile(r"/[^:\s]*(:/[^:\s]*)?(:[rwm]{1,3})?")
_EXTRA_HOST = re.compile(r"([^:=\s]{1,253})[:=]([^\s]{1,64})")
_EXTRA_HOST_ACCEPTED = 'write ["name:10.0.0.1"]'
_HOST_GATEWAY = "host-gateway"  # the engine's alias for the host's address
_HOSTNAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?")
HOSTNAME_CHARS_MAX = 64  # the kernel's HOST_NAME_MAX
_HOSTNAME_ACCEPTED = "letters, digits, -, _ and ."
_GROUP = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
_DNS_OPTION = re.compile(r"[a-z0-9-]{1,64}(:[0-9]{1,9})?")
_DOMAIN = re.compile(r"\.|[A-Za-z0-9_]([A-Za-z0-9._-]{0,251}[A-Za-z0-9.])?")
_SYSCTL = re.compile(r"[a-z0-9_]+([./][A-Za-z0-9_-]+)+")
_DEVICE_RULE = re.compile(r"[abc] ([0-9]{1,9}|\*):([0-9]{1,9}|\*) [rwm]{1,3}")
_NETWORK = re.compile(r"((container|group):)?[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
# Accept only options that the engine itself understands. The Docker CLI accepts more, but
# translates them first.
_SECURITY = re.compile(
    r"no-new-privileges([:=](true|false))?|disable|(label|apparmor|writable-cgroups)[:=].+"
    r"|seccomp[:=](unconfined|builtin|\{.*)", re.DOTALL
)  # fmt: skip
_SECURITY_ACCEPTED = 'write ["no-new-privileges"], ["apparmor=NAME"] or ["seccomp=unconfined"]'
ENGINE_ID_MAX = (1 << 31) - 1  # highest uid or gid in a container
ID_TOO_HIGH = f"must be at most {ENGINE_ID_MAX}, the highest id that Docker Engine accepts"
# the docker driver identifies its containers by these labels
_RESERVED_LABELS = ("cube.", "io.cube.")


def read_docker(table: Table) -> DockerOptions:
    options = DockerOptions(
        init=table.boolean("init", True),
        privileged=table.boolean("privileged", False),
        network_mode=table.text("network_mode", pattern=_NETWORK, accepted="bridge, host, none, …"),
        cap_add=_capabilities(table, "cap_add", 'write ["NET_ADMIN"]'),
        cap_drop=_capabilities(table, "cap_drop", 'write ["ALL"]'),
        devices=_read_strings(table, "devices", _DEVICE, 'write ["/dev/ttyUSB0:/dev/ttyUSB0:rw"]'),
        gpus=_gpus(table),
        ulimits=read_ulimits(table.table("ulimits"), DriverName.DOCKER),
        shm_size_bytes=table.size_bytes("shm_size", 0),
        memory_swap_bytes=table.size_bytes("memory_swap", 0),
        read_only=table.boolean("read_only", False),
        security_opt=_read_strings(table, "security_opt", _SECURITY, _SECURITY_ACCEPTED),
        dns=_dns(table),
        extra_hosts=_extra_hosts(table),
        hostname=table.text(
            "hostname",
            pattern=_HOSTNAME,
            accepted=_HOSTNAME_ACCEPTED,
            chars_max=HOSTNAME_CHARS_MAX,
        ),
        labels=_labels(table.table("labels")),
        pull=_pull(table),
        registry_secret=table.text("registry_secret", pattern=NAME),
        tty=table.boolean("tty", False),
        stdin_open=table.boolean("stdin_open", False),
        sysctls=_sysctls(table.table("sysctls")),
        group_add=_group_add(table),
        dns_opt=_read_strings(table, "dns_opt", _DNS_OPTION, 'write ["ndots:1"]'),
        dns_search=_read_strings(table, "dns_search", _DOMAIN, 'write ["example.com"]'),
        domainname=table.text("domainname", pattern=_HOSTNAME, accepted=_HOSTNAME_ACCEPTED),
        device_cgroup_rules=_read_strings(
            table, "device_cgroup_rules", _DEVICE_RULE, 'write ["c 189:* rmw"]'
        ),
        pid=_namespace(table, "pid"),
        ipc=_namespace(table, "ipc", "private", "shareable", "none"),
        uts=_namespace(table, "uts"),
        cgroup=_namespace(table, "cgroup", "private"),
        userns_mode=_namespace(table, "userns_mode"),
        healthcheck=table.boolean("healthcheck", True),
    )
    if options.uts == "host":
        for key, value in (("hostname", options.hostname), ("domainname", options.domainname)):
            if value:
                table.error(key, 'conflicts with uts = "host"', "leave one of them out")
    table.close({"network": "network_mode", "shm": "shm_size", "swap": "memory_swap"})
    return options


def _read_strings(
    table: Table, key: str, pattern: re.Pattern[str] | None, accepted: str
) -> tuple[str, ...]:
    return table.texts(key, DOCKER_LIST_MAX, pattern=pattern, accepted=accepted)


def _capabilities(table: Table, key: str, accepted: str) -> tuple[str, ...]:
    entries = _read_strings(table, key, _CAPABILITY, accepted)
    for position, entry in enumerate(entries):
        name = privileges.capability(entry)
        if name != privileges.ALL and name not in privileges.ALL_CAPABILITIES:
            near = closest_name(name, privileges.ALL_CAPABILITIES)
            hint = f"did you mean `{near}`?" if near else accepted
            _reject_item(table, key, position, f"{shown(entry)} is not a capability", hint)
    return entries


def _extra_hosts(table: Table) -> tuple[str, ...]:
    """Read `extra_hosts` in the engine's format, `name:address`, with no brackets around IPv6."""
    found = []
    for position, entry in enumerate(
        _read_strings(table, "extra_hosts", _EXTRA_HOST, _EXTRA_HOST_ACCEPTED)
    ):
        match = _EXTRA_HOST.fullmatch(entry)
        assert match is not None
        name, address = match[1], match[2].removeprefix("[").removesuffix("]")
        if address != _HOST_GATEWAY and not _is_address(address):
            problem = f"{shown(match[2])} is not an IP address"
            _reject_item(table, "extra_hosts", position, problem, _EXTRA_HOST_ACCEPTED)
        found.append(f"{name}:{address}")
    return tuple(found)


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return "%" not in text  # the engine does not accept an IPv6 zone here


def _group_add(table: Table) -> tuple[str, ...]:
    groups = _read_strings(table, "group_add", _GROUP, 'write ["video"] or ["44"]')
    for position, group in enumerate(groups):
        if is_id_too_high(group):
            _reject_item(table, "group_add", position, ID_TOO_HIGH, "")
    return groups


def is_id_too_high(text: str) -> bool:
    """Return True if `text` is a numeric uid or gid above the engine's limit."""
    return text.isdecimal() and int(text) > ENGINE_ID_MAX


def _reject_item(table: Table, key: str, position: int, problem: str, hint: str) -> None:
    table.errors.add(f"{table.at(key)}[{position}]", problem, hint)


def _gpus(table: Table) -> str:
    value = table.raw("gpus")
    if isinstance(value, int) and not isinstance(value, bool):
        return str(table.integer("gpus", 0, 0, 1024))
    return table.text("gpus", chars_max=256, accepted='write "all" or a number')


def _dns(table: Table) -> tuple[str, ...]:
    servers = _read_strings(table, "dns", None, 'write ["10.0.0.1"]')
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
            table.errors.add(table.path, f"a label's name {problem}")
        elif name.startswith(_RESERVED_LABELS):
            table.error(name, "is set by Cube itself")
        elif text is None:
            table.error(name, f"must be text, not {kind(value)}")
        elif problem := text_problem(text, lines=True):
            table.error(name, problem)
        else:
            labels[name] = text
    return labels


def _sysctls(table: Table) -> dict[str, str]:
    found: dict[str, str] = {}
    for name, value in table.entries(DOCKER_LIST_MAX, "kernel parameters"):
        text = as_text(value)
        if not _SYSCTL.fullmatch(name):
            table.error(name, "is not a kernel parameter", "write net.core.somaxconn")
        elif text is None:
            table.error(name, f"must be text, not {kind(value)}")
        elif problem := text_problem(text):
            table.error(name, problem)
        else:
            found[name.replace("/", ".")] = text
    return found


def _namespace(table: Table, key: str, *more: str) -> str:
    """Read a namespace mode, returning "" for the engine's default.

    Joining another container's namespace is rejected, because tasks are short-lived.
    """
    accepted = ("host", *more)
    text = table.text(key)
    if text and text not in accepted:
        table.error(key, f"{shown(text)} is not accepted", f"accepted: {', '.join(accepted)}")
        return ""
    return text


def _pull(table: Table) -> str:
    pull = table.text("pull", PULL[0])
    if pull not in PULL:
        table.error("pull", f"{shown(pull)} is not accepted", f"accepted: {', '.join(PULL)}")
    return pull
