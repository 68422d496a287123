"""Helpers for unit/client/test_credentials.py, which other tests use too."""

from pathlib import Path

from tests.support.trust.node_tls import Authority

TOKEN = "cube_00000000_" + "a" * 64


def data_dir(authority: Authority, directory: Path, *, has_token: bool) -> Path:
    authority.node(directory, "n1")
    if has_token:
        (directory / "operator-token").write_text(TOKEN + "\n")
    return directory
