"""The client's methods for moving, backing up and restoring volumes.

A `volume` argument is `NAME` or `NAME@NODE`.
"""

import contextlib
import http.client
from collections.abc import Iterator
from http import HTTPStatus
from urllib.parse import quote

from cube.client.base import BaseClient, given
from cube.client.errors import BadAnswer
from cube.client.transport import ANSWER_BYTES_MAX, Answer, Request, problem_of
from cube.model.storage.operations import ARCHIVE_TYPE, SIZE_HEADER
from cube.model.units import whole_number
from cube.model.views.answers import Page
from cube.model.views.volumes import (
    AbandonedCopies,
    Acknowledged,
    FailoverPlan,
    MovePlan,
    OperationView,
    ReplacePlan,
    RestorePlan,
    SalvageView,
    SetAsideView,
    VerificationView,
    VolumeHistory,
    VolumeSpace,
)

CHUNK_BYTES = 256 << 10
ARCHIVE_TIMEOUT_S = 3600.0  # a node copies the whole volume before it sends the first byte


def _volume(volume: str, action: str) -> str:
    return f"/v1/volumes/{quote(volume, safe='@')}/{action}"


def _operation(id_: str, rest: str = "") -> str:
    return f"/v1/volume-operations/{quote(id_, safe='')}{rest}"


class VolumeClient(BaseClient):
    """The methods of `Client` that move, back up and restore volumes."""

    def volume_space(self, node: str) -> VolumeSpace:
        """Measure a node's volumes, which can take several seconds."""
        return self._get(f"/v1/nodes/{quote(node, safe='')}/volume-space", VolumeSpace)

    def set_aside_volumes(self) -> list[SetAsideView]:
        return self._all("/v1/volumes/set-aside", Page[SetAsideView])

    def volume_history(self, volume: str) -> VolumeHistory:
        return self._get(_volume(volume, "history"), VolumeHistory)

    def plan_move(self, volume: str, node: str) -> MovePlan:
        return self._get(_volume(volume, "move"), MovePlan, {"node": node})

    def move_volume(self, volume: str, node: str) -> OperationView:
        return self._write_json("POST", _volume(volume, "move"), OperationView, {"node": node})

    def back_up_volume(self, volume: str) -> OperationView:
        return self._write("POST", _volume(volume, "backup"), OperationView)

    def verify_project(self, project: str) -> VerificationView:
        return self._write("POST", _volume(project, "verify"), VerificationView)

    def verification(self, project: str) -> VerificationView:
        return self._get(_volume(project, "verify"), VerificationView)

    def start_copy(self, project: str, **choice: str) -> VerificationView:
        """Start a temporary copy. See cube.api.handlers.storage.verifications.CopyBody."""
        body = given(**choice)
        return self._write_json("POST", _volume(project, "copies"), VerificationView, body)

    def temporary_copy(self, project: str, id_: str) -> VerificationView:
        return self._get(_volume(project, f"copies/{id_}"), VerificationView)

    def delete_copy(self, project: str, id_: str) -> VerificationView:
        return self._write("DELETE", _volume(project, f"copies/{id_}"), VerificationView)

    def plan_restore(
        self, volume: str, *, snapshot: str = "", at: str = "", node: str = "", as_name: str = ""
    ) -> RestorePlan:
        """Choose the backup and the node for a restore. `at` is an RFC 3339 time."""
        query = given(snapshot=snapshot, at=at, node=node, as_name=as_name)
        return self._get(_volume(volume, "restore"), RestorePlan, query)

    def restore_volume(self, volume: str, plan: RestorePlan, node: str = "") -> OperationView:
        """Start the restore described by `plan`. It is rejected if the volume has since moved."""
        body = {"snapshot": plan.backup.snapshot, "node": plan.target, "as_name": plan.as_name}
        if plan.until is not None:
            body |= {"snapshot": "", "at": plan.until}
        path = _volume(f"{volume.partition('@')[0]}@{plan.source_id}", "restore")
        if plan.project:  # each volume set has its own target, unless `node` is given
            body["node"] = node
            path = _volume(plan.project, "restore")
        return self._write_json("POST", path, OperationView, body)

    def plan_failover(self, volume: str) -> FailoverPlan:
        return self._get(_volume(volume, "failover"), FailoverPlan)

    def fail_over_volume(self, plan: FailoverPlan) -> OperationView:
        """Start the failover described by `plan`. It is rejected if the volume has since moved."""
        path = _volume(f"{plan.volumes[0]}@{plan.source_id}", "failover")
        return self._write("POST", path, OperationView)

    def plan_undo(self, volume: str) -> ReplacePlan:
        return self._get(_volume(volume, "undo"), ReplacePlan)

    def undo_replacement(self, plan: ReplacePlan) -> OperationView:
        return self._write("POST", _volume(plan.reference, "undo"), OperationView)

    def plan_import(self, volume: str, node: str, size_bytes: int) -> ReplacePlan:
        return self._get(
            _volume(volume, "import"), ReplacePlan, given(node=node, size=str(size_bytes))
        )

    def start_import(self, plan: ReplacePlan) -> OperationView:
        body = {"node": plan.target, "replace": bool(plan.consequences)}
        return self._write_json("POST", _volume(plan.reference, "import"), OperationView, body)

    def upload_archive(self, id_: str, chunks: Iterator[bytes]) -> None:
        """Send an import's archive. If the connection breaks, the operation will say why."""
        request = Request(
            "POST",
            _operation(id_, "/archive"),
            body=chunks,
            headers={"Content-Type": ARCHIVE_TYPE},
            timeout_s=ARCHIVE_TIMEOUT_S,
        )
        with contextlib.suppress(OSError, http.client.HTTPException):
            _, connection, response = self._transport.forward(request)
            with contextlib.closing(connection):
                if response.status != HTTPStatus.OK:
                    raise problem_of(Answer(response.status, {}, response.read(ANSWER_BYTES_MAX)))

    @contextlib.contextmanager
    def export_volume(self, volume: str) -> Iterator[tuple[int, Iterator[bytes]]]:
        """Yield the approximate size and the archive, which raises BadAnswer if it breaks off."""
        request = Request(
            "POST", _volume(volume, "export"), reads=True, timeout_s=ARCHIVE_TIMEOUT_S
        )
        connection, response = self._transport.open_stream(request, ARCHIVE_TIMEOUT_S)

        def chunks() -> Iterator[bytes]:
            try:
                while chunk := response.read(CHUNK_BYTES):
                    yield chunk
            except OSError, http.client.HTTPException:
                raise BadAnswer("the download of the archive was interrupted") from None

        with contextlib.closing(connection):
            yield whole_number(response.getheader(SIZE_HEADER, "")) or 0, chunks()

    def abandoned_copies(self, project_or_volume: str) -> AbandonedCopies:
        return self._get(_volume(project_or_volume, "abandoned"), AbandonedCopies)

    def salvage(self, copy: str, *, is_dry_run: bool) -> SalvageView:
        """List or copy the files that only an abandoned copy has. This is safe to repeat."""
        method = "GET" if is_dry_run else "POST"
        request = Request(method, _volume(copy, "salvage"), reads=True, timeout_s=ARCHIVE_TIMEOUT_S)
        return self._send(request, SalvageView)

    def acknowledge_failovers(self, volume: str) -> Acknowledged:
        return self._write("POST", _volume(volume, "ack"), Acknowledged)

    def volume_operations(self) -> list[OperationView]:
        return self._all("/v1/volume-operations", Page[OperationView])

    def volume_operation(self, id_: str) -> OperationView:
        return self._get(_operation(id_), OperationView)

    def cancel_volume_operation(self, id_: str) -> OperationView:
        return self._write("POST", _operation(id_, "/cancel"), OperationView)
