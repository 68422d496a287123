"""Reference entries for the keys of [groups.X.docker], and their types. See reference.py."""

from __future__ import annotations

from typing import NamedTuple


class Key(NamedTuple):
    """The reference entry for one key of a job file.

    `example` is a TOML value, for keys without a default. `process` is the text for the process
    driver; a leading + appends it to `text`, and None marks a container-only key. `needs` gives the
    keys that must accompany this one. `more` links to further documentation. `default` describes a
    default that depends on other keys.
    """

    text: str
    example: str = ""
    process: str | None = ""
    needs: str = ""
    more: str = ""
    default: str = ""


class Section(NamedTuple):
    """The reference entry for one table of a job file."""

    text: str
    keys: dict[str, Key]


ONLY_CONTAINERS = None

DOCKER = Section(
    "Options of containers. Those with **allow** are refused unless the node's configuration lists "
    "that word ([drivers.md](drivers.md)).",
    {
        "init": Key(
            "`true` runs `docker-init` as process 1, which passes signals on. Images with an init of "
            "their own (s6-overlay, systemd) need `false`."
        ),
        "pull": Key(
            "When the image of a tag is looked up in its registry: `missing`, if the node lacks it; "
            "`always`, at each `cube run`; `never`. All tasks of a version run the same image.",
            more="images.md#tags-of-other-registries",
        ),
        "registry_secret": Key(
            "The secret with the registry's login: `user:password`, or the content of a docker "
            "config.json. Without it, the login of the agent's user. Other jobs can run the image "
            "once a node has pulled it.",
            '"registry-login"',
        ),
        "healthcheck": Key(
            "`false` ignores the image's HEALTHCHECK, which counts if the group has no checks.",
        ),
        "read_only": Key("`true` makes the container's root file system read-only."),
        "shm_size": Key("Size of /dev/shm. 0: as Docker Engine decides.", '"64MiB"'),
        "memory_swap": Key("Swap space beyond `resources.memory_max`, which it requires."),
        "tty": Key("`true` gives the program a terminal. All its output is then stdout."),
        "stdin_open": Key("`true` keeps standard input open. Nothing is written to it."),
        "labels": Key(
            "Labels of the container. Those that begin with `cube.` are Cube's.", '{ team = "web" }',
        ),
        "group_add": Key("More groups of the container's user, by name or number.", '["44"]'),
        "hostname": Key("The container's host name. Without it, its id.", '"web"'),
        "domainname": Key("The container's domain name.", '"example.com"'),
        "dns": Key("Addresses of name servers.", '["10.0.0.2"]'),
        "dns_opt": Key("Options of the resolver.", '["ndots:1"]'),
        "dns_search": Key("Domains in which short names are looked up.", '["example.com"]'),
        "extra_hosts": Key("Lines for /etc/hosts, as `name:address`.", '["printer:10.0.0.7"]'),
        "network_mode": Key(
            "Another network than that of the job: `bridge` or `none`; `group:NAME`, that of another "
            "group; `host` (**allow** `host_network`); a network of the node (**allow** `network`); "
            "`container:NAME` (both).",
            '"bridge"', more="network.md#one-network-for-two-groups",
        ),
        "cap_drop": Key(
            "Capabilities that the container does not get; `ALL` for every one.", '["ALL"]',
        ),
        "cap_add": Key(
            "Capabilities that it gets (beyond Docker's usual ones: **allow** `cap_add`).", '["CHOWN"]',
        ),
        "security_opt": Key(
            "Options such as `apparmor=…` (**allow** `security_opt`). `no-new-privileges` is always "
            "set.",
            '["no-new-privileges"]',
        ),
        "sysctls": Key(
            "Kernel parameters of the container (beyond harmless ones: **allow** `sysctls`).",
            '{ "net.core.somaxconn" = "1024" }',
        ),
        "devices": Key(
            "Devices of the host, as `/dev/x`, `/dev/x:/dev/y` or `/dev/x:/dev/y:rwm` (**allow** "
            "`devices`).",
            '["/dev/ttyUSB0"]',
        ),
        "device_cgroup_rules": Key(
            "Devices that may appear later (**allow** `devices`).", '["c 189:* rmw"]'
        ),
        "gpus": Key("`all`, a number, or ids with commas between them (**allow** `gpus`).", '"all"'),
        "privileged": Key(
            "`true` gives the container all rights of the host (**allow** `privileged`).",
        ),
        "pid": Key(
            "`host` shows it all processes of the host (**allow** `host_namespaces`).", '"host"',
        ),
        "ipc": Key(
            "`private`, `shareable`, `none`, or `host` (**allow** `host_namespaces`).", '"private"',
        ),
        "uts": Key("`host` gives it the host's name (**allow** `host_namespaces`).", '"host"'),
        "cgroup": Key("`private`, or `host` (**allow** `host_namespaces`).", '"private"'),
        "userns_mode": Key(
            "`host`: the engine does not map this container's users (**allow** `host_namespaces`).",
            '"host"'
        ),
        "ulimits": Key("The older place of the group's `ulimits`.", "{ nofile = 1024 }"),
    },
)  # fmt: skip
