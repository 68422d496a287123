"""A table of every key in the compose specification and how Cube handles it.

A test checks the table against the specification's schema, and docs/reference/compose.md is generated from
it.

- HONOURED: the key is supported, and `words` describes what it maps to.
- NOTED: the key has no effect in Cube. `weight` decides how that is reported. A key that restricts
  or keeps something must not be among these.
- REFUSED: the application cannot work as specified, so the file is rejected. `hint` suggests an
  alternative.

Empty values and those in `neutral` request the default behavior, so they are neither reported nor
rejected.
"""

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
_NO_WINDOWS = "applies only to Windows, which Cube does not support"
_NO_ADDRESS = "container addresses are assigned automatically; connect to the service by name"
_SINGLE_INTERFACE = "no effect: a container reaches all of its networks through a single interface"
_NO_REAL_TIME = (
    "real-time scheduling is not supported; use deploy.resources.reservations.cpus instead"
)
_NO_LABELS = "these labels are not stored"
_STORED = (
    "external drivers are not supported, because Cube stores secrets and configs itself",
    "use file, environment or external: true",
)

TOP = {
    "version": _honoured("no effect: obsolete in the Compose specification"),
    "name": _honoured(
        "the job's name; defaults to the directory name. --project and COMPOSE_PROJECT_NAME "
        "override it"
    ),
    "include": _honoured(
        "loads each file as a separate project and adds its definitions; not available through "
        "the API"
    ),
    "services": _honoured("the job's groups"),
    "models": _refused(
        "Docker Model Runner is not supported", "run the model as a separate service"
    ),
    "networks": _honoured(
        "each group's `networks`; services on the same network can reach each other by name"
    ),
    "volumes": _honoured("named volumes that services can mount"),
    "secrets": _honoured(
        "secrets stored in the cluster; `cube run` uploads those that are not external"
    ),
    "configs": _honoured(
        "configs stored in the cluster; `cube run` uploads those that are not external"
    ),
    "x-cube": _honoured("the job's type, priority, meta, cron and name, as in a job file"),
}

SERVICE = {
    "annotations": _warned("annotations are not passed to Docker Engine; use labels instead"),
    "attach": _noted("cube run does not attach to containers; use cube logs to see their output"),
    "blkio_config": _refused(
        "block I/O limits are not supported", "remove them, and limit disk I/O in the application"
    ),
    "build": _honoured(
        "`cube run --build` builds the image and pushes it to the cluster; without --build, the "
        "cluster's copy is used if there is one; otherwise `image` is pulled. `image` defaults "
        "to PROJECT-SERVICE"
    ),
    "cap_add": _honoured("docker.cap_add"),
    "cap_drop": _honoured("docker.cap_drop"),
    "cgroup": _honoured("docker.cgroup: private, host"),
    "cgroup_parent": _refused(
        "a parent cgroup is not supported", "remove it, and limit the service with deploy.resources"
    ),
    "command": _honoured(
        "command; a string is not run by a shell, but is split into words and truncated at `;`, "
        "`&`, `|`, `<` or `>`"
    ),
    "configs": _honoured("mounts of type config; the default target is /NAME"),
    "container_name": _honoured("aliases; the container itself is named after its task"),
    "cpu_count": _noted(_NO_WINDOWS),
    "cpu_percent": _noted(_NO_WINDOWS),
    "cpu_period": _honoured("resources.cpu_max, together with cpu_quota"),
    "cpu_quota": _honoured("resources.cpu_max, calculated as cpu_quota divided by cpu_period"),
    "cpu_rt_period": _warned(_NO_REAL_TIME),
    "cpu_rt_runtime": _warned(_NO_REAL_TIME),
    "cpu_shares": _warned("is ignored; use deploy.resources.reservations.cpus instead", 0, 1024),
    "cpus": _honoured("resources.cpu_max; same as deploy.resources.limits.cpus"),
    "cpuset": _refused("containers cannot be pinned to CPUs", "use cpus to limit CPU usage"),
    "credential_spec": _refused(_NO_WINDOWS),
    "depends_on": _honoured(
        "depends_on; applies to the first start, updates and a project's failovers"
    ),
    "deploy": _honoured("count, resources, restart, update and placement: see below"),
    "develop": _noted("is used only by docker compose watch"),
    "device_cgroup_rules": _honoured("docker.device_cgroup_rules"),
    "devices": _honoured("docker.devices"),
    "dns": _honoured("docker.dns; loopback addresses are treated differently, with a warning"),
    "dns_opt": _honoured("docker.dns_opt"),
    "dns_search": _honoured("docker.dns_search"),
    "domainname": _honoured("docker.domainname"),
    "entrypoint": _honoured("entrypoint; an empty value clears the image's entrypoint"),
    "env_file": _honoured(
        "env; `cube run` reads the file, and `environment` takes precedence over it"
    ),
    "environment": _honoured(
        "env; a variable without a value is read from the environment of `cube run`"
    ),
    "expose": _honoured(
        "the target port for `x-cube.ingress` if the service has no `ports`; otherwise no effect, "
        "because services on the same network can reach each other on every port"
    ),
    "extends": _honoured("inherits the settings of a service in the same file or in another file"),
    "external_links": _honoured("links; the other service must share a network with this one"),
    "extra_hosts": _honoured("docker.extra_hosts"),
    "gpus": _honoured("docker.gpus"),
    "group_add": _honoured("docker.group_add"),
    "healthcheck": _honoured(
        "a check of type exec that does not restart the container; defaults to the image's "
        "HEALTHCHECK"
    ),
    "hostname": _honoured(
        "docker.hostname, which other services can resolve; Swarm's placeholders are expanded"
    ),
    "image": _honoured("image"),
    "init": _honoured(
        "docker.init; off by default, because some images run their own init as PID 1"
    ),
    "ipc": _honoured("docker.ipc: private, shareable, none, host"),
    "isolation": _noted(_NO_WINDOWS),
    "label_file": _honoured(
        "docker.labels; `cube run` reads the file, and `labels` takes precedence over it"
    ),
    "labels": _honoured("docker.labels; routes for Traefik or Caddy also become `ingress`"),
    "links": _honoured(
        "depends_on; an entry with an alias, such as `db:x`, is also added to links"
    ),
    "logging": _honoured("see below"),
    "mac_address": _refused("custom MAC addresses are not supported"),
    "mem_limit": _honoured("resources.memory_max; unlimited by default"),
    "mem_reservation": _honoured("resources.memory"),
    "mem_swappiness": _warned(
        "is ignored, so the host's swappiness applies; use memswap_limit to limit swap"
    ),
    "memswap_limit": _honoured(
        "docker.memory_swap, after subtracting the memory limit; defaults to twice the memory limit"
    ),
    "models": _refused(
        "Docker Model Runner is not supported", "run the model as a separate service"
    ),
    "network_mode": _honoured(
        "docker.network_mode: bridge, host, none, an existing network, service:NAME"
    ),
    "networks": _honoured("networks; a network defined in the file is named PROJECT_NAME"),
    "oom_kill_disable": _warned(
        "a container that exceeds its memory limit is always killed; raise mem_limit instead"
    ),
    "oom_score_adj": _warned(
        "is ignored, so the largest process is killed first; limit a service with mem_limit", 0
    ),
    "pid": _honoured("docker.pid: host"),
    "pids_limit": _honoured("resources.pids; up to 32,768 by default, and -1 means unlimited"),
    "platform": _honoured("docker.platform"),
    "ports": _honoured(
        "ports, each named after its container port, as in CUBE_ADDR_8080; an entry without a "
        'host port gets `host = "any"`'
    ),
    "post_start": _honoured("docker.post_start"),
    "pre_start": _honoured("a one_shot group for each hook, named SERVICE-pre-start-N"),
    "pre_stop": _honoured("docker.pre_stop; stop_timeout is twice the stop_grace_period"),
    "privileged": _honoured("docker.privileged"),
    "profiles": _honoured(
        "the service runs only if one of its profiles is active (--profile, COMPOSE_PROFILES)"
    ),
    "provider": _refused("Docker Compose provider plugins are not supported"),
    "pull_policy": _honoured(
        "docker.pull: always, never, missing; time-based policies are treated as always (see "
        "docs/reference/images.md)"
    ),
    "pull_refresh_after": _remarked("time-based image pulls are not supported"),
    "read_only": _honoured("docker.read_only"),
    "restart": _honoured(
        "restart.policy and restart.attempts; defaults to on-failure, or to never if other "
        "services wait for this one to complete"
    ),
    "runtime": _honoured("nvidia: docker.gpus = all; runc: the default; any other is refused"),
    "scale": _honoured("count; same as deploy.replicas"),
    "secrets": _honoured("mounts of type secret; the default target is /run/secrets/NAME"),
    "security_opt": _honoured(
        "docker.security_opt; docker.new_privileges is enabled unless no-new-privileges is listed"
    ),
    "shm_size": _honoured("docker.shm_size"),
    "stdin_open": _honoured("docker.stdin_open"),
    "stop_grace_period": _honoured("stop_timeout"),
    "stop_signal": _honoured("stop_signal; defaults to the image's STOPSIGNAL"),
    "storage_opt": _refused(
        "storage driver options are not supported",
        "remove them, and set storage-opts in daemon.json",
    ),
    "sysctls": _honoured("docker.sysctls"),
    "tmpfs": _honoured("mounts of type tmpfs"),
    "tty": _honoured("docker.tty"),
    "ulimits": _honoured("ulimits"),
    "use_api_socket": _refused("containers are not given access to the Docker API"),
    "user": _honoured("user"),
    "userns_mode": _honoured("docker.userns_mode: host"),
    "uts": _honoured("docker.uts: host"),
    "volumes": _honoured(
        "mounts; how a relative path is handled depends on its contents (see above)"
    ),
    "volumes_from": _honoured("the other service's mounts, as listed in the compose file"),
    "working_dir": _honoured("working_dir"),
    "x-cube": _honoured(
        "accepts any group key from the job file format; takes precedence over the compose keys"
    ),
}

DEPLOY = {
    "endpoint_mode": _honoured(
        "endpoint_mode; by default, the name of a service with several replicas resolves to one "
        "virtual address"
    ),
    "labels": _noted(
        "these labels are not stored, but Traefik and Caddy routes in them are converted to `ingress`"
    ),
    "mode": _honoured(
        "the job's type: global becomes system, and replicated-job becomes batch. If services use "
        "different modes, it sets the group's `everywhere` (global, global-job) and `one_shot` "
        "(replicated-job, global-job)"
    ),
    "placement": _honoured("placement"),
    "replicas": _honoured("count, unless `x-cube.autoscale` is set"),
    "resources": _honoured("resources"),
    "restart_policy": _honoured("restart"),
    "rollback_config": _honoured(
        "no effect: rollbacks use update_config, and a note is printed if the two differ"
    ),
    "update_config": _honoured("update"),
}

UPDATE = {
    "delay": _honoured("update.min_healthy, if longer than monitor (10s by default)"),
    "failure_action": _honoured("update.on_failure: pause or rollback"),
    "max_failure_ratio": _remarked(
        "a rollout fails as soon as one container keeps crashing", 0, "0"
    ),
    "monitor": _honoured("update.min_healthy"),
    "order": _honoured("update.order"),
    "parallelism": _honoured("update.parallelism; 0 updates all replicas at once"),
}

_BUILD = {
    "additional_contexts": _honoured(
        "--build-context; service:NAME refers to the image that the named service builds"
    ),
    "args": _honoured("--build-arg; an argument without a value is read from the environment"),
    "cache_from": _honoured("--cache-from"),
    "cache_to": _honoured(
        "--cache-to, for type=local and type=inline; remote caches are ignored with a warning"
    ),
    "context": _honoured("the directory or URL to build from; defaults to `.`"),
    "dockerfile": _honoured("--file, relative to the context"),
    "dockerfile_inline": _honoured("the contents of the Dockerfile"),
    "entitlements": _honoured("--allow"),
    "extra_hosts": _honoured("--add-host"),
    "isolation": _noted(_NO_WINDOWS),
    "labels": _honoured("--label"),
    "network": _honoured("--network"),
    "no_cache": _honoured("--no-cache"),
    "no_cache_filter": _honoured("--no-cache-filter"),
    "platforms": _honoured(
        "--platform, unless the service has `platform`; defaults to the platforms of the nodes"
    ),
    "privileged": _warned("privileged builds are not supported; try entitlements instead"),
    "provenance": _honoured("--provenance"),
    "pull": _honoured("--pull"),
    "sbom": _honoured("--sbom"),
    "secrets": _honoured("--secret, for secrets defined with file or environment"),
    "shm_size": _honoured("--shm-size"),
    "ssh": _honoured("--ssh"),
    "tags": _honoured("--tag; the additional tags exist only in the local Docker Engine"),
    "target": _honoured("--target"),
    "ulimits": _honoured("--ulimit"),
}

_DEVICE_REQUEST = {
    "capabilities": _honoured("gpu and related capabilities"),
    "count": _honoured("docker.gpus"),
    "device_ids": _honoured("docker.gpus"),
    "driver": _refused("only the nvidia driver is supported", "", "nvidia"),
    "options": _refused("GPU driver options are not supported"),
}
_FILE_REFERENCE = {
    key: _honoured(f"the mount's {key}") for key in ("source", "target", "uid", "gid", "mode")
}
_FILE_SOURCE = {
    "name": _honoured("the name in the cluster; defaults to PROJECT_NAME, or to NAME if external"),
    "content": _honoured("the value, which `cube run` stores in the cluster"),
    "environment": _honoured(
        "an environment variable whose value `cube run` stores in the cluster"
    ),
    "file": _honoured(
        "a file that `cube run` stores in the cluster; deploying a changed file starts a rollout"
    ),
    "external": _honoured(
        "must already exist in the cluster; create it with `cube secret set` or `cube config set`"
    ),
    "labels": _noted(_NO_LABELS),
    "driver": _refused(*_STORED),
    "driver_opts": _refused(*_STORED),
    "template_driver": _refused("templates are not supported; values are mounted unchanged"),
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
        "memory": _honoured("resources.memory_max; unlimited by default"),
        "pids": _honoured("resources.pids"),
    },
    "deploy.resources.reservations": {
        "cpus": _honoured("resources.cpu"),
        "devices": _honoured("docker.gpus"),
        "generic_resources": _refused(
            "generic resources are not supported",
            "label the nodes and use deploy.placement.constraints",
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
        key: _honoured(
            "no effect: the value from update_config is used, and a note is printed if the two differ"
        )
        for key in UPDATE
    },
    "depends_on": {
        "condition": _honoured(
            "service_started (the default) becomes depends_on_started; "
            "service_completed_successfully makes the other service one_shot"
        ),
        "required": _honoured(
            "if false, the dependency is skipped when none of its profiles is active"
        ),
        "restart": _honoured("depends_on_restart"),
    },
    "devices": {
        "permissions": _honoured("docker.devices"),
        "source": _honoured("docker.devices"),
        "target": _honoured("docker.devices"),
    },
    "env_file": {
        "format": _honoured("with raw, values are read verbatim"),
        "path": _honoured("env"),
        "required": _honoured("if false, the file may be missing"),
    },
    "extends": {
        "file": _honoured(
            "the file that defines the base service, relative to the file that contains `extends`"
        ),
        "service": _honoured("the base service to inherit from"),
    },
    "gpus": _DEVICE_REQUEST,
    "include": {
        "env_file": _honoured(
            "variables for the included project; defaults to .env in its directory"
        ),
        "path": _honoured("the file to include; in a list, later files override earlier ones"),
        "project_directory": _honoured(
            "the base directory for relative paths; defaults to the included file's directory"
        ),
    },
    "healthcheck": {
        "disable": _honoured("disables the check (docker.healthcheck = false)"),
        "interval": _honoured("interval; defaults to 30s"),
        "retries": _honoured("unhealthy_after; defaults to 3"),
        "start_interval": _noted(
            "checks already run at least once a second until the first success"
        ),
        "start_period": _honoured("start_period"),
        "test": _honoured(
            "command, given as CMD, CMD-SHELL or a shell string; NONE disables the check. "
            "Defaults to the image's check"
        ),
        "timeout": _honoured("timeout; defaults to 30s"),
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
        "image": _honoured("image; defaults to the service's image"),
        "per_replica": _refused(
            "a hook runs once for all replicas, as in Docker Compose", "remove per_replica"
        ),
        "privileged": _honoured("docker.privileged"),
        "user": _honoured("user; defaults to the image's user"),
        "working_dir": _honoured("working_dir; defaults to the image's working directory"),
    },
    "logging": {
        "driver": _refused(
            "a service cannot choose a log driver",
            "remove logging; to send all logs elsewhere, set log-driver in each node's daemon.json",
            "json-file",
            "local",
        ),
        "options": _honoured("max-size: docker.log_file_size; max-file: docker.log_files"),
    },
    "ports": {
        "app_protocol": _noted("is not used by Cube"),
        "host_ip": _honoured(
            "address: 127.0.0.1 or ::1 to accept only local connections on each node, or an IPv4 "
            "address of the node that runs the container"
        ),
        "mode": _honoured(
            "ingress (the default) becomes publish; host becomes host, which opens the port only "
            "on the node that runs the container"
        ),
        "name": _honoured("the port's name"),
        "protocol": _honoured("protocol: tcp or udp"),
        "published": _honoured(
            "publish, or host if `mode: host` or an address is set; if a range maps to a single "
            "target, its first port is used"
        ),
        "target": _honoured("target"),
    },
    "service networks": {
        "aliases": _honoured(
            "aliases if the alias is set on all of the service's networks, otherwise network_aliases"
        ),
        "driver_opts": _refused(
            "options for one interface are not supported", "set kernel parameters with sysctls"
        ),
        "gw_priority": _honoured(_SINGLE_INTERFACE),
        "interface_name": _warned(
            "is ignored; configure the application to use eth0, the container's only interface",
            "eth0",
        ),
        "ipv4_address": _remarked(_NO_ADDRESS),
        "ipv6_address": _remarked(_NO_ADDRESS),
        "link_local_ips": _remarked(_NO_ADDRESS),
        "mac_address": _warned(
            "is ignored, so the MAC address changes on every start; use network_mode: host if you "
            "need a fixed one"
        ),
        "priority": _honoured(_SINGLE_INTERFACE),
    },
    "service secrets": _FILE_REFERENCE,
    "service configs": _FILE_REFERENCE,
    "ulimits": {"hard": _honoured("ulimits"), "soft": _honoured("ulimits")},
    "volumes": {
        "bind": _honoured("see below"),
        "consistency": _noted("applies only to Docker on macOS"),
        "image": _refused("image mounts are not supported"),
        "read_only": _honoured("read_only"),
        "source": _honoured("source"),
        "target": _honoured("target"),
        "tmpfs": _honoured("see below"),
        "type": _honoured("type: volume, bind or tmpfs"),
        "volume": _honoured("see below"),
    },
    "volumes.bind": {
        "create_host_path": _honoured(
            "create; implied by the short syntax unless the mount is read-only"
        ),
        "propagation": _honoured("options; applies only to host paths"),
        "recursive": _refused(
            "only Docker Engine's default handling of submounts is supported", "", "enabled"
        ),
        "selinux": _honoured(
            "no effect on volumes; host paths are not relabelled, and a warning is printed"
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
        "attachable": _honoured("no effect: Cube manages the network, which spans all nodes"),
        "driver": _warned(
            "is ignored, so containers get no LAN address; use ports or network_mode: host",
            "bridge",
            "default",
            "overlay",
        ),
        "driver_opts": _honoured(
            "host_binding_ipv4 is the default address of published ports; other options that "
            "restrict access are refused"
        ),
        "enable_ipv4": _noted("containers always have IPv4 addresses", True),
        "enable_ipv6": _warned(
            "containers have only IPv4 addresses, so configure them to listen on IPv4; published "
            "ports still accept IPv6 connections"
        ),
        "external": _honoured(
            "the name is used without a prefix, so services from different jobs on this network can reach "
            "each other. `host` and `none` become docker.network_mode"
        ),
        "internal": _honoured(
            "internal, if all of a service's networks are internal; its ports are then not published"
        ),
        "ipam": _remarked(
            _NO_ADDRESS, {"driver": "default"}, {"config": []}, {"driver": "default", "config": []}
        ),
        "labels": _honoured("no effect: Cube manages the network"),
        "name": _honoured("the network's name, without the project prefix"),
    },
    "volume": {
        "driver": _refused(
            "volume plugins are not supported",
            "use driver_opts for NFS or CIFS, or mount the storage on the node and use a bind mount",
            "local",
        ),
        "driver_opts": _honoured("a network volume, a bind mount, a tmpfs or a device: see above"),
        "external": _honoured("the volume must already exist; its name has no project prefix"),
        "labels": _noted(_NO_LABELS),
        "name": _honoured("the volume's name, without the project prefix"),
        "x-cube": _honoured(
            "backup, keep, pause_max, before, move and max_loss, as in a job file's volumes"
        ),
    },
    "secret": {key: rule for key, rule in _FILE_SOURCE.items() if key != "content"},
    "config": {
        key: rule for key, rule in _FILE_SOURCE.items() if key not in ("driver", "driver_opts")
    },
}
