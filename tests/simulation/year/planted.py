"""Bugs for the checks of the year that no known fault exercises. See tests/simulation/planted.py."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from cube.api import attention
from cube.data import project_leases
from cube.model.findings import FailedOver
from cube.model.storage.standbys import Standby
from cube.ports.standbys import RoundResult
from cube.volumes.failovers import FailoverRunner
from cube.volumes.standby_loop import StandbyLoop


def rounds_copy_nothing(patch: pytest.MonkeyPatch) -> None:
    """Take a standby's copy for up to date, once it has been filled."""
    fill = StandbyLoop._fill
    idle = Mock(fill=AsyncMock(return_value=RoundResult(size_bytes=1)))

    def planted_fill(
        loop: StandbyLoop, standby: Standby, transfer: Any, move_id: str, **options: bool
    ) -> Any:
        return fill(loop, standby, idle if standby.round > 3 else transfer, move_id, **options)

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
