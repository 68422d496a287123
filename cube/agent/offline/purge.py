"""Delete a node's volumes and images from Docker Engine, for `cube agent uninstall --purge`."""

import contextlib
from functools import partial
from pathlib import Path

from cube.agent.offline.recovery import replayed
from cube.config import Config
from cube.drivers.docker import image_store
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.settings import DockerSettings
from cube.drivers.docker.images import PROOFS
from cube.drivers.docker.labels import IsAdopted, NodeLabels
from cube.drivers.docker.storage.volumes import remove_all
from cube.host.file_disk import FileDisk
from cube.images.core.image_gc import ImageMemory
from cube.images.image_gc_loop import read_records
from cube.model.errors import CubeError, DriverFailed
from cube.model.ids import ClusterId, NodeId
from cube.raft.offline import read_contents
from cube.trust.joining.record import read_record
from cube.volumes.adapters.toolbox_image import LABEL_TOOLS_IMAGE

TIMEOUT_MS = 3_600_000  # a volume may have millions of files


async def purge_engine(config: Config) -> list[str]:
    """Delete the cluster's volumes and images, and return the names of the remaining volumes.

    The node's tasks must have been removed. Whatever another container uses is kept. Raise
    DriverFailed if the engine fails.
    """
    data_dir = Path(config.node.data_dir)
    with contextlib.closing(FileDisk(data_dir)) as disk:
        record = read_record(disk)
        pulled = ImageMemory(read_records(disk).get("docker", ()), unused_for_ms=0)
    if record is None or record.cluster_id is None:
        return []
    is_adopted = _adoptions(data_dir, record.node_id)
    labels = NodeLabels(ClusterId(record.cluster_id), record.node_id, is_adopted=is_adopted)
    host = config.drivers.docker.host or None
    engine = Engine(DockerSettings(host=host, call_timeout_ms=TIMEOUT_MS))
    try:
        await engine.call(partial(_remove_images, pulled=pulled))
        return await engine.call(partial(remove_all, node_labels=labels))
    finally:
        await engine.close()


def _adoptions(data_dir: Path, node_id: NodeId) -> IsAdopted:
    """Return a predicate that matches adopted volumes, or no volumes if the log is damaged."""
    try:
        storage = replayed(read_contents(data_dir / "raft")).storage
    except CubeError, OSError:
        return lambda _: False
    return partial(storage.is_adopted, node_id=node_id)


def _remove_images(client: Client, pulled: ImageMemory) -> None:
    names = (name for image in image_store.images(client) for name in image.names)
    marks = [name for name in names if name.startswith(f"{PROOFS}/")]
    tools = [image["Id"] for image in client.images(filters={"label": LABEL_TOOLS_IMAGE})]
    for reference in (*marks, *tools):
        with contextlib.suppress(DriverFailed):  # a container uses it
            image_store.remove_reference(client, reference)
    for verdict in pulled.assess(image_store.images(client), set(), set(), 0, 0):
        if not verdict.keep:
            image_store.remove_image(client, verdict.id, verdict.names)
