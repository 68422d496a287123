"""The directory of `cube run -- CMD`: this one, where the whole cluster is on this machine and the task may
read it."""

from __future__ import annotations

import json
import os
import stat
from pathlib import Path

from cube.client.client import Client
from cube.model.parsing.addresses import is_loopback, split_address

_LISTENS = "0A"  # in /proc/net/tcp
_KERNELS = ("/proc", "/sys", "/dev")  # a job cannot name these


def run_here(client: Client, job: bytes) -> tuple[bytes, str]:
    """The job, a process made from the command line, with its directory; and a sentence that says which."""
    tree = json.loads(job)
    (group,) = tree["groups"].values()
    if group["driver"] != "process":
        return job, ""
    places = [split_address(node.http_address) for node in client.nodes()]
    try:
        here = os.getcwd()
    except OSError:  # it was deleted
        here = ""
    if not here or here.startswith(_KERNELS):
        why = ""
    elif not all(is_loopback(host) for host, _ in places):
        why = f"; {here} may not exist on other nodes"
    elif not _may_read(here, {port for _, port in places}):
        why = f"; the account that tasks run as cannot read {here}"
    else:
        group["working_dir"] = here
        return json.dumps(tree).encode(), f"the command runs in {here}"
    return job, f"the command runs in an empty directory of its own{why}"


def _may_read(directory: str, ports: set[int]) -> bool:
    """An ordinary user's agents run tasks as that user; those of root give each an account of its own."""
    me = os.geteuid()
    if me != 0 and _owners(ports) == {me}:
        return True
    try:
        modes = [path.stat().st_mode for path in (Path(directory), *Path(directory).parents)]
    except OSError:
        return False
    return bool(modes[0] & stat.S_IROTH) and all(mode & stat.S_IXOTH for mode in modes)


def _owners(ports: set[int]) -> set[int]:
    """Ids of the users whose programs listen on these ports of this machine."""
    found: set[int] = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        try:
            lines = Path(table).read_text().splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            _, local, _, state, _, _, _, owner, *_ = line.split()
            if state == _LISTENS and int(local.rpartition(":")[2], 16) in ports:
                found.add(int(owner))
    return found
