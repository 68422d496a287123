"""Find the directory in which an image of Redis or Valkey keeps its data.

Since Redis 8.6, and in Valkey, the official images no longer declare it as a VOLUME.
"""

import re
from collections.abc import Sequence

SERVERS = ("redis-server", "valkey-server")
SERVER_DIRECTORIES = ("/data", "/bitnami/redis/data", "/bitnami/valkey/data")
_PROGRAM = re.compile(rf"\b({'|'.join(SERVERS)})\b|/opt/bitnami/scripts/(redis|valkey)/")


def data_directory(commands: Sequence[str], working_dir: str) -> str:
    """Return the server's directory if the container's or the image's commands name one, or "".

    Any other working directory may hold the image's own files, which a volume would freeze.
    """
    if (found := _PROGRAM.search(" ".join(commands))) is None:
        return ""
    directory = f"/bitnami/{found[2]}/data" if found[2] else working_dir.rstrip("/")
    return directory if directory in SERVER_DIRECTORIES else ""
