"""Handlers that bring back the files that failovers have abandoned.

The names of files are data, so only operators see them, and they never enter the log.
"""

import aiohttp

from cube.api import forwarding
from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.handlers.storage.failovers import find_failovers
from cube.api.handlers.storage.lookup import find_set_aside, find_volume
from cube.api.handlers.storage.space import local_volumes_of
from cube.api.lookup import shown
from cube.api.render_volumes import failover_view, set_aside_view
from cube.data.explain.failures import describe_command_failure
from cube.data.protection.failovers import is_gone
from cube.data.recovery.abandoned_copies import (
    AbandonedCopy,
    abandoned_copies,
    copies_left_by,
    find_unsalvaged,
)
from cube.data.recovery.project_backups import is_project
from cube.data.volumes.claims import all_volumes, records_named
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.views.volumes import AbandonedCopies, FailoverView, SalvageView


async def list_abandoned(call: Call) -> Reply[AbandonedCopies]:
    """List the copies that failovers of a volume or project have abandoned, newest first."""
    state = call.state
    name = call.path("volume")
    places = {(one.node_id, one.name) for one in all_volumes(state) if one.job == name}
    copies = abandoned_copies(state)
    places |= {(copy.current.node_id, copy.current.name) for copy in copies if copy.job == name}
    is_volume = records_named(state, name) and not is_project(state, name)
    if is_volume or not (places or state.job_named(name)):
        data, _ = find_volume(state, name)
        places = {(data.node_id, data.name)}
    own = [copy for copy in copies if (copy.current.node_id, copy.current.name) in places]
    views = tuple(set_aside_view(state, copy.old) for copy in own)
    return call.json(AbandonedCopies(views, _notices(state, name, own)))


def _notices(
    state: ClusterState, reference: str, salvaged: list[AbandonedCopy]
) -> tuple[FailoverView, ...]:
    """Return the failovers that acknowledging `reference` would dismiss.

    Return none if that would also hide the files of a copy that is not among `salvaged`.
    """
    name, _, node = reference.partition("@")
    try:
        unseen = [one for one in find_failovers(state, name, node) if not one.is_acknowledged]
    except Problem:  # it would be refused
        return ()
    left = (copy for failover in unseen for copy in copies_left_by(state, failover))
    if any(copy.status.files != 0 for copy in left if copy not in salvaged):
        return ()
    return tuple(failover_view(state, failover) for failover in unseen)


async def plan_salvage(call: Call) -> Reply[SalvageView]:
    """List the files that only an abandoned copy has. The path names it as `REFERENCE@NODE`."""
    return await _salvage(call, is_dry_run=True)


async def salvage_files(call: Call) -> Reply[SalvageView]:
    """Add the files that only an abandoned copy has, and complete half-written ones.

    Once this has succeeded, repeating it does nothing.
    """
    await read_empty_body(call)
    await call.catch_up()
    return await _salvage(call, is_dry_run=False)


async def _salvage(call: Call, *, is_dry_run: bool) -> Reply[SalvageView]:
    state = call.state
    reference = call.path("volume")
    if (old := find_set_aside(state, reference, "")) is None:
        detail = f"no data was set aside as {shown(reference)}"
        raise Problem("not_found", detail, hint="cube volume ls")
    if (copy := find_unsalvaged(state, old.node_id, old.engine_name)) is None:
        return call.json(SalvageView())
    again = f"cube volume salvage {copy.argument(state)}"
    for node_id in old.node_id, copy.current.node_id:
        if is_gone(state, node_id):
            name = state.name_of_node(node_id)
            raise Problem(
                "refused", f"node {name} is down", hint=f"bring {name} back, then: {again}"
            )
    primary = state.nodes[copy.current.node_id]
    try:
        if forwarding.is_here(call, primary):
            return call.json(
                await local_volumes_of(call, primary).salvage(old, is_dry_run=is_dry_run)
            )
        request = call.request
        async with forwarding.opened(
            call, primary, request.path, request.method, lasts=True
        ) as reply:
            return await forwarding.relay_response(reply)
    except VolumeFailed as error:
        why, hint = describe_command_failure(error.failure, old.name, primary.name, again)
        hint += f"\ncube volume export {reference} DIRECTORY    (to pick the files yourself)"
        raise Problem("driver_failed", why, hint=hint) from None
    except aiohttp.ClientError as error:
        raise forwarding.unreachable(primary, error) from None
