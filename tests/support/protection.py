"""The condition that an end-to-end test awaits before it cuts a protected project's power."""

from __future__ import annotations

from tests.e2e.harness import Node

REQUEST_TIMEOUT_S = 30  # a forecast is slow on a busy machine


def is_protected(node: Node, project: str) -> bool:
    """Return True if the project would fail over by itself, whichever host died.

    A standby that is in sync is not enough, because the tasks get their leases only afterwards.
    """
    forecast = node.try_get("/v1/forecast", REQUEST_TIMEOUT_S) or {"projects": []}
    volumes = node.try_get("/v1/volumes", REQUEST_TIMEOUT_S) or {"items": []}
    standbys = [one["standby"] for one in volumes["items"] if one["job"] == project]
    has_verdict = any(one["job"] == project and one["is_protected"] for one in forecast["projects"])
    automatic = [standby["automatic"] for standby in standbys if standby]
    return has_verdict and bool(automatic) and all(automatic)
