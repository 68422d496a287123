"""The join token of a host that becomes a node: where it is until then, and whether it is needed at all."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from cube.cli.exits import CONFLICT, USAGE, CommandError
from cube.cli.tokenfile import read_token
from cube.client.introduction import fingerprint
from cube.model.paths import CA_FILE, NODE_RECORD_FILE
from cube.model.security.trust import parse_join_token

TOKEN_FILE = "/etc/cube/join-token"
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def token_to_join(token: str, join: Sequence[str], data_dir: Path) -> str:
    """`token`, or what a terminal is asked for. Empty: this host is a node of that cluster already, or
    nobody wants it to join one. Raises CommandError for a node of another cluster, and where there is no
    token."""
    if not token:
        if not join or (data_dir / CA_FILE).exists() or Path(TOKEN_FILE).exists():
            return ""
        if not sys.stdin.isatty():
            raise CommandError(
                USAGE, "joining a cluster requires a join token",
                hint="cube cluster join-token    on a node of the cluster makes one",
            )  # fmt: skip
        token = read_token("-", "join token")
    try:
        wanted = parse_join_token(token).fingerprint
    except ValueError as error:
        raise CommandError(USAGE, str(error)) from None
    if not join:
        raise CommandError(
            USAGE, "a join token requires --join", hint="cube agent install --join HOST[:PORT] …"
        )
    try:
        record = json.loads((data_dir / NODE_RECORD_FILE).read_bytes())
        known = _CERTIFICATE.findall((data_dir / CA_FILE).read_text())
    except (OSError, ValueError):
        return token
    if not (isinstance(record, dict) and record.get("cluster_id")):
        return token
    if wanted not in map(fingerprint, known):
        raise CommandError(
            CONFLICT, "this host is a node of another cluster",
            f"{data_dir} has the data of cluster {record.get('cluster_name', '')}",
            f"cube agent uninstall --stop-tasks; rm -r {data_dir}    if nobody needs it; then the same "
            "command",
        )  # fmt: skip
    return ""
