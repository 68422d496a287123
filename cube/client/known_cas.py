"""Keep the user's copy of ca.crt up to date while the cluster rotates its CA.

During a rotation, the file holds both CAs. A client gets the new CA only if it contacts a node in
that period. Otherwise the user needs a fresh copy of the file.
"""

import os
import re
from collections.abc import Callable
from pathlib import Path

from cube.model.paths import NODE_KEY_FILE
from cube.model.security.rotation import ca_id

FILE_BYTES_MAX = 64 << 10
_ROTATION_MARKER = re.compile(r"# cube: CA ([0-9a-f]{16}) is being replaced by the next\n")
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def sync_ca_file(
    path: Path, trusted_ids: tuple[str, ...], fetch_certificates: Callable[[], str]
) -> str:
    """Add the new CA to the CA file during a rotation, or remove the old CA afterwards.

    `trusted_ids` lists the ids of the CAs that the cluster trusts, newest first, and
    `fetch_certificates` fetches their certificates. Return a description of the change, or "" if
    nothing changed. May raise OSError.
    """
    # Do not modify a CA file in an agent's data directory, because the agent keeps that file up to
    # date.
    if not trusted_ids or path.with_name(NODE_KEY_FILE).exists():
        return ""
    with path.open(encoding="ascii", errors="replace") as file:
        text = file.read(FILE_BYTES_MAX)
    known = {ca_id(pem): pem for pem in _CERTIFICATE.findall(text)}
    if len(trusted_ids) > 1 and trusted_ids[0] not in known and trusted_ids[1] in known:
        found = {ca_id(pem): pem for pem in _CERTIFICATE.findall(fetch_certificates())}
        if trusted_ids[0] in found:
            marker = f"# cube: CA {trusted_ids[1]} is being replaced by the next\n"
            _replace(path, f"{marker}{found[trusted_ids[0]]}\n{text}")
            return f"added the cluster's new CA to {path}"
    # There are several markers if one rotation directly followed another.
    markers = [marker for marker in _ROTATION_MARKER.finditer(text) if marker[1] in known]
    if markers and len(trusted_ids) == 1 and trusted_ids[0] in known:
        for marker_match in markers:
            text = text.replace(marker_match[0], "").replace(known[marker_match[1]], "")
        _replace(path, text.strip() + "\n")
        return f"removed the cluster's old CA from {path}"
    return ""


def _replace(path: Path, text: str) -> None:
    """Replace a file's contents atomically, keeping its mode."""
    path = path.resolve()
    temporary = path.with_name(f"{path.name}.{os.getpid()}")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, path.stat().st_mode & 0o777)
    try:
        with open(fd, "w", encoding="ascii") as file:
            file.write(text)
            file.flush()
            os.fsync(fd)
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
