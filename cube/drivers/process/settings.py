"""Process driver settings, from [drivers.process] and [logs] in the node configuration."""

import msgspec

from cube.drivers.process.accounts import CLAIMS
from cube.model.security.privileges import (
    ACCOUNTS_DEFAULT,
    USERS_DEFAULT,
    account_range,
    allowed_process_privileges,
)

CGROUP_ROOT = "/sys/fs/cgroup"
CGROUP_PARENT = "cube"


class ProcessSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings of the process driver.

    Each task's logs use up to 2 streams × log_segments × log_segment_bytes of disk, plus 1/8 for
    timestamps.
    """

    log_segment_bytes: int = 10 * 1024 * 1024
    log_segments: int = 2
    cgroup_root: str = CGROUP_ROOT
    # parent of the tasks' cgroups, relative to the root of each hierarchy
    cgroup_parent: str = CGROUP_PARENT
    # Privileges that tasks may request. The valid values are in
    # cube.model.security.privileges.PROCESS_ALLOW_WORDS.
    allow: tuple[str, ...] = ()
    # user accounts that tasks may ask to run as, if the agent runs as root
    users: tuple[str, ...] = USERS_DEFAULT
    user: str = ""  # user that tasks run as by default; if empty, each task gets its own account
    # first and last uid of per-task accounts
    accounts: tuple[int, int] = account_range(ACCOUNTS_DEFAULT)
    claims: str = CLAIMS  # directory where the agents on a host reserve per-task uids
    closed: str = ""  # reason for rejecting new tasks; empty if they are accepted
    # Like `closed`, a reason for rejecting new tasks. This one is ignored while `allow` includes
    # root. Reloading the configuration can change `allow`.
    closed_unless_root: str = ""
    # default soft limit on open files; 0 means that tasks inherit the agent's limit
    files_max: int = 0
    disk_check_ms: int = 10_000  # minimum interval between checks of a task's disk usage
    # Interval between checks for OOM-killed processes.
    memory_check_ms: int = 5_000

    @property
    def why_closed(self) -> str:
        """Return the reason for rejecting new tasks, or "" if they are accepted."""
        return self.closed or ("" if "root" in self.allow else self.closed_unless_root)

    @property
    def words(self) -> tuple[str, ...]:
        """Return the privileges that this node grants to tasks (see `allowed_process_privileges`)."""
        return allowed_process_privileges(self.allow, self.users, self.user)
