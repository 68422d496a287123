"""The API's summary of each project, with which `cube status` and the overview begin."""

import msgspec


class ProjectSummary(msgspec.Struct, frozen=True, kw_only=True):
    """One job's state, version, protection and backup.

    - `state`: `up`, `starting`, `degraded`, `unreachable` or `down` for a job that should be
      serving, and otherwise the job's status. During a rollout, `, deploying` follows `up` or
      `down`. Without a leader, it is `unknown`.
    - `is_short`: true if `state` says that it does not serve as it should, even if that is expected.
    - `services_up`: the services with nothing missing. A finished migration is one of them.
    - `data`: `protected`, `second copy under way`, `not protected` or `unknown`; empty if it
      keeps no data, and `no failover` with `max_loss` on one host. While a host is down, also
      `failing over`, `unavailable`, or `on two hosts` if there is a current standby but too few
      hosts are left for another failover.
    - `change`: how the version differs from the one before.
    - `copied_at`: the instant of its oldest standby, unless all of them are in sync.
    - `backup`: `ok`, `late`, `failing` or `none`; empty if it keeps no data.
    - `backup_at`: the oldest of its volumes' last backups.
    - `restore_test`: when its backup was last tested, or why not; empty if it gets no tests.
    - `preview_of`: the project that it is a preview of, if any.
    - `is_minor`: true for such a preview, and for Cube's own proxy while that serves.
    """

    name: str
    state: str
    services: int
    services_up: int
    version: int
    commit: str
    change: str
    is_rollback: bool
    deployed_at: str | None
    data: str
    copied_at: str | None
    backup: str
    backup_at: str | None
    preview_of: str
    is_minor: bool
    restore_test: str = ""
    is_short: bool = False


class SummaryView(msgspec.Struct, frozen=True):
    """The summaries of all jobs, sorted by name.

    `risks` says what the loss of a host would take down, and whether backups are off. It is empty
    while a host is down.
    """

    projects: tuple[ProjectSummary, ...]
    risks: tuple[str, ...]
    index: int
