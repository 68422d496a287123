"""Events that describe the changes made by applying a log entry.

Events are only hints. A consumer that misses an event must read the cluster state instead.
cube.model.diagnostics.event_text lists the kinds of each topic, with their sentences.
"""

import msgspec

from cube.model.deployment import DeploymentStatus
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.lifecycle import Desired, Health, NodeStatus, TaskState


class ClusterEvent(msgspec.Struct, frozen=True, tag="cluster", tag_field="topic"):
    """A cluster-wide event, whose message says who caused it.

    `name` is the id of the affected token or key. For a `leader` event, `name` identifies the new
    leader.
    """

    kind: str
    name: str = ""
    message: str = ""


class NodeEvent(msgspec.Struct, frozen=True, tag="node", tag_field="topic"):
    """A change to a node, together with the node's resulting state.

    `eligible` means that the node accepts new tasks. `draining` means that its tasks are being
    moved to other nodes.
    """

    node_id: NodeId
    node: str
    kind: str
    status: NodeStatus
    reason: str = ""
    message: str = ""
    eligible: bool = True
    draining: bool = False


class JobEvent(msgspec.Struct, frozen=True, tag="job", tag_field="topic"):
    job_id: JobId
    job: str
    kind: str
    version: int
    run: int = 0  # cron run number, or 0 if the event is not about a run
    message: str = ""  # the decision, for autoscaled and scale_limited


class DeploymentEvent(msgspec.Struct, frozen=True, tag="deployment", tag_field="topic"):
    """A change to a deployment, together with the deployment's resulting state."""

    job_id: JobId
    job: str
    version: int
    status: DeploymentStatus
    message: str = ""


class TaskEvent(msgspec.Struct, frozen=True, tag="task", tag_field="topic", gc=False):
    """A change to a task, with the task's state afterwards.

    The kind `removed` means that the task's record was deleted from the cluster state.
    """

    task_id: TaskId
    task: str
    job_id: JobId
    job: str
    group: str
    slot: int
    node_id: NodeId
    kind: str  # placed | state | health | memory | image | desired | version | released | removed
    state: TaskState
    desired: Desired
    health: Health
    attempt: int
    reason: str = ""
    message: str = ""


class ExecEvent(msgspec.Struct, frozen=True, tag="exec", tag_field="topic"):
    """An audit event for a command that a user ran in a task. See commands.NoteExec."""

    task_id: TaskId
    task: str
    job: str
    node_id: NodeId
    kind: str  # ran | counted
    attempt: int
    actor: str
    role: str
    name: str
    remote: str
    through: str
    program: str
    arguments: int
    tty: bool
    begun_at_ms: int
    more: int
    message: str


class AuditEvent(msgspec.Struct, frozen=True, kw_only=True, tag="audit", tag_field="topic"):
    """An audit event for a successful or attempted write through the API.

    `name` is the affected object, `token` is the description of the caller's token, and `message`
    is a readable summary. See model.security.audit.
    """

    kind: str  # done | refused | unknown
    action: str
    name: str
    actor: str
    role: str
    token: str
    remote: str
    through: str
    request_id: str
    reason: str
    more: int
    message: str


class SecretEvent(msgspec.Struct, frozen=True, tag="secret", tag_field="topic"):
    """A change to a secret. The event never includes any part of the secret's value."""

    name: str
    kind: str  # set | removed
    version: int


class ConfigEvent(msgspec.Struct, frozen=True, tag="config", tag_field="topic"):
    name: str
    kind: str  # set | removed
    version: int


Event = (
    ClusterEvent
    | NodeEvent
    | JobEvent
    | DeploymentEvent
    | TaskEvent
    | ExecEvent
    | AuditEvent
    | SecretEvent
    | ConfigEvent
)
