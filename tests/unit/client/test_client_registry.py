"""Tests for the registry client's failover between agents.

tests/e2e/images/test_image_push.py covers pushes with real engines.
"""

import pytest

from cube.client.client import Client
from cube.client.errors import ApiProblem
from tests.fakes.image_registry import digest_of, image_registry

DATA = b"layer"


def test_image_push_skips_agent_with_a_full_disk() -> None:
    with image_registry() as full, image_registry() as other:
        full.refuse = 503, "this node takes no more images"
        registry = Client([full.address, other.address]).registry()
        registry.check_push("web")
        registry.put_blob("web", digest_of(DATA), len(DATA), lambda: iter([DATA]))
        assert other.blobs == {digest_of(DATA): DATA}
        other.refuse = 503, "nor does this one"
        with pytest.raises(ApiProblem, match="no"):
            registry.check_push("web")
