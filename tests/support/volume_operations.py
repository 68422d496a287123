"""Helpers that drive moves, backups and restores through a test's state machine."""

from __future__ import annotations

from cube.model.ids import NodeId
from cube.model.job import MountSpec, MountType
from cube.model.outcome import Outcome, Rejected
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    OperationKind,
    OperationStep,
    StartVolumeOperation,
    VolumeData,
)
from tests.support.builders import Machine


def volumes(*names: str, shared: bool = False) -> tuple[MountSpec, ...]:
    return tuple(MountSpec(MountType.VOLUME, f"/{name}", name, shared=shared) for name in names)


def node_id(machine: Machine, name: str) -> NodeId:
    """Return a node's id, even if the node has been removed."""
    return machine.state.node_names.get(name) or NodeId(f"id-{name}")


def data_on(machine: Machine, node: str, name: str = "data") -> VolumeData:
    return machine.state.storage.data_of(node_id(machine, node), name)


def start(
    machine: Machine,
    kind: str,
    source: str,
    target: str,
    names: tuple[str, ...] = ("data",),
    *,
    id_: str = "first1",
    as_name: str = "",
) -> Outcome:
    request = StartVolumeOperation(
        id=id_,
        kind=OperationKind(kind),
        names=names,
        source=node_id(machine, source),
        target=node_id(machine, target),
        snapshot="snapshot" if kind == "restore" else "",
        as_name=as_name,
    )
    return machine.do(request)


def advance(machine: Machine, step: str, id_: str = "first1") -> Outcome:
    return machine.do(AdvanceVolumeOperation(id_, OperationStep(step)))


def complete(
    machine: Machine,
    kind: str,
    source: str,
    target: str,
    names: tuple[str, ...] = ("data",),
    *,
    id_: str = "first1",
    as_name: str = "",
) -> None:
    """Run a move or restore from its start to DONE."""
    outcome = start(machine, kind, source, target, names, id_=id_, as_name=as_name)
    assert not isinstance(outcome, Rejected), outcome
    for step in ("holding", "done") if kind == "move" else ("done",):
        advance(machine, step, id_)
    operation = machine.state.storage.operation(id_)
    assert operation is not None
    assert operation.step is OperationStep.DONE, operation
