"""Tests of which images an unfinished download may cost."""

from __future__ import annotations

import pytest

from cube.drivers.docker.arrivals import Mark

TAG = "docker.io/library/web:1"
PINNED = f"docker.io/library/web@sha256:{'a' * 64}"
BEGAN_S = 1_000.5


@pytest.mark.parametrize(
    ("wanted", "image_id", "names", "created_s", "is_covered"),
    [
        pytest.param(TAG, "new", ["web:1", PINNED], 900, True, id="pulled by tag"),
        pytest.param(PINNED, "new", [PINNED], 900, True, id="pulled by digest"),
        pytest.param(PINNED, "new", [PINNED], 2_000, True, id="built with a fast clock"),
        pytest.param(TAG, "old", ["web:1"], 900, False, id="here before"),
        pytest.param(TAG, "new", ["web:1"], 1_000, False, id="built here meanwhile"),
        pytest.param(TAG, "new", ["mine:1"], 900, False, id="another image"),
        pytest.param(TAG, "new", [PINNED], 900, True, id="lost its tag"),
        pytest.param(PINNED, "new", [], 900, True, id="lost its only name"),
        pytest.param(PINNED, "new", [], 1_000, False, id="built here without a name"),
        pytest.param(PINNED, "new", [f"web@sha256:{'b' * 64}"], 900, False, id="another version"),
        pytest.param(TAG, "new", [f"db@sha256:{'b' * 64}"], 900, False, id="another repository"),
        pytest.param(PINNED, "new", ["mine:1", PINNED], 900, False, id="tagged by a user"),
    ],
)
def test_mark_covers_only_the_image_that_its_download_brought(
    wanted: str, image_id: str, names: list[str], created_s: int, is_covered: bool
) -> None:
    mark = Mark(wanted, frozenset({"old"}), BEGAN_S, "boot", pid=1)
    assert mark.covers(image_id, names, created_s) == is_covered
