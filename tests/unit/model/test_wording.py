"""Tests for rewording stored messages before displaying them."""

from __future__ import annotations

import pytest

from cube.model.diagnostics.wording import reworded
from cube.model.lifecycle import BRAKED


@pytest.mark.parametrize(
    ("kept", "read"),
    [
        ("exited with code 1; version 2 is back", "exited with code 1; rolled back to v2"),
        ("paused by hand", "paused manually"),
        (
            BRAKED,
            "not responding; too many nodes appear to be down at once, so its tasks are not replaced",
        ),
        (
            "shop.web.0 has ended: it is not restarted",
            "shop.web.0 has finished and cannot be restarted",
        ),
        (
            "the deployment of shop version 3 is failed, it is over",
            "shop.v3 has already ended (failed)",
        ),
        ("nobody led when it was due", "there was no leader when it was due"),
        ("began 3m after it was due", "started 3m late"),
        (
            "j: 3 runs have not ended, the most there may be",
            "j: 3 runs are still active, which is the limit",
        ),
        ("the cluster has 9 jobs, its limit", "the cluster has reached the limit of 9 jobs"),
        ("takes no new tasks", "is not accepting new tasks"),
        ("let in node a, by node n1", "admitted node a, by node n1"),
        ("8 backups are running", "too many backups are running (the limit is 8)"),
        (
            "writes after 10:00 were abandoned; the last contact was by 10:01, but no lease is known "
            "to have stopped the old tasks, so they may have written for longer; n1 may still have them",
            "writes after 10:00 were abandoned, but n1 may still have them; contact was lost by "
            "10:01, and the old tasks may have kept writing after that",
        ),
        ("check a: paused by hand", "check a: paused by hand"),
        ("exited with code 1", "exited with code 1"),
        ("", ""),
    ],
)
def test_known_stored_messages_are_reworded_and_others_are_unchanged(kept: str, read: str) -> None:
    assert reworded(kept) == read
