"""Choose the working directory for `cube run -- CMD`.

The current directory is used if the whole cluster is on this machine and the task can read the
directory.
"""

import json
import os
import stat
from pathlib import Path

from cube.client.client import Client
from cube.model.parsing.addresses import is_loopback, split_address

_TCP_LISTEN = "0A"  # the LISTEN state in /proc/net/tcp
# these directories cannot be used as a job's working directory
_KERNEL_DIRECTORIES = ("/proc", "/sys", "/dev")


def run_here(client: Client, job: bytes) -> tuple[bytes, str]:
    """Set a process job's working directory to the current directory, if possible.

    Return the job and a message that says where the command will run.
    """
    tree = json.loads(job)
    (group,) = tree["groups"].values()
    if group["driver"] != "process":
        return job, ""
    addresses = [split_address(node.http_address) for node in client.nodes()]
    try:
        cwd = os.getcwd()
    except OSError:  # the current directory was deleted
        cwd = ""
    if not cwd or cwd.startswith(_KERNEL_DIRECTORIES):
        why = ""
    elif client.address.ssh:
        why = f"; {cwd} may not exist on the nodes"
    elif not all(is_loopback(host) for host, _ in addresses):
        why = f"; {cwd} may not exist on other nodes"
    elif not _may_read(cwd, {port for _, port in addresses}):
        why = f"; the account that tasks run as cannot read {cwd}"
    else:
        group["working_dir"] = cwd
        return json.dumps(tree).encode(), f"the command runs in {cwd}"
    return job, f"the command runs in its own empty directory{why}"


def _may_read(directory: str, ports: set[int]) -> bool:
    """Return True if tasks will be able to read `directory`.

    An unprivileged agent runs tasks under its own account. An agent that runs as root gives each
    task a separate account.
    """
    uid = os.geteuid()
    if uid != 0 and _listener_uids(ports) == {uid}:
        return True
    try:
        modes = [path.stat().st_mode for path in (Path(directory), *Path(directory).parents)]
    except OSError:
        return False
    return bool(modes[0] & stat.S_IROTH) and all(mode & stat.S_IXOTH for mode in modes)


def _listener_uids(ports: set[int]) -> set[int]:
    """Return the uids of the users whose programs listen on the given local ports."""
    uids: set[int] = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        try:
            lines = Path(table).read_text().splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            _, local, _, state, _, _, _, owner, *_ = line.split()
            if state == _TCP_LISTEN and int(local.rpartition(":")[2], 16) in ports:
                uids.add(int(owner))
    return uids
