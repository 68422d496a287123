"""/v1/nodes/{node}/gc: what a node could be rid of, and its end. The node itself knows, so it is asked."""

from __future__ import annotations

from cube.api import forwarding
from cube.api.bodies import read_nothing
from cube.api.call import Call, Reply
from cube.api.lookup import find_node
from cube.api.render import rfc3339
from cube.model.diagnostics.node_gc import ImageVerdict, OutputVerdict, Waste
from cube.model.views.node_gc import GcDiskView, GcDoneView, GcImageView, GcOutputView, GcPlanView


async def plan_gc(call: Call) -> Reply[GcPlanView]:
    """Show which images and old output a node could delete."""
    node = find_node(call.state, call.path("node"))
    if not forwarding.is_here(call, node):
        return await forwarding.ask(call, node, f"/v1/nodes/{node.id}/gc")
    waste = await call.api.cluster.node_gc.waste()
    return call.json(
        GcPlanView(
            node=node.name,
            disk=_disk(waste),
            images=tuple(_image(one) for one in waste.images),
            outputs=tuple(_output(one) for one in waste.outputs),
            problems=waste.problems,
        )
    )


async def run_gc(call: Call) -> Reply[GcDoneView]:
    """Delete images that a node no longer needs, and old output. A repeated request tells of the rest."""
    _ = await read_nothing(call)
    node = await call.find(find_node, call.path("node"))
    if not forwarding.is_here(call, node):
        path = f"/v1/nodes/{node.id}/gc"
        return await forwarding.ask(call, node, path, "POST", doing="clean up")
    done = await call.api.cluster.node_gc.clean(call.actor)
    return call.json(
        GcDoneView(
            node=node.name,
            images=tuple(_image(one) for one in done.images),
            outputs=tuple(_output(one) for one in done.outputs),
            freed_bytes=done.freed_bytes,
            more=done.is_more,
            problems=done.problems,
        )
    )


def _disk(waste: Waste) -> GcDiskView | None:
    room = waste.room
    if room is None:
        return None
    return GcDiskView(
        path=waste.path,
        total_bytes=room.total_bytes,
        free_bytes=room.free_bytes,
        wanted_free_bytes=waste.room_wanted_bytes or None,
    )


def _image(one: ImageVerdict) -> GcImageView:
    return GcImageView(
        id=one.id,
        names=one.names,
        size_bytes=one.size_bytes,
        used_at=rfc3339(one.used_at_ms),
        keep=one.keep or None,
    )


def _output(one: OutputVerdict) -> GcOutputView:
    return GcOutputView(
        driver=one.driver,
        task_id=one.task_id,
        task=one.name or None,
        ended_at=rfc3339(one.ended_at_ms),
        keep=one.keep or None,
    )
