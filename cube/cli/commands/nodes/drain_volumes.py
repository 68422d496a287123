"""Show the volume moves of a drain, before it starts and while it runs."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable

from cube.cli.exits import FAILED, CommandError
from cube.cli.output import note, out, table
from cube.cli.waiting.progress import Display
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.units import format_size, plural
from cube.model.views.dry_runs import NodePlanView

FAILURES_MAX = 3  # the command stops watching once a volume's move has failed this often
# After this long without a move, the command checks that one is still possible.
REPLAN_AFTER_S = 10.0


def print_volume_plan(client: Client, plan: NodePlanView) -> None:
    """Print which volumes a drain would move, and how much data it would copy."""
    moves = [one for one in plan.volumes if one.target is not None]
    if moves:
        sizes: dict[str, int] = {}
        with contextlib.suppress(ApiProblem):  # the sizes are then shown as unknown
            sizes = client.volume_space(plan.node).sizes
        rows = [
            [name, format_size(sizes[copy]) if copy in sizes else "unknown", move.target or ""]
            for move in moves
            for name, copy in zip(move.volumes, move.engine_names, strict=True)
        ]
        known = [sizes[copy] for move in moves for copy in move.engine_names if copy in sizes]
        amount = ("" if len(known) == len(rows) else "at least ") + format_size(sum(known))
        out()
        table(["VOLUME", "SIZE", "TO"], rows)
        out(f"{plural(len(rows), 'volume')} would move, copying {amount}")
    print_staying(plan, out)


def print_staying(plan: NodePlanView, line: Callable[[str], None]) -> None:
    """Print the volumes that a drain leaves on the node."""
    for one in plan.volumes:
        if one.target is None:
            line(f"not moved from {plan.node}: {', '.join(one.volumes)} ({one.reason})")


class DrainVolumes:
    """A watcher that follows the volume moves caused by a drain.

    Create it before the drain starts, so that it can tell the drain's moves from earlier ones.
    `extends_timeout` is True while a volume is being copied, unless the user has set a time limit.
    """

    def __init__(self, client: Client, plan: NodePlanView, *, has_hard_limit: bool) -> None:
        self.plan = plan
        self.moved: list[str] = []
        self.extends_timeout = False
        self._has_hard_limit = has_hard_limit
        self._client = client
        self._failures: Counter[tuple[str, ...]] = Counter()
        self._ignore_earlier_moves()

    def _ignore_earlier_moves(self) -> None:
        earlier = self._client.volume_operations() if self.waiting else []
        self._finished = {operation.id for operation in earlier if not operation.is_active}
        self._idle_since = time.monotonic()

    def finds_new_volumes(self) -> bool:
        """Return True if there is more to move, because a task wrote its first data as it stopped."""
        self.plan = self._client.plan_node(self.plan.node, "drain", "5m")
        self._ignore_earlier_moves()
        return bool(self.waiting)

    @property
    def waiting(self) -> list[str]:
        """Return the volumes that have yet to move."""
        names = (name for one in self.plan.volumes if one.target for name in one.volumes)
        return [name for name in names if name not in self.moved]

    def takes_along(self, task_name: str) -> bool:
        return any(one.target and task_name in one.tasks for one in self.plan.volumes)

    def update(self, shown: Display) -> None:
        """Read and show the moves' progress. Raise CommandError if a move keeps failing."""
        if not self.waiting:
            return
        moves = [
            self._client.volume_operation(move.id) if move.is_active else move
            for move in self._client.volume_operations()
            if move.kind == "move" and move.source == self.plan.node
            if move.id not in self._finished
        ]
        shown.set_operations(moves)
        self.extends_timeout = not self._has_hard_limit and any(move.is_active for move in moves)
        self._finished |= {move.id for move in moves if not move.is_active}
        for move in moves:
            if move.step == "done":
                self.moved += move.volumes
            elif (failure := move.failure) is not None:
                shown.pause()
                self._failures[move.volumes] += 1
                if self._failures[move.volumes] >= FAILURES_MAX:
                    hint = f"{failure.hint}\ncube node undrain {move.source}    (to stop retrying)"
                    raise CommandError(FAILED, failure.what, failure.why, hint)
                note(f"warning: {failure.what}: {failure.why}")
        if moves:
            self._idle_since = time.monotonic()
        elif time.monotonic() - self._idle_since > REPLAN_AFTER_S:
            self._replan()

    def _replan(self) -> None:
        """Refresh the drain's plan. Raise CommandError if the drain was cancelled."""
        node = self.plan.node
        if not self._client.node(node).draining:
            raise CommandError(FAILED, f"the drain of {node} was cancelled", hint="cube volume ls")
        self.plan = self._client.plan_node(node, "drain", "5m")
        self._idle_since = time.monotonic()
