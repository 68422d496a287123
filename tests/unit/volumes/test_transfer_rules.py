"""Tests for authorising volume transfers on the source node and interpreting rsync's results."""

import pytest

from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.job import DriverName, MountSpec, MountType
from cube.model.storage.operations import OperationStep, VolumeOperation
from cube.model.storage.requests import StartMove, StartRestore, StartVolumeOperation
from cube.model.storage.state import Storage
from cube.volumes.core.transfer import STOP_MARGIN_MS, served_move, stop_limit_ms
from cube.volumes.core.transfer_scripts import ScriptResult, result_of
from tests.support.builders import Machine, group, job

N1, N2, N3 = NodeId("id-n1"), NodeId("id-n2"), NodeId("id-n3")
MOVE = StartMove(id="move01", names=("data",), source=N1, target=N2)
RESTORE = StartRestore(id=MOVE.id, names=MOVE.names, source=N1, target=N2, snapshot="snapshot")
TRUNCATED = 'rsync: [sender] read errors mapping "/volumes/data/wal": No data available (61)'


@pytest.mark.parametrize(
    ("request_", "step", "source", "caller", "is_served"),
    [
        (MOVE, OperationStep.COPYING, N1, N2, True),
        (MOVE, OperationStep.HOLDING, N1, N2, True),
        (MOVE, OperationStep.DONE, N1, N2, False),
        (MOVE, OperationStep.FAILED, N1, N2, False),
        (MOVE, OperationStep.COPYING, N1, N3, False),
        (MOVE, OperationStep.COPYING, N3, N2, False),
        (RESTORE, OperationStep.COPYING, N1, N2, False),
    ],
)
def test_operation_is_served_only_if_it_is_an_active_move_from_this_node_to_the_caller(
    request_: StartVolumeOperation,
    step: OperationStep,
    source: NodeId,
    caller: NodeId,
    is_served: bool,
) -> None:
    state = ClusterState(
        storage=Storage(operations=(VolumeOperation(request=request_, step=step),))
    )
    assert served_move(state, MOVE.id, source, caller) == (request_ if is_served else None)
    assert served_move(state, "other1", source, caller) is None


def test_stop_limit_covers_slowest_task_that_mounts_the_volumes() -> None:
    machine = Machine("n1", "n2")
    for name, stop_timeout_ms in (("data", 120_000), ("other", 900_000)):
        writer = group(
            driver=DriverName.DOCKER,
            image="postgres",
            mounts=(MountSpec(MountType.VOLUME, "/data", name),),
            stop_timeout_ms=stop_timeout_ms,
            shutdown_delay_ms=5_000,
        )
        machine.running(job(name, {"db": writer}), "n1")
    assert stop_limit_ms(machine.state, MOVE) == 125_000 + STOP_MARGIN_MS


@pytest.mark.parametrize(
    ("stderr", "code"), [(b"\nexit 0\n", 0), (b"", None), (b"\nexit 0\nmore", None)]
)
def test_only_the_last_line_counts_as_the_exit_code(stderr: bytes, code: int | None) -> None:
    assert result_of(stderr).exit_code == code


@pytest.mark.parametrize(
    ("result", "message"),
    [
        (ScriptResult(23, TRUNCATED), TRUNCATED),
        (ScriptResult(137, ""), "exit code 137"),
        (ScriptResult(None, ""), "it was interrupted"),
    ],
)
def test_message_names_the_cause_of_a_failure(result: ScriptResult, message: str) -> None:
    assert result.message == message
