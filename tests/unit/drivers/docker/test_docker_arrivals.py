"""Tests of which images an unfinished download may cost."""

import pytest

from cube.drivers.docker.arrivals import OWN_TAGS, is_tagged_by_user

TAG = "docker.io/library/web:1"
PINNED = f"docker.io/library/web@sha256:{'a' * 64}"


@pytest.mark.parametrize(
    ("wanted", "names", "is_tagged"),
    [
        pytest.param(TAG, ["web:1", PINNED], False, id="pulled by tag"),
        pytest.param(PINNED, [PINNED], False, id="pulled by digest"),
        pytest.param(PINNED, [], False, id="lost its only name"),
        pytest.param(TAG, ["web:1", f"{OWN_TAGS}copies:a"], False, id="copied for a standby"),
        pytest.param(TAG, ["web:1", "web:2"], True, id="second tag"),
        pytest.param(PINNED, ["mine:1", PINNED], True, id="another repository"),
    ],
)
def test_image_is_a_users_only_if_it_has_a_tag_that_cube_did_not_give_it(
    wanted: str, names: list[str], is_tagged: bool
) -> None:
    assert is_tagged_by_user(names, {wanted}) == is_tagged
