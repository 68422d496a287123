"""Handlers for /v1/rebalance, which preview and start a rebalance of running tasks."""

import asyncio

from cube.api.bodies import read_empty_body
from cube.api.call import Call, Reply
from cube.model import commands
from cube.model.outcome import Done
from cube.model.views.cluster import RebalanceMoveView, RebalanceStarted, RebalanceView
from cube.scheduler.placement.rebalance import MOVES_MAX, all_moves


async def show_rebalance(call: Call) -> Reply[RebalanceView]:
    """Show which tasks a rebalance would move."""
    state = call.state
    async with call.api.plan_queue.turn(call.actor):
        moves = await asyncio.to_thread(all_moves, state, state.now_ms)
    views = tuple(
        RebalanceMoveView(
            move.task.name,
            state.nodes[move.task.node_id].name,
            state.nodes[move.to].name,
            move.crowding,
            round(move.use, 4),
        )
        for move in moves
    )
    running = state.rebalance_since_ms > 0
    return call.json(RebalanceView(running, views, len(views) == MOVES_MAX))


async def start_rebalance(call: Call) -> Reply[RebalanceStarted]:
    """Start moving tasks to more suitable nodes."""
    data = await read_empty_body(call)
    proposed = await call.propose(commands.StartRebalance(), data)
    outcome = proposed.outcome
    assert isinstance(outcome, Done), outcome
    return call.json(RebalanceStarted(outcome.changed, proposed.index))
