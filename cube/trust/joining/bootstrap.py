"""A new cluster: which of its first nodes makes it, and what that node makes.

With bootstrap_expect each node vouches for one, for good, and says so only once it is durable.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from cube.model.commands import InitTrust
from cube.model.errors import BadPacket
from cube.model.ids import ClusterId, NodeId
from cube.model.paths import OPERATOR_TOKEN_FILE
from cube.model.security.join_tokens import JOIN_LIFETIME_MS
from cube.model.security.trust import (
    FIRST_OPERATOR,
    JOIN_SECRET_BYTES,
    KEY_BYTES,
    TOKEN_ID_CHARS,
    ApiToken,
    CertificateIdentity,
    JoinToken,
    NodeKeys,
    NodeRole,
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

FOUNDING = "founding.json"  # in the data directory, 0600: what the log has not got yet


# Which node


class Wait(msgspec.Struct, frozen=True):
    """Nothing to do yet; `why` is shown."""

    why: str


class Vouch(msgspec.Struct, frozen=True):
    node_id: NodeId


class Create(msgspec.Struct, frozen=True):
    """Every one of the expected nodes vouches for this one."""


class JoinThrough(msgspec.Struct, frozen=True):
    """`ca_fingerprint` is empty where there is no TLS to check it with."""

    address: str
    ca_fingerprint: str = ""


def bootstrap_step(
    me: NodeId,
    expect: int,
    vouches_for: NodeId | None,
    views: Sequence[tuple[str, BootstrapView | None]],
) -> Wait | Vouch | Create | JoinThrough:
    """The next safe step of one of `expect` nodes that were started with the same list.

    At most one node is ever vouched for by all: each vouches once, for the lowest id it saw when it
    saw all of them. Shape of `views`: one per address of the list, None where unreachable.
    """
    for address, view in views:
        if view is not None and view.cluster_id is not None:
            return JoinThrough(address, view.ca_fingerprint)
    missing = sorted(address for address, view in views if view is None)
    if missing:
        return Wait(f"waiting for {', '.join(missing)}")
    seen = {view.node_id: view for _, view in views if view is not None}
    if len(seen) != expect:
        return Wait(f"bootstrap_expect is {expect}, and the list leads to {len(seen)} nodes")
    if me not in seen:
        return Wait("the join list does not contain this node")
    wrong = sorted(node_id for node_id, view in seen.items() if view.expect != expect)
    if wrong:
        return Wait(f"bootstrap_expect differs at {', '.join(wrong)}")
    lowest = min(seen)
    if vouches_for is None:
        return Vouch(lowest)
    if vouches_for not in seen:
        return Wait(
            f"this node agreed to {vouches_for} as the first node, and that node is missing; "
            "if its disk is lost, empty all data directories and start again"
        )
    if vouches_for == me and all(view.vouches_for == me for view in seen.values()):
        return Create()
    return Wait("waiting for every node to agree on the first one")


# What it makes


class NewTrust(msgspec.Struct, frozen=True):
    """`command` goes into the log; the first node's own files are in its data directory already.
    `operator_token` None: the API of this cluster asks for none."""

    command: InitTrust
    join_token: JoinToken
    operator_token: ApiToken | None

    def __repr__(self) -> str:
        return "NewTrust()"


def make_api_token(random_bytes: RandomBytes) -> ApiToken:
    """A new one. Its id and hash are for CreateToken."""
    return ApiToken(random_bytes(TOKEN_ID_CHARS // 2).hex(), random_bytes(KEY_BYTES))


def make_trust(
    cluster_id: ClusterId,
    node_id: NodeId,
    names: Sequence[str],
    keys: NodeKeys,
    disk: Disk,
    authority: Certificates,
    seal_envelope: SealEnvelope,
    random_bytes: RandomBytes,
    now_ms: int,
    *,
    has_tokens: bool = True,
    join_secret: bytes | None = None,
) -> NewTrust:
    """A CA, and on disk: the first node's key, CA and certificate, the operator's token, and the
    command until the log has it. Called anew after a crash it makes all of it anew: nothing leaves
    this host before the node's record names the cluster. The certificate is written last.
    `join_secret` None: a random one, which ends after a while."""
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
        join_token_lifetime_ms=JOIN_LIFETIME_MS if join_secret is None else None,
        gossip_key=first_gossip_key(keys, seal_envelope),
        operator=None
        if operator is None
        else TokenRecord(
            id=operator.id,
            hash=secret_hash(operator.secret),
            role=TokenRole.OPERATOR,
            description=FIRST_OPERATOR,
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
    """What this node has founded and the log may not have. Raises BadPacket for a damaged file."""
    data = disk.read(FOUNDING)
    if data is None:
        return None
    try:
        return msgspec.json.decode(data, type=InitTrust)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadPacket(f"{FOUNDING} in the data directory is damaged") from error


def forget_pending_trust(disk: Disk) -> None:
    """The log has it."""
    disk.delete(FOUNDING)
