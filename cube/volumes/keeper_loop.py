"""Protect this node's standbys and set-aside data from `docker volume prune`."""

import logging
from collections.abc import Awaitable, Callable, Collection

from cube.asyncutil.timeouts import within
from cube.model.errors import VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import engine_name
from cube.model.storage.state import Storage
from cube.volumes.context import NodeContext

CHECK_INTERVAL_S = 60.0  # in case somebody has removed the keeper

_log = logging.getLogger(__name__)


def idle_copies(storage: Storage, node_id: NodeId) -> set[str]:
    """Return the node's Docker volumes that hold data, although no task need mount them."""
    aside = {one.engine_name for one in storage.set_aside if one.node_id == node_id}
    of_standbys = {
        engine_name(name, copy_id)
        for standby in storage.standbys
        for node, name, copy_id in standby.docker_volumes()
        if node == node_id and standby.copy and standby.copy.node_id == node_id
    }
    return aside | of_standbys


async def keep_copies(
    node: NodeContext, keep: Callable[[Collection[str]], Awaitable[None]]
) -> None:
    """Call `keep`, which is Toolbox.keep, with the idle copies whenever they change."""
    await node.caught_up.wait()
    while True:
        names = idle_copies(node.state.storage, node.id)
        is_settled = not names
        try:
            await keep(names)
        except VolumeFailed as error:
            _log.debug("volume_copies_not_kept cause=%s", error)
            is_settled = False
        changed = _until_changed(node, names)
        await (changed if is_settled else within(CHECK_INTERVAL_S, changed))


async def _until_changed(node: NodeContext, names: set[str]) -> None:
    state = node.state
    while idle_copies(storage := state.storage, node.id) == names:
        while state.storage is storage:
            state = await node.states.changed(state.index)
