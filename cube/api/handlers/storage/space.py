"""The handler for /v1/nodes/{node}/volume-space, which reports volume sizes and free space."""

import contextlib
from collections.abc import Sequence

from cube.api import forwarding
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.lookup import find_node
from cube.data.explain.failures import describe_failure
from cube.data.volumes.sets import sets_on
from cube.model.cluster import ClusterState, Node
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode
from cube.model.storage.requests import OperationKind
from cube.model.views.volumes import VolumeSpace
from cube.ports.volumes import LocalVolumes

MEASURE_TIMEOUT_S = 6.0  # volumes that take longer are reported as unmeasured
FORWARDING_S = 2.0  # the extra time allowed for asking another node


async def show_space(call: Call) -> Reply[VolumeSpace]:
    """Show the sizes of a node's volumes and the free space on its disk."""
    node = find_node(call.state, call.path("node"))
    wanted = call.query.get("volumes")
    return call.json(await space_of(call, node, None if wanted is None else wanted.split(",")))


async def space_of(call: Call, node: Node, names: Sequence[str] | None) -> VolumeSpace:
    """Measure the named volumes on a node, or all of them if `names` is None. May raise Problem."""
    if not forwarding.is_here(call, node):
        path = f"/v1/nodes/{node.id}/volume-space"
        parameters = {} if names is None else {"volumes": ",".join(names)}
        limit_s = MEASURE_TIMEOUT_S + FORWARDING_S
        return await forwarding.read_from(call, node, path, VolumeSpace, limit_s, parameters)
    # Measure only the volumes in the cluster state, because Docker may hold unrelated ones.
    known = [name for name in _engine_names(call.state, node) if names is None or name in names]
    try:
        return await _measure(call, local_volumes_of(call, node), node, known)
    except VolumeFailed as error:
        failure = describe_failure(error.failure, OperationKind.MOVE, "NAME", node.name)
        hint = f"cube node show {node.name}"
        raise Problem("driver_failed", f"on {node.name}, {failure.why}", hint=hint) from None


def local_volumes_of(call: Call, node: Node) -> LocalVolumes:
    """Return the volumes of this node, which is `node`. Raise Problem if it has no Docker."""
    if call.api.volumes is None:
        raise Problem("refused", f"node {node.name} has no container engine")
    return call.api.volumes


def _engine_names(state: ClusterState, node: Node) -> list[str]:
    """Return the Docker names of the node's volumes, followed by those of its set-aside copies."""
    storage = state.storage
    names = [name for found in sets_on(state, node.id) for name in found.named_volumes]
    names += [data.name for data in storage.data.values() if data.node_id == node.id]
    copies = [storage.data_of(node.id, name).engine_name for name in names]
    copies += [copy.engine_name for copy in storage.set_aside if copy.node_id == node.id]
    return list(dict.fromkeys(copies))


async def _measure(
    call: Call, volumes: LocalVolumes, node: Node, names: Sequence[str]
) -> VolumeSpace:
    free_bytes: int | None = None
    sizes: dict[str, int | None] = {}

    async def measure() -> None:
        nonlocal free_bytes
        free_bytes = await volumes.free_bytes()
        for name in names:
            try:
                sizes[name] = await volumes.size_bytes(name)
            except VolumeFailed as error:  # somebody else's volume stays unmeasured
                if error.failure.code not in (FailureCode.FOREIGN, FailureCode.NOT_ASSIGNED):
                    raise

    with contextlib.suppress(TimeoutError):
        await call.run_in_slot(call.api.tools.measurements, measure, MEASURE_TIMEOUT_S)
    return VolumeSpace(
        node=node.name,
        free_bytes=free_bytes,
        sizes={name: size for name, size in sizes.items() if size is not None},
        unmeasured=tuple(name for name in names if name not in sizes),
    )
