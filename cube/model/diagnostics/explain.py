"""Why a task is not placed or keeps failing: what `cube why` shows."""

from __future__ import annotations

import enum

import msgspec

from cube.model.ids import NodeId


class Obstacle(enum.StrEnum):
    """What keeps a node from taking a task: the codes of a node's reasons."""

    NOT_READY = "not_ready"
    INELIGIBLE = "ineligible"
    DRAINING = "draining"
    DRIVER = "driver"
    NOT_ALLOWED = "not_allowed"
    CONSTRAINT = "constraint"
    REJECTED_HERE = "rejected_here"
    MAX_PER_NODE = "max_per_node"
    CPU = "cpu"
    MEMORY = "memory"
    DISK = "disk"
    PORT = "port"
    PORT_RANGE = "port_range"
    HELD = "held"
    IN_USE = "in_use"  # a volume or directory, by a task that is to end


class ExplanationKind(enum.StrEnum):
    """What an explanation is about."""

    UNPLACED = "unplaced"  # no node fits
    WAITING = "waiting"  # for a dependency, a delay, a rollout: nothing has failed
    FAILING = "failing"  # it fails, or has just failed
    FLAPPING = "flapping"  # it runs now, and has failed lately
    MEMORY = "memory"  # it runs, and processes of it are killed for want of it
    STOPPED = "stopped"  # on request
    NETWORK = "network"  # it runs, and others do not reach it; no slots
    CERTIFICATE = "certificate"  # that of a site is late
    # The job is as it is wanted, because its newest version failed; no slots.
    ROLLED_BACK = "rolled_back"


class Reason(msgspec.Struct, frozen=True):
    """`code`: of a node, an Obstacle; of a task, what its driver says; depends_on, backoff, avoided,
    volume, … `need` and `have` are for people."""

    code: str
    message: str
    need: str = ""
    have: str = ""


class NodeExplanation(msgspec.Struct, frozen=True):
    """No reasons: the node would take it."""

    node_id: NodeId
    node: str
    reasons: tuple[Reason, ...]


class Explanation(msgspec.Struct, frozen=True):
    """About the slots of one group that share a cause. `since_ms` 0: unknown. `suggestions`: smallest
    changes that would help, best first."""

    job: str
    group: str
    slots: tuple[int, ...]
    kind: ExplanationKind
    summary: str
    reasons: tuple[Reason, ...] = ()  # not tied to a node
    nodes: tuple[NodeExplanation, ...] = ()
    suggestions: tuple[str, ...] = ()
    since_ms: int = 0
