"""Tests for `x-cube` on a compose file's top-level volumes."""

import pytest

from cube.model.errors import BadConfig
from cube.model.job import VolumeOptions
from tests.unit.compose.composing import composed

FILE = """
name: my_shop
services:
  db: { image: postgres, volumes: ["data:/data"] }
  tool: { image: tool, volumes: ["spare:/data"], profiles: [tools] }
volumes:
  spare: { x-cube: { move: false } }
  data:
    x-cube: %s
"""


def test_options_apply_to_the_volumes_full_name() -> None:
    found = composed(FILE % "{ backup: off, keep: { daily: 3 }, before: [sync] }")
    options = VolumeOptions(backup_ms=0, keep_daily=3, before=("sync",))
    assert found.spec.volumes == {"my_shop_data": options}
    assert "no active service mounts the volume" in str(found.notes)


@pytest.mark.parametrize(
    ("x_cube", "path"),
    [
        ("{ backup: 1s }", "x-cube.backup"),
        ("{ keep: { day: 1 } }", "x-cube.keep.day"),
        ("[]", "x-cube"),
    ],
)
def test_invalid_option_is_reported_at_its_place_in_the_compose_file(
    x_cube: str, path: str
) -> None:
    with pytest.raises(BadConfig, match=f"volumes.data.{path}:"):
        composed(FILE % x_cube)
