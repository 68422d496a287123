"""Helpers that drive moves, backups and restores through a test's state machine."""

import asyncio
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.ids import NodeId
from cube.model.job import FailoverMode, MountSpec, MountType
from cube.model.outcome import Done, Outcome, Rejected
from cube.model.storage import requests
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    OperationStep,
    VolumeData,
    VolumeFailure,
)
from cube.model.storage.requests import OperationKind, StartVolumeOperation
from cube.model.storage.standbys import (
    AssignStandby,
    FenceFailover,
    RecordStandbyRound,
    Standby,
    StandbyCopy,
)
from cube.volumes.context import NodeContext
from tests.support.builders import TERM, Machine
from tests.support.virtual_time import VirtualClock


def volumes(*names: str, shared: bool = False) -> tuple[MountSpec, ...]:
    return tuple(MountSpec(MountType.VOLUME, f"/{name}", name, shared=shared) for name in names)


def node_id(machine: Machine, name: str) -> NodeId:
    """Return a node's id, even if the node has been removed."""
    return machine.state.node_names.get(name) or NodeId(f"id-{name}")


def data_on(machine: Machine, node: str, name: str = "data") -> VolumeData:
    return machine.state.storage.data_of(node_id(machine, node), name)


def request_of(kind: OperationKind, **fields: Any) -> StartVolumeOperation:
    """Return a request of any kind. Fields that are "" are left out."""
    type_: type[StartVolumeOperation] = getattr(requests, f"Start{kind.title()}")
    given = {name: value for name, value in fields.items() if value != ""}
    if kind is OperationKind.UNDO:
        given.setdefault("set_aside", "")
    return type_(**given)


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
    request = request_of(
        OperationKind(kind),
        id=id_,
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


def protect(machine: Machine, name: str) -> None:
    """Give the job a `max_loss` with manual failovers, so that its volumes may have standbys."""
    spec = machine.state.jobs[machine.state.job_names[name]].spec
    machine.submit(replace(spec, max_loss_ms=60_000, failover=FailoverMode.MANUAL))


def assign_standby(machine: Machine, source: str, target: str, *names: str) -> Standby:
    """Give a volume a standby that has no copy yet."""
    source_id, id_ = node_id(machine, source), f"standby{machine.state.index}"
    outcome = machine.do(
        AssignStandby(
            id=id_, source=source_id, target=node_id(machine, target), names=names or ("data",)
        )
    )
    standby = machine.state.storage.standby_of_any(source_id, names or ("data",))
    assert outcome == Done() and standby is not None, outcome
    return standby


def record_round(machine: Machine, id_: str, failure: VolumeFailure | None = None) -> None:
    """Record a round that fails, or else copies the data as it is now."""
    standby = machine.state.storage.standby(id_)
    assert standby is not None
    copy = StandbyCopy(
        node_id=standby.target,
        copy_id=standby.copy_id,
        at_ms=machine.now_ms,
        size_bytes=48 << 20,
        sent_bytes=1 << 20,
        freeze_ms=250,
    )
    outcome = machine.do(
        RecordStandbyRound(
            id=id_, round=standby.round + 1, copy=None if failure else copy, failure=failure
        )
    )
    assert not isinstance(outcome, Rejected), outcome


def finish_failover(machine: Machine, silent_ms: int = 60_000) -> None:
    """Fence and finish the newest active operation, as the leader and the target would."""
    operation = machine.state.storage.active()[-1]
    machine.do(FenceFailover(term=TERM, id=operation.id, silent_ms=silent_ms))
    advance(machine, "done", operation.id)
    assert machine.state.storage.failovers[-1].id == operation.id


def node_context(
    id_: NodeId, states: States, propose: Propose, new_id: Callable[[], str] = str
) -> NodeContext:
    """Return the context of a node that has caught up with the log."""
    caught_up = asyncio.Event()
    caught_up.set()
    return NodeContext(
        id=id_,
        states=states,
        caught_up=caught_up,
        clock=VirtualClock(),
        proposer=propose,
        new_id=new_id,
    )
