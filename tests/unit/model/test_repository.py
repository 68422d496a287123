"""Tests for recognising images that are stored in the cluster's own registry."""

import pytest

from cube.model import commands as c
from cube.model.images.repository import Blob, PushedImage
from tests.support.builders import Machine

ONE, TWO = (f"sha256:{digit * 64}" for digit in "12")


@pytest.mark.parametrize(
    ("image", "digest", "repository"),
    [
        ("shop/web:1", ONE, "shop/web"),
        ("shop/web", ONE, "shop/web"),
        # The image is matched by its digest, even if the tag has moved.
        ("shop/web:gone", ONE, "shop/web"),
        (f"shop/web@{ONE}", ONE, "shop/web"),
        ("shop/web:1", TWO, ""),
        ("shop/web:1", "", ""),
        ("shop/api:1", ONE, ""),
        ("docker.io/shop/web:1", ONE, ""),
        ("Shop/web:1", ONE, ""),
        ("", ONE, ""),
    ],
)
def test_image_belongs_to_cluster_registry_if_name_and_digest_match(
    image: str, digest: str, repository: str
) -> None:
    machine = Machine()
    pushed = PushedImage(digest=ONE, media_type="m", blobs=(Blob(ONE, 1),))
    machine.do(c.PushImage("shop/web", "1", pushed, keep=10))
    assert machine.state.repository_of(image, digest) == repository
