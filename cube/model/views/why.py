"""API views that explain why tasks are or are not placed."""

import msgspec


class ReasonView(msgspec.Struct, frozen=True):
    code: str
    message: str
    need: str = ""
    have: str = ""


class NodeReasons(msgspec.Struct, frozen=True):
    node_id: str
    node: str
    reasons: tuple[ReasonView, ...]


class ExplanationView(msgspec.Struct, frozen=True, kw_only=True):
    job: str
    group: str
    slots: tuple[int, ...]
    kind: str
    summary: str
    reasons: tuple[ReasonView, ...]
    nodes: tuple[NodeReasons, ...]
    suggestions: tuple[str, ...]
    since: str | None
    cause: str = ""  # the same for all explanations that share a cause


class ScaleDecisionView(msgspec.Struct, frozen=True, kw_only=True):
    """A decision about an autoscaled group. `cpu` is the tasks' use as a fraction of their reservation."""

    at: str | None
    reason: str
    before: int
    count: int
    cpu: float | None
    message: str


class ScalingView(msgspec.Struct, frozen=True, kw_only=True):
    """An autoscaled group. `decisions` holds the last change and the last decision since then."""

    group: str
    count: int
    min: int
    max: int
    summary: str
    decisions: tuple[ScaleDecisionView, ...]


class WhyView(msgspec.Struct, frozen=True):
    """The explanations for a job's status. The list is empty if all tasks are in the desired state."""

    job: str
    status: str
    explanations: tuple[ExplanationView, ...]
    index: int
    autoscaling: tuple[ScalingView, ...] = ()
