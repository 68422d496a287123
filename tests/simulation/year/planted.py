"""Bugs for the checks of the year that no known fault exercises. See tests/simulation/planted.py."""

import ast
import asyncio
import inspect
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from cube.api import attention
from cube.data.protection import project_leases
from cube.data.protection.failovers import are_streams_in_sync
from cube.model.findings import FailedOver
from cube.model.storage.standbys import Standby
from cube.ports.standbys import RoundResult
from cube.scheduler import failovers
from cube.scheduler.failovers import Blocker
from cube.volumes.failovers import FailoverRunner
from cube.volumes.standby_loop import StandbyLoop


def rounds_copy_nothing(patch: pytest.MonkeyPatch) -> None:
    """Take a standby's copy for up to date, once it has been filled."""
    fill = StandbyLoop._fill
    idle = Mock(fill=AsyncMock(return_value=RoundResult(size_bytes=1)))

    def planted_fill(
        loop: StandbyLoop, standby: Standby, pace: Any, transfer: Any, move_id: str, **options: bool
    ) -> Any:
        return fill(
            loop, standby, pace, idle if standby.round > 3 else transfer, move_id, **options
        )

    patch.setattr(StandbyLoop, "_fill", planted_fill)


def failover_hangs(patch: pytest.MonkeyPatch) -> None:
    """Let a failover hang on its target, which the forecast cannot know."""
    patch.setattr(FailoverRunner, "__call__", lambda *_: asyncio.Event().wait())


def notice_names_no_remedy(patch: pytest.MonkeyPatch) -> None:
    """Report a failover until it is acknowledged, without saying how to do that."""
    patch.setattr(FailedOver, "command", lambda _: "cube status")


def abandoned_files_go_unmentioned(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(attention, "_of_abandoned_files", lambda _: ())


def lease_outlives_the_standby(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(project_leases, "_is_absent", lambda *_: False)


# The violation that must expose each bug.
PLANTED_IN_THE_YEAR: dict[Callable[[pytest.MonkeyPatch], None], str] = {
    rounds_copy_nothing: "shop is said to be protected, but a dead host loses",
    lease_outlives_the_standby: ".* has a lease while no failover is possible",
    failover_hangs: "shop was protected, but .* stay down",
    notice_names_no_remedy: "the project does not recover: .*failed over",
    abandoned_files_go_unmentioned: r"the project does not recover: \d+ uploads are not back",
}


def streams_count_as_in_sync(patch: pytest.MonkeyPatch) -> None:
    """Let every caller take a database's standby to have all of its commits."""
    patch.setattr(are_streams_in_sync, "__code__", (lambda *_: True).__code__)


def outlook_ignores(blocker: Blocker) -> Callable[[pytest.MonkeyPatch], None]:
    """Return a bug that removes the condition for this blocker from the outlook, and nowhere else."""

    def plant(patch: pytest.MonkeyPatch) -> None:
        function: Any = failovers.failover_outlook
        if blocker is Blocker.TOO_OFTEN:
            patch.setattr(failovers, "_after_earlier_losses", lambda *_: None)
            return
        tree = ast.parse(inspect.getsource(function))
        [condition] = [
            node
            for node in ast.walk(tree)
            if isinstance(node, ast.If) and isinstance(node.body[0], ast.Return)
            if f"Blocker.{blocker.name}" in ast.unparse(node.body[0])
        ]
        condition.body = [ast.Pass()]
        names = dict(vars(failovers))
        exec(compile(ast.fix_missing_locations(tree), failovers.__file__, "exec"), names)
        patch.setattr(function, "__code__", names[function.__name__].__code__)

    plant.__name__ = f"outlook_ignores_{blocker.value}"
    return plant


# The violation that must expose each bug. The other blockers protect a service rather than its data.
PLANTED_IN_HAZARDS: dict[Callable[[pytest.MonkeyPatch], None], str] = {
    streams_count_as_in_sync: ".*committed without its standby",
    outlook_ignores(Blocker.NOT_IN_SYNC): ".*committed without its standby",
    outlook_ignores(Blocker.TOO_OLD): ".*copy is too old",
    outlook_ignores(Blocker.NO_COPY): ".*has crashed",
    outlook_ignores(Blocker.SHUT_DOWN): ".*without a last copy",
    outlook_ignores(Blocker.NO_LEASE): ".*without a lease",
    outlook_ignores(Blocker.MANUAL): ".*wants to be asked",
    outlook_ignores(Blocker.GAVE_UP): ".*has cancelled",
    outlook_ignores(Blocker.TOO_OFTEN): ".*keep dying",
    outlook_ignores(Blocker.NODE_REMOVED): ".*has crashed",
}
