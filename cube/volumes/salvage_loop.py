"""Count and salvage the files that failovers of this node's volumes have left on other nodes.

A salvage is not an operation in the log, because it must never delay a round or a failover. It only
adds and renames whole files, so it can break off at any point and be repeated.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from cube.data.protection.failovers import is_gone
from cube.data.recovery.abandoned_copies import AbandonedCopy, abandoned_copies, find_unsalvaged
from cube.model.backoff import doubling_ms
from cube.model.errors import OutcomeUnknown, Unavailable, VolumeFailed
from cube.model.storage.operations import FailureCode, SetAsideCopy
from cube.model.storage.requests import OperationKind
from cube.model.storage.standbys import RecordSalvage
from cube.model.views.volumes import LeftOutFiles, SalvageView
from cube.volumes.context import NodeContext
from cube.volumes.core.salvage import Selection
from cube.volumes.operation_loop import failing_alone

POLL_S = 2.0
RETRY_MS = 5_000
RETRY_MS_MAX = 3_600_000
PATHS_SHOWN_MAX = 1_000
LEFT_OUT_SHOWN_MAX = 100  # for each reason

_log = logging.getLogger(__name__)


class SalvageLoop:
    """A loop that counts a copy's files when its node returns. `transfer` is Transfers.salvage."""

    def __init__(
        self, node: NodeContext, *, transfer: Callable[[AbandonedCopy, bool], Awaitable[Selection]]
    ) -> None:
        self._node = node
        self._transfer = transfer
        self._busy = asyncio.Lock()

    async def run(self) -> None:
        tasks: dict[SetAsideCopy, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                state = self._node.state
                due = {copy.old: copy for copy in abandoned_copies(state) if self._is_due(copy)}
                for old in tasks.keys() - due.keys():
                    tasks.pop(old).cancel()
                for old in due.keys() - tasks.keys():
                    tasks[old] = group.create_task(self._count(due[old]))
                await asyncio.sleep(POLL_S)
                await self._node.states.changed(state.index)

    def _is_due(self, copy: AbandonedCopy) -> bool:
        if copy.status.files is not None or copy.current.node_id != self._node.id:
            return False
        state = self._node.state
        node_id = copy.old.node_id
        is_back = not is_gone(state, node_id) and not state.nodes[node_id].engine_down_at_ms
        return is_back and not self._is_unsettled(copy)

    async def _count(self, copy: AbandonedCopy) -> None:
        failures = 0
        while True:
            try:
                await self.salvage(copy.old, is_dry_run=True)
                return
            except (VolumeFailed, Unavailable, OutcomeUnknown) as error:
                _log.info("abandoned_files_not_counted name=%s cause=%s", copy.old.name, error)
            failures += 1
            await asyncio.sleep(doubling_ms(failures, RETRY_MS, RETRY_MS_MAX) / 1000)

    async def salvage(self, old: SetAsideCopy, *, is_dry_run: bool) -> SalvageView:
        """Implement LocalVolumes.salvage."""
        async with self._busy:
            copy = find_unsalvaged(self._node.state, old.node_id, old.engine_name)
            if copy is None:  # another request has salvaged it meanwhile
                return SalvageView()
            self._check(copy)
            with failing_alone(old.engine_name):
                selection = await self._transfer(copy, is_dry_run)
            self._check(copy)  # the files may have missed a move's last pass
            count = len(selection.files)
            if not is_dry_run or count != copy.status.files:
                record = RecordSalvage(old.node_id, old.engine_name, count, is_done=not is_dry_run)
                await self._node.propose(record)
        added = sorted(set(selection.files) - set(selection.partial))
        return SalvageView(
            count=count,
            size_bytes=selection.size_bytes,
            paths=_printable(added[:PATHS_SHOWN_MAX]),
            replaced_count=len(selection.partial),
            replaced_paths=_printable(selection.partial[:PATHS_SHOWN_MAX]),
            left_out=tuple(
                LeftOutFiles(reason.value, len(paths), _printable(paths[:LEFT_OUT_SHOWN_MAX]))
                for reason, paths in selection.left_out.items()
            ),
        )

    def _check(self, copy: AbandonedCopy) -> None:
        if self._is_unsettled(copy):
            detail = "the volume is being moved or replaced, or its data is missing"
            raise VolumeFailed(FailureCode.TRANSFER, detail)

    def _is_unsettled(self, copy: AbandonedCopy) -> bool:
        storage = self._node.state.storage
        data = storage.data_of(self._node.id, copy.old.name)
        if data.is_missing or data.copy_id != copy.current.copy_id:
            return True
        others = (one for one in storage.active() if one.request.kind is not OperationKind.BACKUP)
        return any(operation.uses(self._node.id, data.name) for operation in others)


def _printable(paths: list[bytes]) -> tuple[str, ...]:
    texts = (path.decode(errors="backslashreplace") for path in paths)
    return tuple(text if text.isprintable() else repr(text) for text in texts)
