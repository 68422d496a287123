"""Handlers for /v1/nodes/{node}/gc, which preview and run garbage collection on the named node."""

from cube.api import forwarding
from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.api.lookup import find_node
from cube.api.render import rfc3339
from cube.model.diagnostics.node_gc import ImageVerdict, OutputVerdict, Waste
from cube.model.views.node_gc import (
    GcDiskView,
    GcDoneView,
    GcFailuresView,
    GcImageView,
    GcOutputView,
    GcPlanView,
)


async def plan_gc(call: Call) -> Reply[GcPlanView]:
    """Show which images and old task output a node could delete."""
    node = find_node(call.state, call.path("node"))
    if not forwarding.is_here(call, node):
        return await forwarding.ask(call, node, f"/v1/nodes/{node.id}/gc")
    waste = await call.run_in_slot(call.api.tools.listings, call.api.cluster.node_gc.waste)
    return call.json(
        GcPlanView(
            node=node.name,
            disk=_disk(waste),
            images=tuple(_image(verdict) for verdict in waste.images),
            outputs=tuple(_output(verdict) for verdict in waste.outputs),
            problems=waste.problems,
            failures=_failures(waste),
        )
    )


async def run_gc(call: Call) -> Reply[GcDoneView]:
    """Delete a node's unneeded images and old task output.

    If anything is left over, repeat the request to delete the rest.
    """
    _ = await read_empty_body(call)
    node = await call.find(find_node, call.path("node"))
    if not forwarding.is_here(call, node):
        path = f"/v1/nodes/{node.id}/gc"
        return await forwarding.ask(call, node, path, "POST", action="clean up")
    done = await call.api.cluster.node_gc.clean(call.actor)
    return call.json(
        GcDoneView(
            node=node.name,
            images=tuple(_image(verdict) for verdict in done.images),
            outputs=tuple(_output(verdict) for verdict in done.outputs),
            freed_bytes=done.freed_bytes,
            more=done.is_more,
            problems=done.problems,
        )
    )


def _disk(waste: Waste) -> GcDiskView | None:
    space = waste.room
    if space is None:
        return None
    return GcDiskView(
        path=waste.path,
        total_bytes=space.total_bytes,
        free_bytes=space.free_bytes,
        wanted_free_bytes=waste.room_wanted_bytes or None,
    )


def _failures(waste: Waste) -> GcFailuresView | None:
    kept = waste.failures
    if kept is None:
        return None
    return GcFailuresView(
        count=kept.count,
        size_bytes=kept.size_bytes,
        max_size_bytes=kept.size_bytes_max,
        kept_for=kept.for_ms / 1000,
    )


def _image(verdict: ImageVerdict) -> GcImageView:
    return GcImageView(
        id=verdict.id,
        names=verdict.names,
        size_bytes=verdict.size_bytes,
        used_at=rfc3339(verdict.used_at_ms),
        keep=verdict.keep or None,
    )


def _output(verdict: OutputVerdict) -> GcOutputView:
    return GcOutputView(
        driver=verdict.driver,
        task_id=verdict.task_id,
        task=verdict.name or None,
        ended_at=rfc3339(verdict.ended_at_ms),
        keep=verdict.keep or None,
    )
