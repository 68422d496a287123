"""Show the volume moves of a drain, before it starts and while it runs."""

import contextlib
from collections import Counter
from collections.abc import Callable, Sequence

from cube.cli.exits import FAILED, CommandError
from cube.cli.output import note, out, table
from cube.cli.waiting.progress import Display
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.units import format_size, plural
from cube.model.views.dry_runs import NodePlanView, VolumeSetView

FAILURES_MAX = 3  # the command stops watching once a volume's move has failed this often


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
    print_staying(plan.node, plan.volumes, out)


def print_staying(node: str, sets: Sequence[VolumeSetView], line: Callable[[str], None]) -> None:
    """Print the volumes that a drain leaves on the node."""
    for volume_set in sets:
        if volume_set.target is None:
            line(f"not moved from {node}: {', '.join(volume_set.volumes)} ({volume_set.reason})")


class DrainVolumes:
    """A watcher that shows the volume moves caused by a drain.

    Create it before the drain starts, so that it can tell the drain's moves from earlier ones.
    """

    def __init__(self, client: Client, node: str) -> None:
        self.moved: list[str] = []
        self.is_copying = False
        self._client = client
        self._node = node
        self._failures: Counter[tuple[str, ...]] = Counter()
        self._finished = {move.id for move in client.volume_operations() if not move.is_active}

    def update(self, shown: Display) -> None:
        """Read and show the moves' progress. Raise CommandError if a move keeps failing."""
        moves = [
            self._client.volume_operation(move.id) if move.is_active else move
            for move in self._client.volume_operations()
            if move.kind == "move" and move.source == self._node
            if move.id not in self._finished
        ]
        shown.set_operations(moves)
        self.is_copying = any(move.is_active for move in moves)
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
