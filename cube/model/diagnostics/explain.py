"""The explanations that `cube why` shows for tasks that are unplaced or keep failing."""

import enum

import msgspec

from cube.model.ids import NodeId


class Obstacle(enum.StrEnum):
    """A code that identifies why a node cannot run a task."""

    NOT_READY = "not_ready"
    INELIGIBLE = "ineligible"
    DRAINING = "draining"
    DRIVER = "driver"
    NOT_ALLOWED = "not_allowed"
    CONSTRAINT = "constraint"
    PLATFORM = "platform"  # the image is for another architecture
    NO_NETWORK = "no_network"  # only the task network can enforce `internal` or a site's guard
    REJECTED_HERE = "rejected_here"
    MAX_PER_NODE = "max_per_node"
    CPU = "cpu"
    MEMORY = "memory"
    DISK = "disk"  # too little is unreserved
    LOW_DISK = "low_disk"  # too little is actually free
    PORT = "port"
    PORT_RANGE = "port_range"
    HELD = "held"
    KEPT = "kept"  # the free room is kept for a failover
    IN_USE = "in_use"  # a stopping task still uses a volume or directory
    SECOND_SERVER = "second_server"  # another database server runs on the task's directory
    VOLUME_ELSEWHERE = "volume_elsewhere"  # only some of the task's volumes are on this node


AWAITS_PEER = "awaits_peer"  # the code of the reason why a drain waits for a peer to be repaired


class ExplanationKind(enum.StrEnum):
    """The kind of problem that an explanation describes."""

    UNPLACED = "unplaced"  # no node can run the task
    # the task is waiting for a dependency, a delay or a rollout; nothing has failed
    WAITING = "waiting"
    FAILING = "failing"  # the task is failing or has just failed
    FLAPPING = "flapping"  # the task is running but has failed recently
    MEMORY = "memory"  # the task is running, but some of its processes were OOM-killed
    STOPPED = "stopped"  # the task was stopped on request
    # the tasks are running but unreachable from other tasks; the explanation lists no slots
    NETWORK = "network"
    REFUSED = "refused"  # the egress rules refused a connection, which may be harmless
    SHARED_HOST = "shared_host"  # peers run on one node; the explanation lists no slots
    CERTIFICATE = "certificate"  # the TLS certificate for an ingress site is overdue
    # The job is in its desired state, but only because its newest version failed and was rolled
    # back. The explanation lists no slots.
    ROLLED_BACK = "rolled_back"


class Reason(msgspec.Struct, frozen=True):
    """One cause of a problem.

    `need` describes what the task requires and `have` what is available, both for display. For a
    node, `code` is an Obstacle. For a task, it is the driver's error code. Other codes include
    depends_on, backoff, avoided and volume.
    """

    code: str
    message: str
    need: str = ""
    have: str = ""


class NodeExplanation(msgspec.Struct, frozen=True):
    """The reasons why one node cannot run a task.

    If there are no reasons, the node is able to run the task.
    """

    node_id: NodeId
    node: str
    reasons: tuple[Reason, ...]


class Explanation(msgspec.Struct, frozen=True):
    """An explanation for the slots of one group that share a cause.

    `since_ms` is 0 if unknown. `suggestions` lists the smallest changes that would help, best
    first.
    """

    job: str
    group: str
    slots: tuple[int, ...]
    kind: ExplanationKind
    summary: str
    reasons: tuple[Reason, ...] = ()  # reasons that are not specific to a node
    nodes: tuple[NodeExplanation, ...] = ()
    suggestions: tuple[str, ...] = ()
    since_ms: int = 0
    cause: str = ""  # says why without naming the tasks, so that several groups can share it
    is_permanent: bool = False  # nothing that a leader could do would help

    @property
    def needs_quorum(self) -> bool:
        """Return True if this says what a leader will do next, so that a lost quorum hides it."""
        is_pending = self.kind in (ExplanationKind.WAITING, ExplanationKind.UNPLACED)
        return is_pending and not self.is_permanent
