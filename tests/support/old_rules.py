"""Build states that a cluster can still have from before feature level 4."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from unittest.mock import patch

from cube.statemachine.handlers import apps, proxy_job


@contextlib.contextmanager
def without_proxy_ownership() -> Iterator[None]:
    """Let any token submit the proxy's job, and leave that version unapproved."""
    with (
        patch.object(apps, "admit", return_value=None),
        patch.object(proxy_job, "refusal", return_value=None),
        patch.object(proxy_job, "approve", return_value=None),
    ):
        yield
