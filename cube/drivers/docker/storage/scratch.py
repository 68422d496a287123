"""Short-lived containers that give access to an image's or volume's files before a task starts.

The engine reads and writes a container's files without running it, and resolves links inside the
container. The agent therefore never opens a path that a task controls.
"""

import contextlib
import io
import tarfile
from collections.abc import Iterator, Sequence

import docker.errors
import msgspec

from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.image_store import with_image_labels_cleared
from cube.drivers.docker.labels import LABEL_NODE, Raw

LABEL_SCRATCH = "cube.scratch"  # holds the id of the node that created the container
MEMORY_BYTES = 64 << 20
PIDS_MAX = 16
TAR_OVERHEAD_BYTES = 64 << 10


class Entry(msgspec.Struct, frozen=True):
    """A file system entry in a container.

    `data` is None unless the entry is a regular file within the size limit.
    """

    header: tarfile.TarInfo
    data: bytes | None
    children: tuple[tarfile.TarInfo, ...] = ()  # a directory's first entries, at any depth
    is_complete: bool = True  # False if a directory has more than `children`

    @property
    def is_empty_directory(self) -> bool:
        return self.header.isdir() and self.is_complete and not self.children


_NO_FILE = tarfile.TarInfo()
_NO_FILE.type = tarfile.FIFOTYPE
UNREADABLE = Entry(_NO_FILE, None)


@contextlib.contextmanager
def scratch_container(
    client: Client,
    node_id: str,
    image: str,
    mounts: Sequence[Raw] = (),
    command: Sequence[str] = (),
) -> Iterator[str]:
    """Create a container without starting it, yield its id, and remove it afterwards.

    A node uses only one scratch container at a time. Any other scratch container must have been
    left by a killed agent, so it is removed.
    """
    for leftover in client.containers(all=True, filters={"label": f"{LABEL_SCRATCH}={node_id}"}):
        _remove(client, leftover["Id"])
    config: Raw = {
        "Image": image,
        "Entrypoint": list(command or ["true"]),
        "User": "0",
        "WorkingDir": "/",
        "Healthcheck": {"Test": ["NONE"]},
        # The image's labels must not make the scratch container look like a task.
        "Labels": {LABEL_SCRATCH: node_id, LABEL_NODE: ""},
        "HostConfig": {
            "Mounts": list(mounts),
            "NetworkMode": "none",
            "CapDrop": ["ALL"],
            "CapAdd": ["DAC_OVERRIDE", "FOWNER"],
            "SecurityOpt": ["no-new-privileges"],
            "Memory": MEMORY_BYTES,
            "PidsLimit": PIDS_MAX,
            "LogConfig": {"Type": "none"},
        },
    }
    # clear the image's labels, because programs such as Traefik act on the labels of running
    # containers
    if command:
        config = with_image_labels_cleared(client, config)
    created: Raw = client.create_container_from_config(config)  # type: ignore[no-untyped-call]
    try:
        yield created["Id"]
    finally:
        _remove(client, created["Id"])


def _remove(client: Client, container_id: str) -> None:
    with contextlib.suppress(docker.errors.NotFound):
        # v=True removes only anonymous volumes
        client.remove_container(container_id, force=True, v=True)


def _following(tar: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    with contextlib.suppress(tarfile.ReadError):  # only the start of the archive was read
        yield from iter(tar.next, None)


def read_entry(client: Client, container_id: str, path: str, bytes_max: int) -> Entry | None:
    """Return the entry at `path` without following a final link, or None if it is missing."""
    try:
        pieces, _ = client.get_archive(container_id, path, chunk_size=TAR_OVERHEAD_BYTES)
    except docker.errors.NotFound:
        return None
    archive = bytearray()
    with contextlib.closing(pieces):
        for piece in pieces:
            archive += piece
            if len(archive) > bytes_max + TAR_OVERHEAD_BYTES:
                break
    try:
        with tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as tar:
            header = tar.next() or _NO_FILE
            if header.isdir():
                is_complete = len(archive) <= bytes_max + TAR_OVERHEAD_BYTES
                return Entry(header, None, tuple(_following(tar)), is_complete)
            is_readable = header.isreg() and header.size <= bytes_max
            file = tar.extractfile(header) if is_readable else None
            return Entry(header, None if file is None else file.read())
    except tarfile.TarError, EOFError:
        return UNREADABLE
