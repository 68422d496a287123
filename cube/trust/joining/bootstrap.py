"""Choose the node that creates a new cluster, and generate the cluster's CA and tokens.

With bootstrap_expect, each node nominates ("vouches for") one node to create the cluster. The
choice is permanent, and is announced only after it has been saved.
"""

from collections.abc import Sequence

import msgspec

from cube.model.commands import InitTrust
from cube.model.errors import BadPacket
from cube.model.ids import ClusterId, NodeId
from cube.model.paths import OPERATOR_TOKEN_FILE
from cube.model.security.trust import (
    JOIN_SECRET_BYTES,
    KEY_BYTES,
    TOKEN_ID_CHARS,
    ApiToken,
    CertificateIdentity,
    JoinToken,
    NodeKeys,
    NodeRole,
    NodeToken,
    TokenRecord,
    TokenRole,
    format_api_token,
    secret_hash,
)
from cube.ports.cluster import BootstrapView
from cube.ports.disk import Disk
from cube.ports.trust import Certificates
from cube.trust.joining.certificates import CA, CA_KEY_PURPOSE, CERTIFICATE, KEY
from cube.trust.joining.keyring import RandomBytes, SealEnvelope, first_gossip_key

# File in the data directory (mode 0600) that holds the InitTrust command until the command has been
# written to the Raft log.
FOUNDING = "founding.json"


# Choosing the first node


class Wait(msgspec.Struct, frozen=True):
    """The decision to wait, with a reason to show to the user."""

    why: str


class Vouch(msgspec.Struct, frozen=True):
    node_id: NodeId


class Create(msgspec.Struct, frozen=True):
    """The decision to create the cluster, because all expected nodes have nominated this node."""


class JoinThrough(msgspec.Struct, frozen=True):
    """The decision to join an existing cluster through the given address.

    `ca_fingerprint` is empty if TLS is not in use.
    """

    address: str
    ca_fingerprint: str = ""


def bootstrap_step(
    me: NodeId,
    expect: int,
    vouches_for: NodeId | None,
    views: Sequence[tuple[str, BootstrapView | None]],
) -> Wait | Vouch | Create | JoinThrough:
    """Return this node's next step towards forming a cluster of `expect` nodes.

    All nodes start with the same join list. Each node waits until it has seen all nodes, and then
    nominates the node with the lowest id. A nomination never changes, so at most one node is ever
    nominated by all nodes. `views` holds the bootstrap status of each address in the list, with
    None for an unreachable node.
    """
    for address, view in views:
        if view is not None and view.cluster_id is not None:
            return JoinThrough(address, view.ca_fingerprint)
    missing = sorted(address for address, view in views if view is None)
    if missing:
        return Wait(f"waiting for {', '.join(missing)}")
    views_by_id = {view.node_id: view for _, view in views if view is not None}
    if len(views_by_id) != expect:
        return Wait(
            f"bootstrap_expect is {expect}, but the join list resolves to {len(views_by_id)} nodes"
        )
    if me not in views_by_id:
        return Wait("the join list does not contain this node")
    mismatched = sorted(node_id for node_id, view in views_by_id.items() if view.expect != expect)
    if mismatched:
        return Wait(f"bootstrap_expect is different on {', '.join(mismatched)}")
    lowest = min(views_by_id)
    if vouches_for is None:
        return Vouch(lowest)
    if vouches_for not in views_by_id:
        return Wait(
            f"this node agreed to {vouches_for} as the first node, but that node is missing; "
            "if its disk is lost, empty all data directories and start again"
        )
    if vouches_for == me and all(view.vouches_for == me for view in views_by_id.values()):
        return Create()
    return Wait("waiting for every node to agree on which node creates the cluster")


# Creating the cluster's CA and tokens


class NewTrust(msgspec.Struct, frozen=True):
    """The credentials of a new cluster, and the command that records them in the Raft log.

    The first node's credential files have already been written to its data directory.
    `operator_token` is None if the cluster's API requires no tokens.
    """

    command: InitTrust
    join_token: JoinToken
    operator_token: ApiToken | None

    def __repr__(self) -> str:
        return "NewTrust()"


def make_api_token(random_bytes: RandomBytes) -> ApiToken:
    """Return a new random API token. Its id and hash can be passed to CreateToken."""
    return ApiToken(random_bytes(TOKEN_ID_CHARS // 2).hex(), random_bytes(KEY_BYTES))


def make_trust(
    *,
    cluster_id: ClusterId,
    node_id: NodeId,
    names: Sequence[str],
    keys: NodeKeys,
    disk: Disk,
    authority: Certificates,
    seal_envelope: SealEnvelope,
    random_bytes: RandomBytes,
    now_ms: int,
    has_tokens: bool = True,
    join_secret: bytes | None = None,
) -> NewTrust:
    """Create the cluster's CA and tokens, and write the first node's files.

    The files are the node's key, the CA, the node's certificate (written last), the operator's
    token and the pending log command. Calling this again after a crash regenerates everything. That
    is safe because nothing leaves the host until the cluster's id is saved in the node's record. If
    `join_secret` is None, a random secret is used. Either kind expires after an hour.
    """
    ca_key = authority.make_key()
    ca_pem = authority.make_ca(cluster_id, ca_key, now_ms)
    key = authority.make_key()
    identity = CertificateIdentity(cluster_id, NodeRole.NODE, node_id)
    certificate = authority.issue(
        ca_pem, ca_key, authority.make_request(key), identity, names, now_ms
    )
    join_token = JoinToken(
        authority.fingerprint(ca_pem), join_secret or random_bytes(JOIN_SECRET_BYTES)
    )
    operator = make_api_token(random_bytes) if has_tokens else None
    command = InitTrust(
        ca_certificate_pem=ca_pem,
        ca_key_sealed=seal_envelope(keys.cluster_key, CA_KEY_PURPOSE, ca_key.encode()),
        join_token_hash=secret_hash(join_token.secret),
        gossip_key=first_gossip_key(keys, seal_envelope),
        operator=None
        if operator is None
        else TokenRecord(
            id=operator.id,
            hash=secret_hash(operator.secret),
            role=TokenRole.OPERATOR,
            description=NodeToken.FIRST_OPERATOR,
            key=authority.token_key(operator.secret),
        ),
    )
    disk.replace(FOUNDING, msgspec.json.encode(command))
    if operator is not None:
        disk.replace(OPERATOR_TOKEN_FILE, format_api_token(operator).encode() + b"\n")
    for name, pem in ((KEY, key), (CA, ca_pem), (CERTIFICATE, certificate)):
        disk.replace(name, pem.encode())
    return NewTrust(command, join_token, operator)


def pending_trust(disk: Disk) -> InitTrust | None:
    """Return the saved InitTrust command, or None if there is none.

    The command may not have been written to the Raft log yet. Raise BadPacket if the file is
    damaged.
    """
    data = disk.read(FOUNDING)
    if data is None:
        return None
    try:
        return msgspec.json.decode(data, type=InitTrust)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadPacket(f"{FOUNDING} in the data directory is damaged") from error


def forget_pending_trust(disk: Disk) -> None:
    """Delete the saved InitTrust command once it is in the log."""
    disk.delete(FOUNDING)
