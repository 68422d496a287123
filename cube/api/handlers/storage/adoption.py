"""Handlers that find the volumes that Docker Compose has left on a node, and take them over."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec

from cube.api import forwarding
from cube.api.bodies import read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.handlers.storage.space import FORWARDING_S, read_from
from cube.api.lookup import find_node, shown
from cube.model.cluster import Node
from cube.model.commands.storage import AdoptVolume
from cube.model.errors import VolumeFailed
from cube.model.job import DriverName
from cube.model.security.apps import NameKind, has_prefix
from cube.model.views.volumes import ComposeVolumes

LIST_TIMEOUT_S = 10.0


class AdoptBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to take over the Docker volume `name` for `job`. An anonymous one needs `group`."""

    job: str
    name: str
    group: str = ""


async def list_compose_volumes(call: Call) -> Reply[ComposeVolumes]:
    """List a project's volumes on a node that the cluster did not create and has not adopted."""
    project, names = call.query.get("project", ""), call.query.get("volumes", "").split(",")
    if app := call.identity.app:
        project = project if has_prefix(app, NameKind.JOB.of(project)) else ""
        names = [one for one in names if has_prefix(app, NameKind.VOLUME.of(one.replace("_", "-")))]
    return call.json(await _find(call, find_node(call.state, call.path("node")), project, names))


async def adopt_volume(call: Call) -> Reply[ComposeVolumes]:
    """Take over one of Docker Compose's volumes, so that the job's tasks run on its node.

    Nothing is copied. From then on, the volume is moved, backed up and deleted like any other.
    """
    body, data = await read_json(call, AdoptBody)
    await call.catch_up()
    node = find_node(call.state, call.path("node"))
    if call.state.storage.is_adopted(body.name, node.id):
        return call.json(ComposeVolumes(node=node.name, items=()))
    listed = await _find(call, node, body.job, [] if body.group else [body.name])
    found = next((one for one in listed.items if one.name == body.name and one.is_local), None)
    if found is None:
        raise Problem(
            "not_found", f"node {node.name} has no volume {shown(body.name)} to take over"
        )
    if found.used_by:
        detail = f"Docker Compose's container {found.used_by[0]} is using volume {found.name}"
        raise Problem("refused", detail, hint=f"docker compose stop    on {node.name}")
    command = AdoptVolume(
        node_id=node.id,
        engine_name=found.name,
        job=body.job,
        group=body.group,
        slot=found.slot,
        target=found.target,
    )
    _ = await call.propose(command, data)
    return call.json(ComposeVolumes(node=node.name, items=(found,)))


async def _find(call: Call, node: Node, project: str, names: Sequence[str]) -> ComposeVolumes:
    if not forwarding.is_here(call, node):
        path, limit_s = f"/v1/nodes/{node.id}/compose-volumes", LIST_TIMEOUT_S + FORWARDING_S
        parameters = {"project": project, "volumes": ",".join(names)}
        return await read_from(call, node, path, ComposeVolumes, limit_s, parameters)
    driver = node.facts.drivers.get(DriverName.DOCKER)
    if call.api.volumes is None or driver is None or not driver.attributes:
        return ComposeVolumes(node=node.name, items=())
    find = partial(call.api.volumes.compose_volumes, project, names)
    try:
        found = await call.run_in_slot(call.api.engine_listings, find, LIST_TIMEOUT_S)
    except (VolumeFailed, TimeoutError):
        detail = f"the container engine of {node.name} did not list its volumes"
        raise Problem("driver_failed", detail, hint=f"cube node show {node.name}") from None
    return ComposeVolumes(node=node.name, items=tuple(found))
