"""Helpers for contract/test_agent_addresses.py, which other tests use too."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from cube.agent.agent import Agent
from cube.config import build
from tests.support.ports import free_ports

READY_S = 30


@contextlib.asynccontextmanager
async def running(host: str, directory: Path, join: str = "") -> AsyncIterator[Agent]:
    """Start an agent, wait until it is ready, and yield it."""
    http, raft, gossip = free_ports(3, host)
    flags: dict[str, object] = {
        "insecure": True, "bind": host, "http": http, "raft": raft, "gossip": gossip,
        "data_dir": str(directory), "name": directory.name,
    }  # fmt: skip
    if join:
        flags["join"] = [join]
    tree = {"drivers": {"docker": {"enabled": "off"}, "process": {"enabled": "on"}}}
    agent = Agent(build(tree, {}, flags))
    stop, ready = asyncio.Event(), asyncio.Event()
    agent_task = asyncio.create_task(agent.run(stop, lambda _: ready.set()))
    waiting = asyncio.create_task(ready.wait())
    try:
        async with asyncio.timeout(READY_S):
            await asyncio.wait({agent_task, waiting}, return_when=asyncio.FIRST_COMPLETED)
        if agent_task.done():
            await agent_task
        yield agent
    finally:
        waiting.cancel()
        stop.set()
        await agent_task
