"""Collect an agent's metrics and audit records."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from cube.api.recorded_metrics import Election, RecordedMetrics
from cube.cluster.audit_notes import AuditNotes
from cube.cluster.proposer import Proposer
from cube.cluster.state_feed import StateFeed
from cube.model.commands import ReportTasks
from cube.model.ids import NodeId
from cube.ports.clock import Clock
from cube.ports.log import LogStatus
from cube.worker.exec_audit import ExecAudit


class NodeTelemetry:
    """The metrics and audit recorders of one node.

    `execs` audits exec sessions. `writes` audits API writes that do not go through the log.
    """

    def __init__(
        self, node_id: NodeId, clock: Clock, feed: StateFeed, new_id: Callable[[], str]
    ) -> None:
        """Create the recorders. `clock` must report cluster time."""
        self._clock = clock
        self._feed = feed
        self.measures = RecordedMetrics()
        self.execs = ExecAudit(clock, new_id)
        self.writes = AuditNotes(node_id, clock, new_id)

    def loops(self, proposer: Proposer) -> dict[str, Coroutine[Any, Any, None]]:
        return {
            "exec_audit": self.execs.run(proposer.propose),
            "audit": self.writes.run(proposer.propose),
        }

    def on_log_status(self, status: LogStatus) -> None:
        if status.leader is not None:
            self.measures.record_leader(Election(status.leader, status.term), self._clock.now_ms())

    def reporting(self, proposer: Proposer) -> Callable[[ReportTasks], Awaitable[None]]:
        """Return a function that proposes task reports and counts the resulting state changes."""

        async def propose(reports: ReportTasks) -> None:
            before = self._feed.state.tasks
            await proposer.propose(reports, actor="node")
            after = self._feed.state.tasks
            for report in reports.reports:
                old = before.get(report.task_id)
                new = after.get(report.task_id)
                if old is not None and new is not None:
                    self.measures.reported(old, new)

        return propose
