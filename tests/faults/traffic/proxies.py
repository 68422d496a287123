"""The image of the proxy, and a TLS context for its clients."""

import contextlib
import gzip
import io
import ssl
import subprocess
import tarfile
from pathlib import Path

import docker

from tests.support.programs import find_program

IMAGE = "proxy:test"


def import_proxy(engine: str) -> None:
    """Import a Docker image, tagged IMAGE, that contains busybox and the release's Caddy."""
    caddy = find_program("caddy")
    assert caddy is not None
    client = docker.APIClient(base_url=engine, timeout=120)
    with contextlib.closing(client):
        made = client.create_container("busybox")
        exported = io.BytesIO(b"".join(client.export(made["Id"])))
        with tarfile.open(fileobj=exported, mode="a") as tar:
            tar.add(Path(caddy).resolve(), "usr/bin/caddy")
            for file in libraries("/bin/sh"):  # Caddy needs their loader, but ldd does not say so
                tar.add(Path(file).resolve(), file.lstrip("/"))
        # The containerd store would spend seconds compressing a plain archive.
        archive = gzip.compress(exported.getvalue(), compresslevel=0)
        client.import_image_from_data(archive, repository="proxy", tag="test")
        client.remove_container(made["Id"])


def libraries(program: str) -> list[str]:
    """Return the paths of the program's shared libraries, if it has any."""
    output = subprocess.run(
        ["ldd", program], capture_output=True, text=True, check=False, timeout=10
    )
    return [word for word in output.stdout.split() if word.startswith("/")]


# This TLS context accepts any certificate.
UNVERIFIED_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED_TLS.check_hostname, UNVERIFIED_TLS.verify_mode = False, ssl.CERT_NONE
