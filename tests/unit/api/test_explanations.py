"""Tests for the explanations that remain true without a quorum."""

from __future__ import annotations

import pytest

from cube.api.explanations import without_promises
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.scheduler.work import WaitCause


@pytest.mark.parametrize(
    ("kind", "cause", "is_kept"),
    [
        (ExplanationKind.WAITING, WaitCause.ON_PARTITION, False),
        (ExplanationKind.UNPLACED, WaitCause.VOLUME_LOST, True),
    ],
)
def test_lost_volume_is_explained_without_a_quorum_but_no_replacement_is_promised(
    kind: ExplanationKind, cause: WaitCause, is_kept: bool
) -> None:
    found = [Explanation("shop", "db", (0,), kind, "", (Reason(cause, ""),))]
    assert bool(without_promises(found)) is is_kept
