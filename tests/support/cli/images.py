"""Helpers for unit/cli/images/test_cli_images.py, which other tests use too."""

from cube.model import commands as c
from cube.model.images.repository import Blob, PushedImage
from tests.support.builders import Machine

ONE, TWO = (f"sha256:{digit * 64}" for digit in "12")


def push(world: Machine, digest: str, *tags: str) -> None:
    image = PushedImage(
        digest=digest, media_type="m", platforms=("linux/amd64",), blobs=(Blob(digest, 48 << 20),)
    )
    for tag in tags:
        world.do(c.PushImage("shop/web", tag, image, 10), actor="node:3fa9")
