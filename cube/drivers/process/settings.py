"""What a node's configuration says of its processes: [drivers.process], [logs]."""

from __future__ import annotations

import msgspec

from cube.drivers.process.accounts import CLAIMS
from cube.model.security.privileges import (
    ACCOUNTS_DEFAULT,
    USERS_DEFAULT,
    account_range,
    process_words,
)

CGROUP_ROOT = "/sys/fs/cgroup"
CGROUP_PARENT = "cube"


class ProcessSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Disk for output: 2 streams × log_segments × log_segment_bytes a task (and 1/8 for times)."""

    log_segment_bytes: int = 10 * 1024 * 1024
    log_segments: int = 2
    cgroup_root: str = CGROUP_ROOT
    cgroup_parent: str = CGROUP_PARENT  # a group of this name below each hierarchy's root
    allow: tuple[str, ...] = ()  # of cube.model.security.privileges.PROCESS_ALLOW_WORDS
    users: tuple[str, ...] = USERS_DEFAULT  # whom tasks may name, under an agent that is root
    user: str = ""  # of tasks that name none; empty: each has an account of its own
    accounts: tuple[int, int] = account_range(ACCOUNTS_DEFAULT)  # from which to which, for those
    claims: str = CLAIMS  # the directory in which the agents of a host agree on them
    closed: str = ""  # why no new tasks are taken; empty: they are
    files_max: int = 0  # soft limit of tasks that ask for none; 0: the agent's own
    disk_look_ms: int = 10_000  # between two looks at what a task keeps in its directory, at least
    # Between two looks for processes that were killed for want of memory.
    memory_look_ms: int = 5_000

    @property
    def words(self) -> tuple[str, ...]:
        """See process_words."""
        return process_words(self.allow, self.users, self.user)
