"""The handler for /v1/nodes/{node}/debug, which collects any node's diagnostics for a bug report."""

import msgspec
from aiohttp import web

from cube.api import forwarding, render
from cube.api.call import Call, Reply
from cube.api.handlers.cluster.cluster import show_raft, show_status
from cube.api.handlers.metrics import show_metrics
from cube.api.lookup import find_node
from cube.model.views.nodes import NodeDebugView


async def show_debug(call: Call) -> Reply[NodeDebugView]:
    """Show a node's diagnostics for `cube debug bundle`. The log may contain file and program names."""
    node = find_node(call.state, call.path("node"))
    if node.id != call.api.cluster.node_id():
        forwarding.check_not_forwarded(call, f"this is not node {node.id}")
        return await forwarding.ask(call, node, f"/v1/nodes/{node.id}/debug")
    diagnosis = call.api.diagnose()
    members = sorted(call.api.cluster.members(), key=lambda member: member.node_id)
    return call.json(
        NodeDebugView(
            id=node.id,
            status=msgspec.Raw(_body(await show_status(call))),
            raft=msgspec.Raw(_body(await show_raft(call))),
            gossip=tuple(map(render.gossip_view, members)),
            metrics=_body(await show_metrics(call)).decode(),
            host=diagnosis.host,
            log=diagnosis.log,
        )
    )


def _body(response: web.Response) -> bytes:
    assert isinstance(response.body, bytes)
    return response.body
