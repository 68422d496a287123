"""Generate the tables in docs/drivers.md, which list the permissions that a node can grant."""

from __future__ import annotations

from cube.model.security.privileges import (
    ACCOUNTS_DEFAULT,
    ALLOW_WORDS,
    CAPABILITIES,
    PROCESS_ALLOW_WORDS,
    USERS_DEFAULT,
)

ALLOWED: dict[str, str] = {
    "bind": "mounts of directories of the host",
    "cap_add": "capabilities beyond the default ones",
    "devices": "devices of the host",
    "gpus": "GPUs",
    "host_namespaces": "`pid`, `ipc`, `uts`, `cgroup` or `userns_mode` of the host",
    "host_network": '`network_mode = "host"`',
    "network": "a network of the node by its name; with `host_network`, another container's, too",
    "privileged": "all rights of the host",
    "security_opt": "any option but `no-new-privileges`",
    "sysctls": "kernel parameters that change more than how the container itself serves",
    "volumes": "named volumes that this cluster did not make: the engine may hold them for others",
}
PROCESS_ALLOWED: dict[str, str] = {
    "root": "tasks that run as root or as any other account, if the agent is root"
}
USERS = (
    "Accounts that jobs may name, if the agent is root. The account in `[drivers.process] user` is "
    "always allowed. `NAME` also allows the groups of that account; any other group needs `NAME:GROUP`."
    " `*` allows every account except root. A job has to write an account as it is written here, by "
    "name or by number. Tasks of one account can read each other's files and secrets, and end each "
    "other. They can do the same to every container that runs with that uid; many images run as "
    "`nobody`."
)
ACCOUNTS_TEXT = (
    "Tasks that name no account run as `[drivers.process] user`. If that is empty, each task has an "
    "account of its own: a number from this range that nothing else on the host uses, until the task's "
    "files are deleted. It has no name, its HOME is the task's directory, and it cannot gain rights, "
    "for example by `sudo`."
)


def reference() -> str:
    lines = [
        "## Capabilities",
        "",
        "A container has these without `docker.cap_add`; all others are dropped:",
        "",
        f"{', '.join(sorted(CAPABILITIES))}.",
    ]
    for driver, words, descriptions in (
        ("docker", ALLOW_WORDS, ALLOWED),
        ("process", PROCESS_ALLOW_WORDS, PROCESS_ALLOWED),
    ):
        lines += ["", f"## [drivers.{driver}] allow", "", "| word | allows |", "|---|---|"]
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
