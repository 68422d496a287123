"""The client's token and trusted CA. By default, both come from the current user's agent."""

import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from cube.model.paths import (
    CA_FILE,
    NODE_CERTIFICATE_FILE,
    NODE_KEY_FILE,
    NODE_RECORD_FILE,
    OPERATOR_TOKEN_FILE,
    default_data_dir,
)

TOKEN_BYTES_MAX = 1_024


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """The credentials that a client presents, and the CA that it trusts.

    If `ca_file` is None, the system's CAs are trusted. `is_found` is True if the token was
    discovered automatically. Such a token is sent only to verified nodes of the cluster.
    `node_files` holds a node's certificate and key, if the user can read that node's data
    directory. A node's certificate grants read access to everything, and can create tokens on that
    node.
    """

    token: str | None = None
    ca_file: str | None = None
    node_files: tuple[str, str] | None = None
    is_found: bool = False

    def __repr__(self) -> str:
        return f"Credentials(ca_file={self.ca_file!r})"

    @property
    def has_any(self) -> bool:
        """Return True if a token, CA or node certificate is available.

        If so, requests are sent only to verified servers, or to addresses that explicitly start
        with http://.
        """
        return any((self.token, self.ca_file, self.node_files))


def find(env: Mapping[str, str], *, token: str | None, ca_file: str | None) -> Credentials:
    """Return the given credentials, with missing values taken from the environment or from disk.

    The environment variables are CUBE_TOKEN and CUBE_CACERT. Files are read from CUBE_DATA_DIR, or
    else from the default data directory of this user's agent.
    """
    token = token or env.get("CUBE_TOKEN") or None
    ca_file = ca_file or env.get("CUBE_CACERT") or None
    directory = token_file_in(env).parent
    is_found = False
    node_files = None
    if ca_file is None and _can_read(directory / CA_FILE) and not _is_insecure(directory):
        ca_file = str(directory / CA_FILE)
        if token is None:
            token = _token_in(directory / OPERATOR_TOKEN_FILE)
            is_found = token is not None
        if token is None and _can_read(directory / NODE_KEY_FILE):
            node_files = (str(directory / NODE_CERTIFICATE_FILE), str(directory / NODE_KEY_FILE))
    return Credentials(token=token, ca_file=ca_file, node_files=node_files, is_found=is_found)


def token_file_in(env: Mapping[str, str]) -> Path:
    """Return the path of the operator's token in this user's data directory."""
    directory = env.get("CUBE_DATA_DIR") or default_data_dir(env, is_root=os.geteuid() == 0)
    return Path(directory) / OPERATOR_TOKEN_FILE


def _can_read(path: Path) -> bool:
    try:
        return os.access(path, os.R_OK)
    except OSError, ValueError:
        return False


def _token_in(path: Path) -> str | None:
    try:
        with open(path, "rb") as file:
            text = file.read(TOKEN_BYTES_MAX).decode("ascii").strip()
    except OSError, UnicodeDecodeError:
        return None
    return text or None


def _is_insecure(directory: Path) -> bool:
    """Return True if the node was created with --insecure, so that its API does not use the CA."""
    try:
        data = (directory / NODE_RECORD_FILE).read_bytes()
        return bool(msgspec.json.decode(data, type=_Record).insecure)
    except OSError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return False


class _Record(msgspec.Struct, frozen=True):
    """The fields of a node's on-disk record (cube.trust.joining.record) that the client needs."""

    insecure: bool | None = None
