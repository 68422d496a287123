"""Keep one asyncio task running for each piece of work that the state asks for."""

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Mapping
from functools import partial

from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.asyncutil.timeouts import within
from cube.cluster.state_feed import States
from cube.model.cluster import ClusterState

STOPPING_POLL_S = 0.1


class Workers:
    """The tasks that run `work`, one for each key that `wanted` returns.

    A task starts over when its key's value changes, but never before the earlier one has ended. It
    also starts over if it crashes, without disturbing the others.
    """

    def __init__(
        self,
        states: States,
        wanted: Callable[[ClusterState], Mapping[str, Hashable]],
        work: Callable[[str], Coroutine[None, None, None]],
    ) -> None:
        self._states = states
        self._wanted = wanted
        self._work = work
        self._running: dict[str, tuple[Hashable, asyncio.Task[None]]] = {}

    async def run(self, supervisor: LoopSupervisor, kind: str) -> None:
        """Run the tasks. The supervisor reports one that keeps crashing by its `kind` and key."""
        async with asyncio.TaskGroup() as group:
            while True:
                state = self._states.state
                wanted = self._wanted(state)
                is_stopping = False
                for key, (value, task) in list(self._running.items()):
                    if task.done():
                        del self._running[key]
                        supervisor.forget(f"{kind} {key}")
                    elif task.cancelling() or key not in wanted or wanted[key] != value:
                        is_stopping = bool(task.cancelling()) or task.cancel()
                for key in wanted.keys() - self._running.keys():
                    work = supervisor.keep_running(f"{kind} {key}", partial(self._work, key))
                    self._running[key] = wanted[key], group.create_task(work)
                if is_stopping:
                    await within(STOPPING_POLL_S, self._states.changed(state.index))
                else:
                    await self._states.changed(state.index)

    async def wait_until_ended(self, key: str) -> None:
        """Wait for a task that the state no longer asks for."""
        if key in self._running:
            await asyncio.wait([self._running[key][1]])
