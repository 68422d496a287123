"""A user's own copy of ca.crt follows the cluster's CA while that is replaced: both are in it then.

Only who has asked a node in that time has the new one. Whoever was away needs a new copy.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

from cube.model.paths import NODE_KEY_FILE
from cube.model.security.rotation import ca_id

FILE_BYTES_MAX = 64 << 10
_MARK = re.compile(r"# cube: CA ([0-9a-f]{16}) is being replaced by the next\n")
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def follow(path: Path, told: tuple[str, ...], ask: Callable[[], str]) -> str:
    """`told`: the ids of the CAs that the cluster believes, the newest first. `ask` gets their
    certificates. What was changed in the file, in a sentence; empty: nothing. Raises OSError."""
    if not told or path.with_name(NODE_KEY_FILE).exists():  # a data directory: its agent sees to it
        return ""
    with path.open(encoding="ascii", errors="replace") as file:
        text = file.read(FILE_BYTES_MAX)
    known = {ca_id(pem): pem for pem in _CERTIFICATE.findall(text)}
    if len(told) > 1 and told[0] not in known and told[1] in known:
        found = {ca_id(pem): pem for pem in _CERTIFICATE.findall(ask())}
        if told[0] in found:
            mark = f"# cube: CA {told[1]} is being replaced by the next\n"
            _replace(path, f"{mark}{found[told[0]]}\n{text}")
            return f"added the cluster's new CA to {path}"
    mark_found = _MARK.search(text)
    if mark_found is not None and len(told) == 1 and told[0] in known and mark_found[1] in known:
        text = text.replace(mark_found[0], "").replace(known[mark_found[1]], "")
        _replace(path, text.strip() + "\n")
        return f"removed the cluster's old CA from {path}"
    return ""


def _replace(path: Path, text: str) -> None:
    """The file has its mode, and the old content or the new."""
    path = path.resolve()
    fresh = path.with_name(f"{path.name}.{os.getpid()}")
    fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, path.stat().st_mode & 0o777)
    try:
        with open(fd, "w", encoding="ascii") as file:
            file.write(text)
            file.flush()
            os.fsync(fd)
        os.replace(fresh, path)
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise
