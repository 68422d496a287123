"""Decide whether a host needs a join token during installation, and obtain the token."""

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
    """Return the join token to store, prompting for it on a terminal if `token` is empty.

    Return "" if the host is not joining a cluster or is already a member of the requested cluster.
    Raise CommandError if the host belongs to another cluster or no token is available.
    """
    if not token:
        if not join or (data_dir / CA_FILE).exists() or Path(TOKEN_FILE).exists():
            return ""
        if not sys.stdin.isatty():
            raise CommandError(
                USAGE,
                "joining a cluster requires a join token",
                hint="cube cluster join-token    creates one; run it on a cluster node",
            )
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
    except OSError, ValueError:
        return token
    if not (isinstance(record, dict) and record.get("cluster_id")):
        return token
    if wanted not in map(fingerprint, known):
        raise CommandError(
            CONFLICT,
            "this host belongs to another cluster",
            f"{data_dir} contains data from cluster {record.get('cluster_name', '')}",
            f"cube agent uninstall --stop-tasks; rm -r {data_dir}    if the data is not needed; "
            "then run this command again",
        )
    return ""
