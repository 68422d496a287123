"""The host privileges that a group can request, and the checks against what a node allows.

An operator enables each privilege by listing it in `[drivers.docker] allow` or `[drivers.process]
allow`. The driver rejects tasks that need other privileges. The node publishes the list in the
driver's ALLOW attribute, so that the scheduler does not place such tasks on the node.
"""

from collections.abc import Collection, Sequence

from cube.model.job import ID_MAX, PARTNER_MODE, DockerOptions, MountSpec, MountType
from cube.model.units import whole_number

# Listed in the order in which they are shown to users.
ALLOW_WORDS = (
    "bind",  # mounts of host directories and of file systems that are not on a file server
    "cap_add",  # capabilities beyond default_capabilities()
    "devices",
    "gpus",
    "host_namespaces",  # the host's PID, IPC, UTS, cgroup or user namespace
    "host_network",
    "metadata",  # the cloud's metadata service and other link-local addresses
    # joining a named network or another container's network (the latter also requires host_network)
    "network",
    "network_volumes",  # mounts of NFS, CIFS and Ceph file systems
    "privileged",
    "security_opt",
    "sysctls",  # kernel parameters not in HARMLESS_SYSCTLS
    "volumes",  # volumes not created by this cluster; only the engine can identify them
)
# Lets an agent that runs as root start tasks as the root user or group. Such tasks can switch to
# any account.
PROCESS_ALLOW_WORDS = ("root",)
AS_USER = "user:"  # prefix that marks an account from [drivers.process] users in a privilege list
ANY_USER = "*"  # in `users`, matches any account except root
# No accounts are allowed by default. Even `nobody` is excluded, because many containers use its
# uid.
USERS_DEFAULT: tuple[str, ...] = ()
NOBODY_UID = 65_534  # uid of `nobody` on nearly all hosts
# The uids that a root agent assigns to tasks without a `user`. The range avoids human accounts (up
# to 60000 on Debian, Ubuntu and Fedora), systemd's accounts (DynamicUser ends at 65519, containers
# start at 524288), and the ids that useradd reserves for containers (from 100000).
ACCOUNTS_DEFAULT = "70000-99999"
ACCOUNT_MIN = 1000  # lower uids belong to system services
ALLOW = "allow"  # driver attribute that lists the allowed privileges, separated by commas

# Docker's documented default capabilities, which suffice for images that start as root and then
# drop privileges. All others are dropped explicitly, regardless of the engine's own default.
CAPABILITIES = frozenset(
    {
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "NET_RAW",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    }
)
ALL_CAPABILITIES = CAPABILITIES | {
    "AUDIT_CONTROL",
    "AUDIT_READ",
    "BLOCK_SUSPEND",
    "BPF",
    "CHECKPOINT_RESTORE",
    "DAC_READ_SEARCH",
    "IPC_LOCK",
    "IPC_OWNER",
    "LEASE",
    "LINUX_IMMUTABLE",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "NET_ADMIN",
    "NET_BROADCAST",
    "PERFMON",
    "SYSLOG",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_MODULE",
    "SYS_NICE",
    "SYS_PACCT",
    "SYS_PTRACE",
    "SYS_RAWIO",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "WAKE_ALARM",
}
ALL = "ALL"
NET_RAW = "NET_RAW"

# Name prefixes of namespaced kernel parameters that tune a container but cannot reroute its
# packets.
HARMLESS_SYSCTLS = (
    "fs.mqueue.",
    "kernel.msg",
    "kernel.sem",
    "kernel.shm",
    "net.core.somaxconn",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_",
    "net.ipv6.conf.all.disable_ipv6",
    "net.ipv6.conf.default.disable_ipv6",
    "net.unix.max_dgram_qlen",
)

_DEVICES_IN_PROC = (["fd"], ["stdin"], ["stdout"], ["stderr"])
_PLAIN_NETWORKS = frozenset({"", "default", "bridge", "none"})
_HARMLESS_SECURITY = frozenset({"no-new-privileges", "no-new-privileges:true"})


def capability(name: str) -> str:
    """Normalise a capability name, so that net_admin and CAP_NET_ADMIN become `NET_ADMIN`."""
    return name.upper().removeprefix("CAP_")


def is_proc_path(path: str) -> bool:
    """Return True if a container path is in /proc, or is a /dev entry that links there.

    A working directory or mount at such a path can expose the engine's open files (CVE-2024-21626).
    """
    parts: list[str] = []
    for part in path.split("/"):
        if part == "..":
            del parts[-1:]
        elif part not in ("", "."):
            parts.append(part)
    return parts[:1] == ["proc"] or (parts[:1] == ["dev"] and parts[1:2] in _DEVICES_IN_PROC)


def adds_rights(security_opt: str) -> bool:
    """Return True if the security option might weaken the container's confinement."""
    return security_opt not in _HARMLESS_SECURITY


def is_named_network(mode: str) -> bool:
    """Return True if the network mode refers to a network that a user created on the node."""
    return mode not in _PLAIN_NETWORKS and mode != "host" and ":" not in mode


def _is_partner_network(mode: str) -> bool:
    """Return True if the network mode shares another group's network.

    Such modes are checked separately.
    """
    return mode.startswith(f"{PARTNER_MODE}:")


def may_share_host_network(mode: str) -> bool:
    """Return True if a container with this network mode may be using the host's network.

    This includes `container:NAME`, because the named container may itself use the host's network.
    """
    return mode == "host" or mode.startswith("container:")


def default_capabilities(mode: str) -> frozenset[str]:
    """Return the capabilities that a container with this network mode has without `cap_add`.

    In the host's network, NET_RAW would let it read and forge the traffic of all tasks on the node.
    """
    return CAPABILITIES - {NET_RAW} if may_share_host_network(mode) else CAPABILITIES


def required_privileges(docker: DockerOptions, mounts: Sequence[MountSpec]) -> tuple[str, ...]:
    """Return the privileges from ALLOW_WORDS that these Docker options and mounts require."""
    mode = docker.network_mode
    is_required = {
        "bind": any(
            mount.type in (MountType.BIND, MountType.FILESYSTEM)
            and not (mount.is_network or mount.is_time_zone)
            for mount in mounts
        ),
        "cap_add": any(
            capability(name) not in default_capabilities(mode) for name in docker.cap_add
        ),
        "devices": bool(docker.devices or docker.device_cgroup_rules),
        "gpus": docker.gpus not in ("", "0"),
        "host_namespaces": "host"
        in (docker.pid, docker.ipc, docker.uts, docker.cgroup, docker.userns_mode),
        "host_network": may_share_host_network(mode),
        "metadata": docker.metadata,
        "network": not (mode in _PLAIN_NETWORKS or mode == "host" or _is_partner_network(mode)),
        "network_volumes": any(mount.is_network for mount in mounts),
        "privileged": docker.privileged
        or any(hook.privileged for hook in (*docker.post_start, *docker.pre_stop)),
        "security_opt": any(adds_rights(option) for option in docker.security_opt),
        "sysctls": any(not name.startswith(HARMLESS_SYSCTLS) for name in docker.sysctls),
        "volumes": False,
    }
    return tuple(privilege for privilege in ALLOW_WORDS if is_required[privilege])


def account_range(text: str) -> tuple[int, int]:
    """Parse `FIRST-LAST` into two uids.

    Raise ValueError with a user-facing message if the range is invalid.
    """
    first, dash, last = text.partition("-")
    low, high = whole_number(first), whole_number(last)
    if not dash or low is None or high is None:
        raise ValueError("is not a range of accounts")
    if not ACCOUNT_MIN <= low <= high <= ID_MAX:
        raise ValueError(f"must be within {ACCOUNT_MIN}-{ID_MAX}")
    if low <= NOBODY_UID <= high:
        raise ValueError(f"must not include {NOBODY_UID} (the user nobody)")
    return low, high


def required_process_privileges(user: str) -> tuple[str, ...]:
    """Return the privileges needed to run a process as `user`, without looking up the account.

    For root, the result is PROCESS_ALLOW_WORDS. For any other user, it is a `user:` entry for that
    account.
    """
    if not user:
        return ()
    is_root = any(part == "root" or part.strip("0") == "" for part in user.split(":"))
    return PROCESS_ALLOW_WORDS if is_root else (AS_USER + user,)


def allowed_process_privileges(
    allow: Collection[str], users: Collection[str], default: str = ""
) -> tuple[str, ...]:
    """Return the entries of the process driver's ALLOW attribute for an agent that runs as root.

    They cover `allow`, `users`, and the default account for tasks that specify no user.
    """
    named = {*users, default} - {""}
    return (*sorted(allow), *(AS_USER + user for user in sorted(named)))


def missing_privileges(requested: Collection[str], allowed: str | None) -> tuple[str, ...]:
    """Return the requested privileges that are missing from a driver's ALLOW attribute.

    Nothing is missing if `allowed` is None, which means that the driver has not reported it.
    """
    if allowed is None or not requested:
        return ()
    granted = allowed.split(",")
    return tuple(privilege for privilege in requested if not _is_allowed(privilege, granted))


def _is_allowed(privilege: str, granted: Collection[str]) -> bool:
    if privilege in granted:
        return True
    if not privilege.startswith(AS_USER):
        return False
    account = privilege.partition(":")[2].partition(":")[0]
    # Ignore the group in `user:group`. Only the driver can verify that the account is a member of
    # the group.
    return any(
        entry in granted for entry in (AS_USER + account, AS_USER + ANY_USER, *PROCESS_ALLOW_WORDS)
    )


def denial_message(privileges: Sequence[str], driver: str = "docker") -> str:
    """Return an error message that names the denied privileges and the setting that allows them."""
    key, quoted = allow_setting(privileges, driver)
    users = [
        privilege.removeprefix(AS_USER) for privilege in privileges if privilege.startswith(AS_USER)
    ]
    if users:
        return f"does not allow tasks to run as {', '.join(users)}: its operator can set {key} = [{quoted}]"
    return f"does not allow {', '.join(privileges)}: its operator can set {key} = [{quoted}]"


def allow_setting(privileges: Sequence[str], driver: str) -> tuple[str, str]:
    """Return the node configuration key and the quoted values that would allow these privileges."""
    users = [
        privilege.removeprefix(AS_USER) for privilege in privileges if privilege.startswith(AS_USER)
    ]
    listed = ", ".join(f'"{privilege}"' for privilege in users or privileges)
    return f"[drivers.{driver}] {'users' if users else 'allow'}", listed
