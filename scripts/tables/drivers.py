"""Generate the tables in docs/reference/drivers.md. They list the permissions that a node can grant."""

from cube.model.security.privileges import (
    ACCOUNTS_DEFAULT,
    ALLOW_WORDS,
    CAPABILITIES,
    PROCESS_ALLOW_WORDS,
    USERS_DEFAULT,
)

ALLOWED: dict[str, str] = {
    "bind": "bind mounts of host directories and mounts of devices; this amounts to root on the host",
    "cap_add": "capabilities beyond the default set; this amounts to root on the host",
    "devices": "any host device, including disks; this amounts to root on the host",
    "gpus": "GPUs",
    "host_namespaces": "sharing host namespaces through `pid`, `ipc`, `uts`, `cgroup` or `userns_mode`; "
    "this amounts to root on the host",
    "host_network": '`network_mode = "host"`; such a container can reach every task, and with '
    "`NET_RAW` it can read and forge the traffic of all tasks on the node",
    "metadata": "`docker.metadata`, which opens the cloud's metadata: the host's credentials and "
    "its user data, including any join token there",
    "network": "joining a named Docker network; with `host_network`, also another container's network",
    "network_volumes": "NFS, CIFS and Ceph mounts; the node's kernel connects to any server that a "
    "job names, and gets every share that is exported to the node",
    "privileged": "privileged containers, which have full access to the host",
    "security_opt": "any option other than `no-new-privileges`, including those that turn off "
    "seccomp and AppArmor",
    "sysctls": "kernel parameters beyond those that only tune the container's own services",
    "volumes": "named volumes that this cluster did not create, which may hold other users' data",
}
PROCESS_ALLOWED: dict[str, str] = {
    "root": "tasks that run as root or as any other account, if the agent is root"
}
USERS = (
    "The accounts that jobs may run as if the agent is root. The account in `[drivers.process] user` "
    "is always allowed. `NAME` also allows that account's groups; any other group needs `NAME:GROUP`. "
    "`*` allows every account except root. A job must spell the account as it is listed here, by "
    "name or by number. Tasks that share an account can read each other's files and secrets, and kill "
    "each other. They can also kill any container with that uid, and read its secrets on a kernel "
    "without Landlock; many images run as `nobody`."
)
ACCOUNTS_TEXT = (
    "Tasks that specify no account run as `[drivers.process] user`. If that is empty, each task gets "
    "its own uid from this range. The uid is otherwise unused on the host and stays reserved until the "
    "task's files are deleted. The account has no name, its HOME is the task's directory, and it "
    "cannot gain privileges, for example through `sudo`.\n\n"
    "Under a root agent on Linux 5.19 or newer, Cube uses Landlock to keep every task that is not "
    "root away from other processes' memory and files. Such a task cannot mount file systems, even in "
    "a user namespace, and a debugger started with `cube exec` cannot attach to it. Without "
    "Landlock, or if `[drivers.docker] allow` includes `host_network` or `host_namespaces`, "
    "the process driver takes no new tasks unless the Docker driver is `off`, `allow` "
    "includes `root`, or the agent is `--insecure`."
)


def reference() -> str:
    lines = [
        "## Capabilities",
        "",
        "A container has these without `docker.cap_add`; all others are dropped:",
        "",
        f"{', '.join(sorted(CAPABILITIES))}.",
        "",
        'With `network_mode = "host"` or `"container:NAME"`, NET_RAW is not in the default set, so '
        'adding it needs `allow = ["cap_add"]`. A container that joins such a container through '
        '`"group:NAME"` does not get NET_RAW, even with `cap_add`.',
    ]
    for driver, words, descriptions in (
        ("docker", ALLOW_WORDS, ALLOWED),
        ("process", PROCESS_ALLOW_WORDS, PROCESS_ALLOWED),
    ):
        lines += ["", f"## [drivers.{driver}] allow", "", "| value | allows |", "|---|---|"]
        lines += [f"| `{word}` | {descriptions[word]} |" for word in words]
    default_users = ", ".join(f"`{user}`" for user in USERS_DEFAULT)
    lines += ["", "## [drivers.process] users", "", f"Default: {default_users or 'none'}. {USERS}"]
    lines += [
        "",
        "## [drivers.process] accounts",
        "",
        f"Default: `{ACCOUNTS_DEFAULT}`. {ACCOUNTS_TEXT}",
    ]
    return "\n".join(lines)
