"""The problems that need an operator's attention, and their wording.

cube.api.attention finds them. Every report shows them through `describe`.
"""

from __future__ import annotations

import enum
from typing import Literal, assert_never

import msgspec

from cube.model.units import plural

DETAIL_CHARS_MAX = 500


class FindingCode(enum.StrEnum):
    """The kind of a finding, most urgent first. Each comment names the finding's subject."""

    NO_QUORUM = "no_quorum"  # the node that has no contact with a leader
    NODE_DOWN = "node_down"  # the node
    NODE_SILENT = "node_silent"  # the node
    FAILOVER_POSSIBLE = "failover_possible"  # the volume; `name` is set if a failover has begun
    FAILED_OVER = "failed_over"  # the volume; `name` is its id, and `number` 1 if lossless
    SITE_DOWN = "site_down"  # the job; `name` is the first of `number` host names
    SITE_FAILING = "site_failing"  # the job; `name` lists the sites
    FLOATING_ADDRESS = "floating_address"  # the address; `name` is the only node that can hold it
    ENGINE_DOWN = "engine_down"  # the node
    DISK_FULL = "disk_full"  # the node
    TASKS_DOWN = "tasks_down"  # the job; no other code explains why its tasks do not serve
    TASKS_FAILING = "tasks_failing"  # the job
    JOB_FAILED = "job_failed"  # the job
    ROLLOUT_FAILED = "rollout_failed"  # the job; `number` is the version
    ROLLOUT_PAUSED = "rollout_paused"  # the job; `number` is the version
    RUN_FAILED = "run_failed"  # the cron job; `number` is the run
    RUN_STUCK = "run_stuck"  # the cron job; `number` is the run
    TASKS_UNPLACED = "tasks_unplaced"  # the job
    TASKS_UNHEALTHY = "tasks_unhealthy"  # the job
    TASKS_WAITING = "tasks_waiting"  # the job
    OUT_OF_MEMORY = "out_of_memory"  # the job
    STANDBY_BEHIND = "standby_behind"  # the volume; `number` is 1 if a database is not in sync
    BACKUP_FAILED = "backup_failed"  # the volume
    BACKUP_LATE = "backup_late"  # the volume
    SITE_AT_RISK = "site_at_risk"  # as for SITE_DOWN
    DNS_FAILED = "dns_failed"  # the zone or provider; `name` lists some of `number` host names
    DNS_FOREIGN = "dns_foreign"  # the zone, with `name` as a command's arguments
    CERTIFICATE = "certificate"  # the host name
    WARNING = "warning"  # the Topic, or the `problem` of a finding that it stands in for
    AWAITS_PROMOTION = "awaits_promotion"  # the job; `number` is the version
    SITE_ON_ONE_NODE = "site_on_one_node"  # as for SITE_DOWN


class Topic(enum.StrEnum):
    """The subject of a warning, which is a finding that an agent has already put into words."""

    LOG = "log"
    VOTERS = "voters"
    MASS_FAILURE = "mass_failure"
    IMAGE_SPACE = "image_space"
    RESTARTS = "restarts"
    STATE_COPIES = "state_copies"
    LOST_VOLUMES = "lost_volumes"
    EMPTIED_VOLUMES = "emptied_volumes"
    STANDBYS = "standbys"
    VOLUME_BACKUPS = "volume_backups"
    DRIVERS = "drivers"
    NETWORK = "network"
    PORTS = "ports"  # recorded only by release 0.3.0
    CA_ROTATION = "ca_rotation"
    JOIN_TOKENS = "join_tokens"
    ENROLMENTS = "enrolments"
    CLOCKS = "clocks"
    RELEASES = "releases"
    AGENTS = "agents"
    CLUSTER_BACKUPS = "cluster_backups"
    HISTORY = "history"
    NOTIFICATIONS = "notifications"


class Finding(msgspec.Struct, frozen=True):
    """One problem.

    `name` is the task if exactly one task is affected, the job that serves a host name, or the jobs
    that a node's failure affects. `number` counts tasks unless FindingCode says otherwise. `detail`
    quotes the cause as it was reported.

    The other fields decide when the problem is announced. `is_implied` means that a node's failure
    explains it, and `is_expected` that planned work does; neither needs a message. `is_outage` means
    that clients cannot use a service. `since_ms` is when it began, or 0 if the state does not say.
    """

    code: FindingCode
    subject: str
    name: str = ""
    number: int = 0
    detail: str = ""
    is_implied: bool = False
    is_expected: bool = False
    is_outage: bool = False
    since_ms: int = 0

    @property
    def problem(self) -> str:
        """Return an id that stays the same while the problem lasts, even if its cause changes."""
        if self.code in _TASK_VERBS or self.code is FindingCode.JOB_FAILED:
            return f"tasks/{self.subject}"
        if self.code is FindingCode.WARNING:
            subject = self.subject.partition("#")[0]
            return subject if "/" in subject else f"warning/{subject}"
        return self.key

    @property
    def key(self) -> str:
        """Return the id under which the state records an announcement. It must never change."""
        version = f".v{self.number}" if self.code is FindingCode.ROLLOUT_FAILED else ""
        if self.code is FindingCode.TASKS_DOWN:
            version = f"#{self.number}"
        if self.code is FindingCode.FAILED_OVER:
            version = f".{self.name}"
        return f"{_FAMILIES.get(self.code, self.code.value)}/{self.subject}{version}"


_FAMILIES = {
    FindingCode.NODE_DOWN: "node",
    FindingCode.NODE_SILENT: "node",
    FindingCode.TASKS_FAILING: "failing",
    FindingCode.JOB_FAILED: "failing",
    FindingCode.TASKS_UNPLACED: "pending",
    FindingCode.TASKS_WAITING: "pending",
    FindingCode.BACKUP_FAILED: "backup",
    FindingCode.BACKUP_LATE: "backup",
}
_TASK_VERBS = {
    FindingCode.TASKS_DOWN: ("is not serving", "are not serving"),
    FindingCode.TASKS_FAILING: ("keeps failing", "keep failing"),
    FindingCode.TASKS_UNPLACED: ("cannot be placed", "cannot be placed"),
    FindingCode.TASKS_UNHEALTHY: ("is unhealthy", "are unhealthy"),
    FindingCode.TASKS_WAITING: ("is waiting to start", "are waiting to start"),
}
_SITE_TARGETS = {
    FindingCode.SITE_DOWN: "a node that is down",
    FindingCode.SITE_AT_RISK: "a node that is out of service",
    FindingCode.SITE_ON_ONE_NODE: "only one node",
}
_STANDBY_TEXTS = {
    # This names no node: a failover resolves it, and "resolved: n1 is down" would then be false.
    FindingCode.FAILOVER_POSSIBLE: ("volume {} is unavailable", "cube volume failover {}"),
    FindingCode.FAILED_OVER: ("volume {} failed over", "cube volume ack {}"),
    FindingCode.STANDBY_BEHIND: ("the standby of volume {} has a problem", "cube volume ls"),
}


class Description(msgspec.Struct, frozen=True):
    """A problem's summary and cause, with a suggested command and a dashboard page."""

    summary: str
    detail: str
    command: str
    page: str


def describe(finding: Finding) -> Description:
    """Put a finding into words."""
    subject, number, detail = finding.subject, finding.number, finding.detail
    node = f"cube node show {subject}", f"nodes/{subject}"
    job = f"cube why {subject}", f"jobs/{subject}"
    match finding.code:
        case FindingCode.NO_QUORUM:
            summary = f"no quorum, as seen from {subject}"
            return Description(summary, detail, "cube status", "cluster")
        case FindingCode.NODE_DOWN:
            why = detail or "its tasks are rescheduled on other nodes, unless they use its volumes"
            jobs = f"this takes down {finding.name}; " if finding.name else ""
            return Description(f"{subject} is down", jobs + why, *node)
        case FindingCode.ENGINE_DOWN:
            jobs = f"; this affects {finding.name}" if finding.name else ""
            return Description(f"{subject} cannot run tasks", detail + jobs, *node)
        case FindingCode.NODE_SILENT:
            why = detail or "if this persists, its tasks will be rescheduled on other nodes"
            return Description(f"{subject} is not responding", why, *node)
        case FindingCode.DISK_FULL:
            summary = f"the disk on {subject} is nearly full"
            return Description(summary, detail, f"cube node gc {subject}", node[1])
        case (
            FindingCode.TASKS_DOWN
            | FindingCode.TASKS_FAILING
            | FindingCode.TASKS_UNPLACED
            | FindingCode.TASKS_UNHEALTHY
            | FindingCode.TASKS_WAITING
        ):
            one, many = _TASK_VERBS[finding.code]
            task = finding.name or f"1 task of {subject}"
            who = f"{task} {one}" if number == 1 else f"{number} tasks of {subject} {many}"
            if finding.code is FindingCode.TASKS_UNHEALTHY:
                return Description(who, detail, f"cube logs {finding.name or subject}", job[1])
            return Description(who, detail, *job)
        case FindingCode.OUT_OF_MEMORY:
            return Description(f"{finding.name or subject} ran out of memory", detail, *job)
        case FindingCode.RUN_STUCK:
            summary = f"run {number} of {subject} has not finished"
            return Description(summary, detail, f"cube logs {subject}", job[1])
        case FindingCode.JOB_FAILED:
            return Description(f"{subject} failed", detail, *job)
        case FindingCode.ROLLOUT_FAILED | FindingCode.ROLLOUT_PAUSED:
            state = "failed" if finding.code is FindingCode.ROLLOUT_FAILED else "is paused"
            logs = f"cube logs {subject} --version {number}"
            return Description(f"{subject} v{number} {state}", detail, logs, job[1])
        case FindingCode.RUN_FAILED:
            summary = f"run {number} of {subject} failed"
            return Description(summary, detail, f"cube logs {subject}", job[1])
        case FindingCode.BACKUP_FAILED | FindingCode.BACKUP_LATE:
            state = "is late" if finding.code is FindingCode.BACKUP_LATE else "failed"
            summary = f"the backup of volume {subject} {state}"
            return Description(summary, detail, f"cube volume backup {subject}", "volumes")
        case FindingCode.FAILOVER_POSSIBLE | FindingCode.FAILED_OVER | FindingCode.STANDBY_BEHIND:
            summary, command = (text.format(subject) for text in _STANDBY_TEXTS[finding.code])
            has_begun = finding.code is FindingCode.FAILOVER_POSSIBLE and finding.name
            if has_begun or (finding.code is FindingCode.FAILED_OVER and number):
                command = f"cube volume history {subject}"
            elif finding.code is FindingCode.STANDBY_BEHIND and number:
                summary = f"the standby of the database in volume {subject} is not in sync"
            return Description(summary, detail, command, "volumes")
        case FindingCode.WARNING:
            summary, _, rest = detail.partition("; ")
            return Description(summary, rest, "cube status", "cluster")
        case FindingCode.AWAITS_PROMOTION:
            promote = f"cube deployment promote {subject}.v{number}"
            return Description(f"{subject} v{number} awaits promotion", detail, promote, job[1])
        case _:
            return _describe_reach(finding, finding.code)


_ReachCode = Literal[
    FindingCode.FLOATING_ADDRESS,
    FindingCode.SITE_DOWN,
    FindingCode.SITE_FAILING,
    FindingCode.SITE_AT_RISK,
    FindingCode.SITE_ON_ONE_NODE,
    FindingCode.DNS_FAILED,
    FindingCode.DNS_FOREIGN,
    FindingCode.CERTIFICATE,
]


def _describe_reach(finding: Finding, code: _ReachCode) -> Description:
    """Describe a problem that can keep visitors from reaching a site."""
    subject, number, detail = finding.subject, finding.number, finding.detail
    match code:
        case FindingCode.FLOATING_ADDRESS:
            who = f"only {finding.name}" if finding.name else "no node"
            summary = f"{who} can hold the floating address {subject}"
            return Description(summary, detail, "cube cluster settings", "cluster")
        case FindingCode.SITE_DOWN | FindingCode.SITE_AT_RISK | FindingCode.SITE_ON_ONE_NODE:
            verb = f"and {plural(number - 1, 'other name')} point" if number > 1 else "points"
            summary = f"{finding.name} {verb} to {_SITE_TARGETS[code]}"
            return Description(summary, detail, f"cube why {subject}", f"jobs/{subject}")
        case FindingCode.SITE_FAILING:
            summary = f"all requests for {finding.name} fail"
            return Description(summary, detail, f"cube logs {subject}", f"jobs/{subject}")
        case FindingCode.DNS_FAILED:
            summary = f"the DNS records of {finding.name} cannot be updated"
            return Description(summary, detail, "cube dns ls", "cluster")
        case FindingCode.DNS_FOREIGN:
            verb = "have" if number > 1 else "has"
            summary = f"{detail} {verb} DNS records that Cube does not manage"
            why = "they will not change when a node fails"
            return Description(summary, why, f"cube dns take-over {finding.name}", "cluster")
        case FindingCode.CERTIFICATE:
            summary = f"cannot get a new certificate for {subject}"
            return Description(summary, detail, f"cube why {finding.name}", f"jobs/{finding.name}")
        case _:
            assert_never(code)
