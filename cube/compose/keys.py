"""A table of every key in the compose specification and how Cube handles it.

A test checks the table against the specification's schema, and docs/compose.md is generated from
it.

- HONOURED: the key is supported, and `words` describes what it maps to.
- NOTED: the key has no effect in Cube. `weight` decides how that is reported.
- REFUSED: the application cannot work as specified, so the file is rejected. `hint` suggests an
  alternative.

Empty values and those in `neutral` request the default behavior, so they are neither reported nor
rejected.
"""

from __future__ import annotations

import enum

import msgspec

from cube.compose.notes import Weight


class Support(enum.StrEnum):
    HONOURED = "honoured"
    NOTED = "ignored"
    REFUSED = "not supported"


class Key(msgspec.Struct, frozen=True):
    support: Support
    words: str
    hint: str = ""
    neutral: tuple[object, ...] = ()
    weight: Weight = Weight.QUIET  # severity of the note that is reported for this key


def _honoured(words: str) -> Key:
    return Key(Support.HONOURED, words)


def _noted(words: str, *neutral: object) -> Key:
    return Key(Support.NOTED, words, "", neutral)


def _remarked(words: str, *neutral: object) -> Key:
    return Key(Support.NOTED, words, "", neutral, Weight.NOTE)


def _warned(words: str, *neutral: object) -> Key:
    return Key(Support.NOTED, words, "", neutral, Weight.WARNING)


def _refused(words: str, hint: str = "", *neutral: object) -> Key:
    return Key(Support.REFUSED, words, hint, neutral)


# The top-level sections whose entries are imported from an included compose file.
KINDS = ("services", "networks", "volumes", "secrets", "configs", "models")
_NO_WINDOWS = "is for Windows, where Cube does not run"
_NO_ADDRESS = "Cube gives tasks their addresses: others find the service by its name"
_SINGLE_INTERFACE = (
    "nothing: tasks have one interface, and reach all networks of the service through it"
)
_NO_REAL_TIME = "real-time scheduling is not set; write deploy.resources.reservations.cpus instead"
_NO_LABELS = "labels of this are not kept"
_STORED = (
    "Cube keeps secrets and configs itself",
    "file, environment or external: true",
)

TOP = {
    "version": _honoured("nothing: the specification has made it obsolete"),
    "name": _honoured(
        "the job's name, unless --project or COMPOSE_PROJECT_NAME sets it; else the directory's name"
    ),
    "include": _honoured("what other files have, each a project of its own; the API reads none"),
    "services": _honoured("the job's groups"),
    "models": _refused("are run by Docker Model Runner", "run the model as a service of its own"),
    "networks": _honoured("words of `networks`: services that share one reach each other by name"),
    "volumes": _honoured("the names of mounts"),
    "secrets": _honoured("secrets that the cluster keeps; `cube run` stores what is not external"),
    "configs": _honoured("configs that the cluster keeps; `cube run` stores what is not external"),
    "x-cube": _honoured("type, priority, meta, cron and name of the job, as in a job file"),
}

SERVICE = {
    "annotations": _warned("are not passed to the engine; write labels instead"),
    "attach": _noted("cube run shows how tasks become healthy; cube logs shows what they print"),
    "blkio_config": _warned(
        "limits of block devices are not set; limit disk traffic in the program"
    ),
    "build": _honoured(
        "`cube run --build` builds the image and sends it to the cluster, which has to have it without "
        "--build; without `image` it is called PROJECT-SERVICE"
    ),
    "cap_add": _honoured("docker.cap_add"),
    "cap_drop": _honoured("docker.cap_drop"),
    "cgroup": _honoured("docker.cgroup: private, host"),
    "cgroup_parent": _warned("is not set; limit each service with deploy.resources instead"),
    "command": _honoured(
        "command; text is split into words and ends at `;`, `&`, `|`, `<` or `>`, because no shell runs it"
    ),
    "configs": _honoured("mounts of type config, at /NAME without a target"),
    "container_name": _honoured("aliases; the container itself is called as its task"),
    "cpu_count": _noted(_NO_WINDOWS),
    "cpu_percent": _noted(_NO_WINDOWS),
    "cpu_period": _honoured("with cpu_quota: resources.cpu_max"),
    "cpu_quota": _honoured("divided by cpu_period: resources.cpu_max"),
    "cpu_rt_period": _warned(_NO_REAL_TIME),
    "cpu_rt_runtime": _warned(_NO_REAL_TIME),
    "cpu_shares": _warned("is not set; write deploy.resources.reservations.cpus instead", 0, 1024),
    "cpus": _honoured("resources.cpu_max, as deploy.resources.limits.cpus"),
    "cpuset": _warned("tasks are not tied to processors; cpus sets a limit"),
    "credential_spec": _refused(_NO_WINDOWS),
    "depends_on": _honoured("depends_on; it applies to the first start and to updates"),
    "deploy": _honoured("count, resources, restart, update and placement: see below"),
    "develop": _noted("only docker compose watch reads it"),
    "device_cgroup_rules": _honoured("docker.device_cgroup_rules"),
    "devices": _honoured("docker.devices"),
    "dns": _honoured("docker.dns; loopback addresses are treated differently, with a warning"),
    "dns_opt": _honoured("docker.dns_opt"),
    "dns_search": _honoured("docker.dns_search"),
    "domainname": _honoured("docker.domainname"),
    "entrypoint": _honoured("entrypoint; an empty one removes the image's"),
    "env_file": _honoured("env; `cube run` reads the file, environment wins over it"),
    "environment": _honoured("env; a name without a value has that of the environment of cube run"),
    "expose": _honoured(
        "nothing: services that share a network reach each other on every port; without `ports`, where "
        "`x-cube.ingress` leads to"
    ),
    "extends": _honoured("what the service is merged over, of this file or of another one"),
    "external_links": _honoured("links; the other service must share a network with this one"),
    "extra_hosts": _honoured("docker.extra_hosts"),
    "gpus": _honoured("docker.gpus"),
    "group_add": _honoured("docker.group_add"),
    "healthcheck": _honoured(
        "a check of type exec that restarts nothing; without it, the image's HEALTHCHECK"
    ),
    "hostname": _honoured(
        "docker.hostname, which other services can resolve; Swarm's placeholders are expanded"
    ),
    "image": _honoured("image"),
    "init": _honoured("docker.init; without it off, as images with an init of their own need it"),
    "ipc": _honoured("docker.ipc: private, shareable, none, host"),
    "isolation": _noted(_NO_WINDOWS),
    "label_file": _honoured("docker.labels; `cube run` reads the file, labels wins over it"),
    "labels": _honoured("docker.labels; routes for Traefik or Caddy also become `ingress`"),
    "links": _honoured("depends_on; `db:x` is also one of the links"),
    "logging": _honoured("see below"),
    "mac_address": _refused("a MAC address is not set"),
    "mem_limit": _honoured("resources.memory_max; without it there is no limit"),
    "mem_reservation": _honoured("resources.memory"),
    "mem_swappiness": _warned("the host's swappiness applies; memswap_limit limits swap"),
    "memswap_limit": _honoured(
        "docker.memory_swap, minus the memory limit; by default twice that limit"
    ),
    "models": _refused("are run by Docker Model Runner", "run the model as a service of its own"),
    "network_mode": _honoured(
        "docker.network_mode: bridge, host, none, an existing network, service:NAME"
    ),
    "networks": _honoured("networks; those of the file are called PROJECT_NAME"),
    "oom_kill_disable": _warned("a task that exceeds its memory limit is killed; raise mem_limit"),
    "oom_score_adj": _warned("is not set; reserve memory with mem_reservation instead", 0),
    "pid": _honoured("docker.pid: host"),
    "pids_limit": _honoured("resources.pids; up to 32,768 by default, and -1 lifts the limit"),
    "platform": _honoured("docker.platform"),
    "ports": _honoured(
        "ports, each called as its port in the container: CUBE_ADDR_8080; "
        'without a host port, `host = "any"`'
    ),
    "post_start": _honoured("docker.post_start"),
    "pre_start": _honoured("a one_shot group for each hook, called SERVICE-pre-start-N"),
    "pre_stop": _honoured("docker.pre_stop; stop_timeout is twice the stop_grace_period"),
    "privileged": _honoured("docker.privileged"),
    "profiles": _honoured(
        "services none of whose profiles is active (--profile, COMPOSE_PROFILES) are left out"
    ),
    "provider": _refused("is run by a plugin of Docker Compose"),
    "pull_policy": _honoured("docker.pull: always, never, missing; by age: always (see images.md)"),
    "pull_refresh_after": _remarked("images are not pulled again by age"),
    "read_only": _honoured("docker.read_only"),
    "restart": _honoured(
        "restart.policy and attempts; without it on-failure, or never if others wait for it to complete"
    ),
    "runtime": _honoured("nvidia: docker.gpus = all; any other runtime is ignored with a warning"),
    "scale": _honoured("count, as deploy.replicas"),
    "secrets": _honoured("mounts of type secret, at /run/secrets/NAME without a target"),
    "security_opt": _honoured(
        "docker.security_opt; without no-new-privileges, docker.new_privileges"
    ),
    "shm_size": _honoured("docker.shm_size"),
    "stdin_open": _honoured("docker.stdin_open"),
    "stop_grace_period": _honoured("stop_timeout"),
    "stop_signal": _honoured("stop_signal; without it, the image's STOPSIGNAL"),
    "storage_opt": _warned("options of the storage driver are not set; set them in daemon.json"),
    "sysctls": _honoured("docker.sysctls"),
    "tmpfs": _honoured("mounts of type tmpfs"),
    "tty": _honoured("docker.tty"),
    "ulimits": _honoured("ulimits"),
    "use_api_socket": _refused("tasks get no access to the engine"),
    "user": _honoured("user"),
    "userns_mode": _honoured("docker.userns_mode: host"),
    "uts": _honoured("docker.uts: host"),
    "volumes": _honoured("mounts; for paths beside the file, what lies there decides: see above"),
    "volumes_from": _honoured("the mounts that the file lists for the other service"),
    "working_dir": _honoured("working_dir"),
    "x-cube": _honoured("any key of a group of a job file; it wins"),
}

DEPLOY = {
    "endpoint_mode": _honoured(
        "endpoint_mode; without it, the name of a service with several replicas has one virtual address"
    ),
    "labels": _noted("are not kept, but routes for Traefik or Caddy in them become `ingress`"),
    "mode": _honoured(
        "the job's type: global is system, replicated-job is batch. Where services differ: `everywhere` "
        "(global, global-job) and `one_shot` (replicated-job, global-job) of the group"
    ),
    "placement": _honoured("placement"),
    "replicas": _honoured("count, unless `x-cube.autoscale` is set"),
    "resources": _honoured("resources"),
    "restart_policy": _honoured("restart"),
    "rollback_config": _honoured("nothing: a rollback follows update_config; a note if it differs"),
    "update_config": _honoured("update"),
}

UPDATE = {
    "delay": _honoured("update.min_healthy, if it is longer than monitor or its default of 10s"),
    "failure_action": _honoured("update.on_failure: pause or rollback"),
    "max_failure_ratio": _remarked("a rollout fails when one task has no restarts left", 0, "0"),
    "monitor": _honoured("update.min_healthy"),
    "order": _honoured("update.order"),
    "parallelism": _honoured("update.parallelism; 0 is all at once"),
}

_BUILD = {
    "additional_contexts": _honoured("--build-context; service:NAME is what that service builds"),
    "args": _honoured("--build-arg; a name without a value has that of the environment"),
    "cache_from": _honoured("--cache-from"),
    "cache_to": _honoured(
        "--cache-to, for type=local and type=inline; remote caches are ignored with a warning"
    ),
    "context": _honoured("the directory or the address that is built; `.` without it"),
    "dockerfile": _honoured("--file, from the context"),
    "dockerfile_inline": _honoured("the Dockerfile itself"),
    "entitlements": _honoured("--allow"),
    "extra_hosts": _honoured("--add-host"),
    "isolation": _noted(_NO_WINDOWS),
    "labels": _honoured("--label"),
    "network": _honoured("--network"),
    "no_cache": _honoured("--no-cache"),
    "no_cache_filter": _honoured("--no-cache-filter"),
    "platforms": _honoured(
        "--platform, unless the service has `platform`; by default, those of the nodes"
    ),
    "privileged": _warned("a build is not privileged; entitlements may help"),
    "provenance": _honoured("--provenance"),
    "pull": _honoured("--pull"),
    "sbom": _honoured("--sbom"),
    "secrets": _honoured("--secret, for those with file or environment"),
    "shm_size": _honoured("--shm-size"),
    "ssh": _honoured("--ssh"),
    "tags": _honoured("--tag: more names in this machine's engine"),
    "target": _honoured("--target"),
    "ulimits": _honoured("--ulimit"),
}

_DEVICE_REQUEST = {
    "capabilities": _honoured("gpu and what belongs to it"),
    "count": _honoured("docker.gpus"),
    "device_ids": _honoured("docker.gpus"),
    "driver": _refused("of these, only nvidia is known", "", "nvidia"),
    "options": _refused("options of GPUs are not passed on"),
}
_FILE_REFERENCE = {
    key: _honoured(f"{key} of the mount") for key in ("source", "target", "uid", "gid", "mode")
}
_FILE_SOURCE = {
    "name": _honoured("its name in the cluster; without it PROJECT_NAME, of an external one NAME"),
    "content": _honoured("its value, which `cube run` stores"),
    "environment": _honoured("a variable of the environment of `cube run`, which stores its value"),
    "file": _honoured("a file that `cube run` stores; a change of it rolls out"),
    "external": _honoured("it is in the cluster already: cube secret set, cube config set"),
    "labels": _noted(_NO_LABELS),
    "driver": _refused(*_STORED),
    "driver_opts": _refused(*_STORED),
    "template_driver": _refused("values are mounted as they are"),
}

SECTIONS: dict[str, dict[str, Key]] = {
    "top level": TOP,
    "service": SERVICE,
    "build": _BUILD,
    "deploy": DEPLOY,
    "deploy.placement": {
        "constraints": _honoured(
            "placement.constraints: node.id, node.hostname, node.labels.X, "
            "node.platform.os, node.platform.arch"
        ),
        "max_replicas_per_node": _honoured("placement.max_per_node"),
        "preferences": _honoured("placement.spread_over"),
    },
    "deploy.placement.preferences": {"spread": _honoured("placement.spread_over")},
    "deploy.resources": {
        "limits": _honoured("resources"),
        "reservations": _honoured("resources"),
    },
    "deploy.resources.limits": {
        "cpus": _honoured("resources.cpu_max"),
        "memory": _honoured("resources.memory_max; without it there is no limit"),
        "pids": _honoured("resources.pids"),
    },
    "deploy.resources.reservations": {
        "cpus": _honoured("resources.cpu"),
        "devices": _honoured("docker.gpus"),
        "generic_resources": _refused(
            "nodes have no resources of that kind", "label nodes, and use placement.constraints"
        ),
        "memory": _honoured("resources.memory"),
    },
    "deploy.resources.reservations.devices": _DEVICE_REQUEST,
    "deploy.restart_policy": {
        "condition": _honoured("restart.policy"),
        "delay": _honoured("restart.delay"),
        "max_attempts": _honoured("restart.attempts"),
        "window": _honoured("restart.window"),
    },
    "deploy.update_config": UPDATE,
    "deploy.rollback_config": {
        key: _honoured("as update_config; a note if it differs") for key in UPDATE
    },
    "depends_on": {
        "condition": _honoured(
            "service_started, the default: depends_on_started; service_completed_successfully: "
            "the other service is one_shot"
        ),
        "required": _honoured(
            "false: a service that is left out by its profiles is not waited for"
        ),
        "restart": _warned(
            "a task keeps running when its dependency is replaced; use cube restart"
        ),
    },
    "devices": {
        "permissions": _honoured("docker.devices"),
        "source": _honoured("docker.devices"),
        "target": _honoured("docker.devices"),
    },
    "env_file": {
        "format": _honoured("raw: values as they stand"),
        "path": _honoured("env"),
        "required": _honoured("false: the file may be missing"),
    },
    "extends": {
        "file": _honoured("the file it is in, from the directory of the file that says so"),
        "service": _honoured("what the service is merged over"),
    },
    "gpus": _DEVICE_REQUEST,
    "include": {
        "env_file": _honoured("variables of what is included; without it, .env in its directory"),
        "path": _honoured("the file; of several, each is merged over those before it"),
        "project_directory": _honoured("to which its paths are relative; else the file's own"),
    },
    "healthcheck": {
        "disable": _honoured("no check: docker.healthcheck = false"),
        "interval": _honoured("interval; 30s without it"),
        "retries": _honoured("unhealthy_after; 3 without it"),
        "start_interval": _noted("until the first success, checks come at most 1 s apart anyway"),
        "start_period": _honoured("start_period"),
        "test": _honoured(
            "command: CMD, CMD-SHELL, text for a shell; NONE: as disable; without it, the image's check"
        ),
        "timeout": _honoured("timeout; 30s without it"),
    },
    "post_start and pre_stop": {
        "command": _honoured("command"),
        "environment": _honoured("env"),
        "privileged": _honoured("privileged"),
        "user": _honoured("user"),
        "working_dir": _honoured("working_dir"),
    },
    "pre_start": {
        "command": _honoured("command"),
        "environment": _honoured("env, in addition to the service's"),
        "image": _honoured("image; by default the service's"),
        "per_replica": _refused(
            "a hook runs once for all replicas, as in Docker Compose", "leave it out"
        ),
        "privileged": _honoured("docker.privileged"),
        "user": _honoured("user; by default the image's"),
        "working_dir": _honoured("working_dir; by default the image's"),
    },
    "logging": {
        "driver": _warned(
            "is not used: the node's engine keeps what tasks print; read it with cube logs",
            "json-file",
            "local",
        ),
        "options": _noted("Cube keeps what tasks print by its own bounds"),
    },
    "ports": {
        "app_protocol": _noted("nothing in Cube asks for it"),
        "host_ip": _honoured(
            "address: 127.0.0.1 or ::1 for programs on the nodes alone, or an IPv4 address "
            "of the node that runs the task"
        ),
        "mode": _honoured("ingress, and without it: publish; host: host, only where the task runs"),
        "name": _honoured("the port's name"),
        "protocol": _honoured("protocol: tcp or udp"),
        "published": _honoured(
            "publish; host with `mode: host` or an address; of a range for one target, the first port"
        ),
        "target": _honoured("target"),
    },
    "service networks": {
        "aliases": _honoured(
            "aliases; network_aliases unless it is on all networks of the service"
        ),
        "driver_opts": _honoured(_SINGLE_INTERFACE),
        "gw_priority": _honoured(_SINGLE_INTERFACE),
        "interface_name": _warned(
            "is not set; let the program use eth0, a task's only interface", "eth0"
        ),
        "ipv4_address": _remarked(_NO_ADDRESS),
        "ipv6_address": _remarked(_NO_ADDRESS),
        "link_local_ips": _remarked(_NO_ADDRESS),
        "mac_address": _warned(
            "is not set, and changes at each start; use network_mode: host if it must not"
        ),
        "priority": _honoured(_SINGLE_INTERFACE),
    },
    "service secrets": _FILE_REFERENCE,
    "service configs": _FILE_REFERENCE,
    "ulimits": {"hard": _honoured("ulimits"), "soft": _honoured("ulimits")},
    "volumes": {
        "bind": _honoured("see below"),
        "consistency": _noted("is for Docker on a Mac"),
        "image": _refused("mounts of images are not made"),
        "read_only": _honoured("read_only"),
        "source": _honoured("source"),
        "target": _honoured("target"),
        "tmpfs": _honoured("see below"),
        "type": _honoured("type: volume, bind or tmpfs"),
        "volume": _honoured("see below"),
    },
    "volumes.bind": {
        "create_host_path": _honoured("create, as in the short form of what is not read-only"),
        "propagation": _honoured("options, for a path of the node"),
        "recursive": _refused("mounts below a path come along as the engine has it", "", "enabled"),
        "selinux": _honoured(
            "nothing for a volume; a path of the node is not relabelled, with a warning"
        ),
    },
    "volumes.tmpfs": {
        "mode": _honoured("mode"),
        "size": _honoured("size"),
    },
    "volumes.volume": {
        "labels": _noted(_NO_LABELS),
        "nocopy": _honoured("no_copy"),
        "subpath": _honoured("subpath, which requires Docker Engine 26"),
    },
    "network": {
        "attachable": _honoured("nothing: it is Cube's own network, across all nodes"),
        "driver": _warned(
            "is not used, so tasks get no LAN address; use ports or network_mode: host",
            "bridge",
            "default",
            "overlay",
        ),
        "driver_opts": _honoured(
            "nothing: it is Cube's own network; a warning if they limit access"
        ),
        "enable_ipv4": _noted("tasks have IPv4 addresses", True),
        "enable_ipv6": _warned(
            "tasks have only IPv4 addresses, so let them listen on those; published ports answer over IPv6"
        ),
        "external": _honoured(
            "its name as it is; services of all jobs on it reach each other. `host` "
            "and `none`: docker.network_mode"
        ),
        "internal": _honoured(
            "internal, if all of a service's networks are; its ports are then not published"
        ),
        "ipam": _remarked(
            _NO_ADDRESS, {"driver": "default"}, {"config": []}, {"driver": "default", "config": []}
        ),
        "labels": _honoured("nothing: it is Cube's own network"),
        "name": _honoured("its name as it is, without the project's in front"),
    },
    "volume": {
        "driver": _refused(
            "volume plugins are not used",
            "driver_opts for NFS or CIFS, or a bind mount of what the node has mounted",
            "local",
        ),
        "driver_opts": _honoured("a network volume, a bind mount, a tmpfs or a device: see above"),
        "external": _honoured("it must exist; its name is not prefixed with the project's"),
        "labels": _noted(_NO_LABELS),
        "name": _honoured("the volume's name, as it is"),
        "x-cube": _honoured(
            "backup, keep, pause_max, before, move, standby, max_loss and failover_after, as in a "
            "job file's volumes"
        ),
    },
    "secret": {key: rule for key, rule in _FILE_SOURCE.items() if key != "content"},
    "config": {
        key: rule for key, rule in _FILE_SOURCE.items() if key not in ("driver", "driver_opts")
    },
}
