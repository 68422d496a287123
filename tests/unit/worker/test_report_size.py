"""Tests that a batch of task reports fits in the log."""

from __future__ import annotations

from cube.model import commands as c
from cube.model.cluster import MESSAGE_CHARS_MAX
from cube.model.encoding import codec
from cube.model.ids import NodeId, TaskId
from cube.model.lifecycle import TaskState
from cube.ports.log import ENTRY_BYTES_MAX


def test_full_batch_with_the_longest_messages_fits_in_one_entry() -> None:
    text = "\N{COLLISION SYMBOL}" * MESSAGE_CHARS_MAX
    report = c.TaskReport(
        TaskId("t" * 36), 1, TaskState.FAILED, handle="h" * 64, message=text, cause=text
    )
    batch = c.ReportTasks(NodeId("n1"), (report,) * c.REPORTS_MAX)
    assert len(codec.encode_part(batch)) < ENTRY_BYTES_MAX
