"""Detect whether the host's service manager restricts the agent to running containers."""

from collections.abc import Mapping

CONFINED = "CUBE_CONFINED"  # set by the systemd unit that `cube agent install` creates
HINT = "cube agent install"


def why_no_processes(env: Mapping[str, str]) -> str:
    """Return the reason why the agent cannot run tasks as host processes, or "" if it can.

    Child processes of a confined service inherit the service's restrictions.
    """
    if not env.get(CONFINED):
        return ""
    return f"the agent's service is restricted to running containers; run `{HINT}` again to allow processes"
