"""Revoke the cluster's tokens after a node's keys were stolen, without locking the caller out."""

from __future__ import annotations

import contextlib
import datetime
import os
import tempfile
from pathlib import Path

from cube.cli.context import Settings
from cube.cli.exits import clean
from cube.cli.output import age, note, out, print_json_result
from cube.client.client import Client
from cube.client.clustertime import now
from cube.model.paths import NODE_RECORD_FILE, OPERATOR_TOKEN_FILE
from cube.model.security.trust import FIRST_OPERATOR, RESTORED_OPERATOR, parse_api_token

RECENT = datetime.timedelta(days=30)
# These tokens are saved in a node's data directory. The cluster state does not record which node
# holds each token, so all of them are treated as stolen.
_ON_A_NODE = (FIRST_OPERATOR, RESTORED_OPERATOR)


def revoke_tokens(settings: Settings, *, keep_tokens: bool, stolen_node_id: str = "") -> list[str]:
    """Revoke tokens, and return the ids of the tokens that stay valid.

    The caller's token is removed only after its replacement has been saved or printed.
    """
    own = parse_api_token(settings.credentials.token or "").id
    tokens = {token.id: token for token in settings.client.tokens()}
    keep = [
        id_ for id_, token in tokens.items() if keep_tokens and token.description not in _ON_A_NODE
    ]
    # Revoke the other tokens first, because an attacker may have filled the token table, leaving no
    # room for a new token.
    settings.client.revoke_tokens([*keep, own])
    if own not in keep:
        description = tokens[own].description if own in tokens else ""
        keep.append(_replace_own(settings, description, stolen_node_id))
        settings.client.revoke_tokens(keep)
    if keep_tokens:
        note(
            f"removed the tokens that Cube wrote to {OPERATOR_TOKEN_FILE} files; others stay valid"
        )
        note(
            "check cube token ls: the node may have created new tokens or derived the ones "
            "issued by Cube 0.2.0"
        )
    else:
        note("removed all other API tokens; create new ones with cube token create")
    return keep


def _replace_own(settings: Settings, description: str, stolen_node_id: str) -> str:
    """Create a replacement operator token, save or print it for the user, and return its id."""
    source = settings.token_source()
    if source is not None and Path(source).name == OPERATOR_TOKEN_FILE:
        description = FIRST_OPERATOR
    created = settings.client.create_token("operator", None, description)
    if source is not None and _save(Path(source).resolve(), created.token, stolen_node_id):
        note(f"saved your new API token in {source}")
    else:
        note("your new API token (it will not be shown again):")
        print_json_result(settings, created)
        if settings.output != "json":
            out(created.token)
    settings.use_token(created.token)
    return created.id


def _save(path: Path, token: str, stolen_node_id: str) -> bool:
    """Replace a token file atomically.

    Return False if the file cannot be written or is on the compromised node.
    """
    from cube.host.file_disk import sync_path

    with contextlib.suppress(OSError):
        if (
            stolen_node_id
            and stolen_node_id.encode() in path.with_name(NODE_RECORD_FILE).read_bytes()
        ):
            return False
    try:
        if not path.is_file():
            return False
        fd, new = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        try:
            with open(fd, "w") as file:
                # keep the file's owner when running under sudo
                os.fchown(fd, path.stat().st_uid, -1)
                file.write(f"{token}\n")
                file.flush()
                os.fsync(fd)
            os.replace(new, path)
        finally:
            Path(new).unlink(missing_ok=True)
        sync_path(path.parent)
    except OSError:
        return False
    return True


def list_recent_nodes(client: Client) -> None:
    """Print the nodes that joined recently, because an attacker may have added one."""
    recent = [
        node
        for node in client.nodes()
        if node.joined_at and now() - datetime.datetime.fromisoformat(node.joined_at) < RECENT
    ]
    note(f"nodes that joined in the last {RECENT.days} days:" + ("" if recent else " none"))
    for node in recent:
        note(clean(f"  {node.name} at {node.http_address}, {age(node.joined_at)} ago"))
    note("every node gets the new keys; if you do not recognize one: cube node rm --compromised")
