"""API views of the forecast of a host's loss. See cube.model.views for the conventions."""

import msgspec

STAYS_UP, COMES_BACK, STAYS_DOWN = OUTCOMES = ("stays_up", "comes_back", "stays_down")  # best first


class GroupForecastView(msgspec.Struct, frozen=True, kw_only=True):
    """The fate of a group after the loss of a host.

    `outcome` is stays_up if at least one task keeps serving, and otherwise comes_back or stays_down.
    `back_after_ms` estimates the outage of a group that comes back. If its volumes fail over, the
    writes of the last `loses_ms` are lost; that is null if no volume fails over. `reason` explains
    the outcome, and `fix` says how to improve it. A group that `is_down_already` stays down
    whichever host dies.
    """

    group: str
    outcome: str
    back_after_ms: int = 0
    loses_ms: int | None = None
    reason: str = ""
    fix: str = ""
    is_down_already: bool = False


class SharedHostView(msgspec.Struct, frozen=True, kw_only=True):
    """Several peers on one host. If they are a majority, a quorum stops when the host dies."""

    reason: str
    fix: str
    is_majority: bool


class SiteForecastView(msgspec.Struct, frozen=True):
    """A site's host name that keeps leading to the lost host. If it `is_down`, it leads nowhere else.

    If it `is_unknown`, Cube cannot tell where it leads.
    """

    name: str
    is_down: bool
    reason: str
    fix: str = ""
    is_unknown: bool = False


class JobForecastView(msgspec.Struct, frozen=True, kw_only=True):
    """The fate of a job after the loss of a host. `outcome` is the worst outcome of its groups."""

    job: str
    outcome: str
    groups: tuple[GroupForecastView, ...]
    services: dict[str, str] = {}  # each group's name in the compose file, where it differs
    peers: tuple[SharedHostView, ...] = ()
    sites: tuple[SiteForecastView, ...] = ()

    @property
    def loses_majority(self) -> bool:
        return any(one.is_majority for one in self.peers)

    @property
    def survives(self) -> bool:
        loses_site = any(one.is_down or one.is_unknown for one in self.sites)
        return not (self.outcome == STAYS_DOWN or self.loses_majority or loses_site)


class HostForecastView(msgspec.Struct, frozen=True, kw_only=True):
    """The effects of losing one host, on every job that is meant to be running.

    Unless the cluster `keeps_quorum`, nothing is replaced, and `quorum_fix` says how to avoid that.
    """

    node: str
    keeps_quorum: bool
    jobs: tuple[JobForecastView, ...]
    quorum_fix: str = ""


class ProjectView(msgspec.Struct, frozen=True):
    """The verdict on a job's data. It `is_protected` if all of it fails over, and needs no `fix`.

    For a protected job, `brief` is the verdict without the details of what it could lose.
    """

    job: str
    is_protected: bool
    verdict: str
    fix: str = ""
    brief: str = ""

    @property
    def verdict_with_fix(self) -> str:
        return f"{self.verdict}; fix: {self.fix}" if self.fix else self.verdict


class ForecastView(msgspec.Struct, frozen=True, kw_only=True):
    """The effects of losing any one host. `verdict` sums them up in one line.

    `survives` is true if every host and site was checked, and no job would stay down, or lose a site or a
    majority of its peers. `unchecked` names the hosts that would have taken too long to check.
    `projects` has a verdict on each job that keeps data.
    """

    survives: bool
    verdict: str
    hosts: tuple[HostForecastView, ...]
    unchecked: tuple[str, ...] = ()
    projects: tuple[ProjectView, ...] = ()
    index: int


class JobRisksView(msgspec.Struct, frozen=True):
    """Some hosts without which a job would stay down, and the verdict on its data if it has any.

    Both are left empty in a large cluster.
    """

    hosts: tuple[HostForecastView, ...]
    projects: tuple[ProjectView, ...] = ()


class AbsentView(msgspec.Struct, frozen=True):
    """The images and host paths that jobs use, and that a node does not have."""

    items: tuple[str, ...]
