"""The part of the cluster state that describes the data in volumes."""

from collections.abc import Iterable

import msgspec

from cube.model.derived import once_per_change
from cube.model.ids import NodeId
from cube.model.storage.clock_jumps import ClockJumps
from cube.model.storage.operations import (
    ANONYMOUS_NAME,
    OperationStep,
    RepositoryCheck,
    RepositoryClaim,
    SetAsideCopy,
    VolumeData,
    VolumeOperation,
    data_key,
)
from cube.model.storage.protected_sets import ProtectedSet
from cube.model.storage.requests import (
    OperationKind,
    StartImport,
    StartVolumeOperation,
    set_aside_source,
)
from cube.model.storage.standbys import DiscardedCopy, Failover, SetStandbys, Standby
from cube.model.storage.streams import ServerFault
from cube.model.storage.verifications import RestoreTest, Verification


class Storage(msgspec.Struct, frozen=True, kw_only=True):
    """The copies of volumes, the operations on them, and the status of the backup repository."""

    data: dict[str, VolumeData] = {}  # by data_key, sorted
    operations: tuple[VolumeOperation, ...] = ()  # oldest first
    set_aside: tuple[SetAsideCopy, ...] = ()  # oldest first
    check: RepositoryCheck | None = None
    claim: RepositoryClaim | None = None
    # The repositories that Cube initialised with a new password since the cluster's keys were last
    # stolen, oldest first. None if the keys have never been stolen.
    safe_repository_ids: tuple[str, ...] | None = None
    protected: tuple[ProtectedSet, ...] = ()  # sorted
    standbys: tuple[Standby, ...] = ()
    discarded: tuple[DiscardedCopy, ...] = ()  # oldest first
    failovers: tuple[Failover, ...] = ()  # oldest first
    clock_jumps: ClockJumps = ClockJumps()
    verifications: dict[str, Verification] = {}  # by project, sorted

    def data_of(self, node_id: NodeId, name: str) -> VolumeData:
        stored = self.data.get(data_key(node_id, name))
        return stored or VolumeData(node_id=node_id, name=name, series=node_id)

    def verification_of(self, project: str) -> Verification:
        return self.verifications.get(project, Verification())

    def running_tests(self) -> list[tuple[str, RestoreTest]]:
        """Return each running restore test with the name of its project."""
        records = self.verifications.items()
        return [(name, test) for name, record in records for test in record.unfinished]

    def copies(self) -> list[VolumeData | SetAsideCopy]:
        """Return the records of the current Docker volumes, then those of the set-aside ones."""
        return [*self.data.values(), *self.set_aside]

    def is_adopted(self, engine_name: str, node_id: NodeId) -> bool:
        """Return True if the cluster owns this Docker volume on the node although it has no label.

        The name of an anonymous volume is unique, so it counts even after its host has rejoined.
        """
        nodes = _adopted(self.data, self.set_aside).get(engine_name, ())
        return bool(nodes) and (node_id in nodes or bool(ANONYMOUS_NAME.fullmatch(engine_name)))

    def set_aside_with(self, node_id: NodeId, engine_name: str) -> dict[str, SetAsideCopy]:
        """Return a set-aside copy and those that were set aside in the same instant, by volume."""
        on_node = [copy for copy in self.set_aside if copy.node_id == node_id]
        named = [copy for copy in on_node if copy.engine_name == engine_name]
        together = [copy for one in named for copy in on_node if copy.at_ms == one.at_ms]
        return {copy.name: copy for copy in (*together, *named)}

    def set_aside_for(self, request: StartVolumeOperation) -> dict[str, SetAsideCopy]:
        """Return the set-aside copies that the operation reads, by volume."""
        copies = self.set_aside_with(request.target, set_aside_source(request))
        return {name: copy for name, copy in copies.items() if name in request.names}

    def missing(self, node_id: NodeId, names: Iterable[str]) -> list[str]:
        """Return those of the volumes whose data has vanished from the node."""
        return [name for name in names if self.data_of(node_id, name).is_missing]

    def operation(self, id_: str) -> VolumeOperation | None:
        return next((operation for operation in self.operations if operation.id == id_), None)

    def parts_with(self, request: StartVolumeOperation) -> list[VolumeOperation]:
        """Return all parts of the operation on a project to which the request belongs, if any."""
        found = (part for part in self.operations if part.request.batch == request.batch)
        return sorted(found, key=lambda part: part.id) if request.batch else []

    def standby(self, id_: str) -> Standby | None:
        return next((standby for standby in self.standbys if standby.id == id_), None)

    def standby_of(self, node_id: NodeId, name: str) -> Standby | None:
        """Return the standby of the named volume on this node, if it has one."""
        return _standbys_by_volume(self.standbys).get((node_id, name))

    def standbys_of(self, node_id: NodeId, names: Iterable[str]) -> SetStandbys:
        """Return a set's standbys. They may lack its newest volumes."""
        found = filter(None, (self.standby_of(node_id, name) for name in names))
        distinct = {standby.id: standby for standby in found}.values()
        return SetStandbys(
            streams=tuple(standby for standby in distinct if standby.stream),
            copiers=tuple(standby for standby in distinct if not standby.stream),
        )

    def standby_of_any(self, node_id: NodeId, names: Iterable[str]) -> Standby | None:
        """Return a standby of the set, preferably one whose server has a fault."""
        standbys = self.standbys_of(node_id, names)
        return min(standbys, key=lambda standby: standby.fault is None, default=None)

    def fault_of(self, node_id: NodeId, names: Iterable[str]) -> ServerFault | None:
        """Return what is wrong with the server of a database in these volumes."""
        standby = self.standby_of_any(node_id, names)
        return standby.fault if standby else None

    def in_sync(self, node_id: NodeId, names: Iterable[str]) -> tuple[str, ...]:
        """Return those of the volumes whose standby has every acknowledged commit."""
        standbys = {name: self.standby_of(node_id, name) for name in names}
        return tuple(name for name, standby in standbys.items() if standby and standby.in_sync)

    def failover_of(self, standby: Standby) -> VolumeOperation | None:
        """Return the active failover of one of the standby's volumes, if there is one."""
        for operation in self.active():
            request = operation.request
            is_failover = (request.kind, request.source) == (OperationKind.FAILOVER, standby.source)
            if is_failover and not set(request.names).isdisjoint(standby.names):
                return operation
        return None

    def promotion_of(self, node_id: NodeId, name: str) -> VolumeOperation | None:
        """Return the active failover or switchover that relies on the volume's standby staying as it is."""
        for one in self.active():
            is_promotion = one.is_lossless or one.request.kind is OperationKind.FAILOVER
            if is_promotion and one.request.source == node_id and name in one.request.names:
                return one
        return None

    def differs_only_in_standbys(self, other: Storage) -> bool:
        """Return True if the other records are the same objects, as they are after most rounds."""
        return self is other or all(
            getattr(self, name) is getattr(other, name)
            for name in self.__struct_fields__
            if name != "standbys"
        )

    def active(self) -> list[VolumeOperation]:
        return list(_active(self.operations))

    def running[R: StartVolumeOperation](self, kind: type[R]) -> list[R]:
        """Return the requests of the active operations of this type."""
        return [active.request for active in self.active() if isinstance(active.request, kind)]

    def arriving(self) -> list[tuple[NodeId, str]]:
        """Return the node and the name of each volume that is being imported."""
        return [(request.target, request.volume) for request in self.running(StartImport)]

    def held_names(self, node_id: NodeId) -> frozenset[str]:
        """Return the node's volumes whose tasks must stay stopped for a move or a failover."""
        return frozenset(
            name
            for operation in self.operations
            if operation.step is OperationStep.HOLDING and operation.request.source == node_id
            for name in operation.request.names
        )


@once_per_change
def _active(operations: tuple[VolumeOperation, ...]) -> list[VolumeOperation]:
    return [operation for operation in operations if operation.is_active]


@once_per_change
def _standbys_by_volume(standbys: tuple[Standby, ...]) -> dict[tuple[NodeId, str], Standby]:
    return {(one.source, name): one for one in standbys for name in one.names}


@once_per_change
def _adopted(
    data: dict[str, VolumeData], set_aside: tuple[SetAsideCopy, ...]
) -> dict[str, set[NodeId]]:
    nodes: dict[str, set[NodeId]] = {}
    for copy in Storage(data=data, set_aside=set_aside).copies():
        if copy.is_adopted:
            nodes.setdefault(copy.engine_name, set()).add(copy.node_id)
    return nodes


NO_STORAGE = Storage()
