"""The condition that an end-to-end test awaits before it cuts a protected project's power."""

from tests.e2e.harness import Json, Node

REQUEST_TIMEOUT_S = 30  # a forecast is slow on a busy machine


def is_protected(node: Node, project: str) -> bool:
    """Return True if the project would fail over by itself, whichever host died.

    A standby that is in sync is not enough, because the tasks get their leases only afterwards.
    """
    forecast = node.try_get("/v1/forecast", REQUEST_TIMEOUT_S) or {"projects": []}
    volumes = node.try_get("/v1/volumes", REQUEST_TIMEOUT_S) or {"items": []}
    return shows_protection(forecast, volumes["items"], project)


def shows_protection(forecast: Json, volumes: list[Json], project: str) -> bool:
    """Return True if `cube plan lose` and `cube volume ls` both show the project as protected."""
    has_verdict = any(one["job"] == project and one["is_protected"] for one in forecast["projects"])
    return has_verdict and are_standbys_automatic(volumes, project)


def are_standbys_automatic(volumes: list[Json], project: str) -> bool:
    """Return True if the project's data has standbys, and each would take over by itself.

    Use this alone if `max_loss` is set on each volume, since the verdict then asks for a fix.
    """
    own = (one for one in volumes if one["job"] == project and not one["unchanged"])
    automatic = [one["standby"]["automatic"] for one in own if one["standby"]]
    return bool(automatic) and all(automatic)
