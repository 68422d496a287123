"""Helpers for contract/images/test_registry_tools.py, which other tests use too."""

import tarfile
from io import BytesIO


def layer(name: str, text: bytes) -> bytes:
    """Return a tar archive that contains one file."""
    file = BytesIO()
    with tarfile.open(fileobj=file, mode="w") as tar:
        entry = tarfile.TarInfo(name)
        entry.size = len(text)
        tar.addfile(entry, BytesIO(text))
    return file.getvalue()
