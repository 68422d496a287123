"""Remove containers whose node was removed from the cluster."""

import logging
from collections.abc import Set

from cube.drivers.docker import containers
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.labels import LABEL_CLUSTER, LABEL_NODE, IsAdopted, NodeLabels
from cube.drivers.docker.leases.reach import kill_processes
from cube.model.ids import ClusterId, NodeId

log = logging.getLogger(__name__)


def reap(client: Client, cluster_id: ClusterId, removed: Set[NodeId], is_adopted: IsAdopted) -> int:
    """Delete all containers of the removed nodes and return the count.

    This includes containers that were kept for their logs.
    """
    wanted = [f"{LABEL_CLUSTER}={cluster_id}", LABEL_NODE]
    count = 0
    hung = None
    for item in client.containers(all=True, filters={"label": wanted}):
        node_id = NodeId((item.get("Labels") or {}).get(LABEL_NODE, ""))
        container = NodeLabels(cluster_id, node_id).found(item) if node_id in removed else None
        if container is None:
            continue
        log.warning(
            "container_reaped node=%s task=%s id=%s", node_id, container.task_id, container.id
        )
        try:
            containers.delete(client, container.id, is_adopted, force=True)
        except ContainerHung as failure:
            kill_processes(container.id)
            hung = failure
        count += 1
    if hung is not None:  # the caller tries again
        raise hung
    return count
