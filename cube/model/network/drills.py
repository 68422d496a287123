"""Keep the tasks of a drill from reaching anything outside the cluster.

While `NetworkSettings.is_closed`, every task on the task network is internal, and a task that the
network cannot hold does not start. Only a restore closes the network, when no task is running yet.
"""

from cube.model.cluster_warnings import WarningText
from cube.model.job import DriverName, GroupSpec

OPEN_COMMAND = "cube cluster settings network_outbound=on"
CLOSED = WarningText(
    "this is a drill, so its tasks cannot reach anything outside the cluster",
    f"to let them reach your other systems and your customers, run {OPEN_COMMAND}",
)


def way_out(group: GroupSpec, *, has_address: bool) -> str:
    """Return how a task of the group would get around a closed network, or "" if it could not.

    `has_address` is True if the task is on the task network.
    """
    mode = group.docker.network_mode
    if group.driver is DriverName.PROCESS:
        return "it is a process on the host"
    if any(mount.is_network for mount in group.mounts):
        return "it mounts a file server"
    if any(mount.source.endswith("/docker.sock") for mount in group.mounts):
        return "it mounts Docker's socket"
    # A task that shares another's network cannot start without that task.
    if has_address or group.partner or mode == "none":
        return ""
    return f"its network_mode is {mode}" if mode else "it has no address in the task network"
