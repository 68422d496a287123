"""The client's methods for moving, backing up and restoring volumes.

A `volume` argument is `NAME` or `NAME@NODE`.
"""

from __future__ import annotations

from urllib.parse import quote

from cube.client.base import BaseClient, given
from cube.model.views.answers import Page
from cube.model.views.volumes import (
    Acknowledged,
    FailoverPlan,
    MovePlan,
    OperationView,
    RestorePlan,
    SetAsideView,
    VolumeHistory,
    VolumeSpace,
)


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

    def plan_restore(
        self, volume: str, *, snapshot: str = "", at: str = "", node: str = "", as_name: str = ""
    ) -> RestorePlan:
        """Choose the backup and the node for a restore. `at` is an RFC 3339 time."""
        query = given(snapshot=snapshot, at=at, node=node, as_name=as_name)
        return self._get(_volume(volume, "restore"), RestorePlan, query)

    def restore_volume(self, volume: str, plan: RestorePlan) -> OperationView:
        """Start the restore described by `plan`. It is rejected if the volume has since moved."""
        body = {"snapshot": plan.backup.snapshot, "node": plan.target, "as_name": plan.as_name}
        path = _volume(f"{volume.partition('@')[0]}@{plan.source_id}", "restore")
        return self._write_json("POST", path, OperationView, body)

    def plan_failover(self, volume: str) -> FailoverPlan:
        return self._get(_volume(volume, "failover"), FailoverPlan)

    def fail_over_volume(self, plan: FailoverPlan) -> OperationView:
        """Start the failover described by `plan`. It is rejected if the volume has since moved."""
        path = _volume(f"{plan.volumes[0]}@{plan.source_id}", "failover")
        return self._write("POST", path, OperationView)

    def acknowledge_failovers(self, volume: str) -> Acknowledged:
        return self._write("POST", _volume(volume, "ack"), Acknowledged)

    def volume_operations(self) -> list[OperationView]:
        return self._all("/v1/volume-operations", Page[OperationView])

    def volume_operation(self, id_: str) -> OperationView:
        return self._get(_operation(id_), OperationView)

    def cancel_volume_operation(self, id_: str) -> OperationView:
        return self._write("POST", _operation(id_, "/cancel"), OperationView)
