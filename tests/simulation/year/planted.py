"""Bugs for the checks of the year that no known fault exercises. See tests/simulation/planted.py."""

from __future__ import annotations

import asyncio

import pytest

from cube.api import attention
from cube.manager import project_verdicts
from cube.model.findings import FailedOver
from cube.volumes.failovers import FailoverRunner


def protected_before_the_first_copy(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(project_verdicts, "_has_copy", lambda *_: True)


def failover_hangs(patch: pytest.MonkeyPatch) -> None:
    """Let a failover hang on its target, which the forecast cannot know."""
    patch.setattr(FailoverRunner, "__call__", lambda *_: asyncio.Event().wait())


def notice_names_no_remedy(patch: pytest.MonkeyPatch) -> None:
    """Report a failover until it is acknowledged, without saying how to do that."""
    patch.setattr(FailedOver, "command", lambda _: "cube status")


def abandoned_files_go_unmentioned(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(attention, "_of_abandoned_files", lambda _: ())


# The violation that must expose each bug.
PLANTED_IN_THE_YEAR = {
    protected_before_the_first_copy: "shop is said to be protected, but a dead host loses",
    failover_hangs: "shop was protected, but .* stay down",
    notice_names_no_remedy: "the project does not recover: .*failed over",
    abandoned_files_go_unmentioned: r"the project does not recover: \d+ uploads are not back",
}
