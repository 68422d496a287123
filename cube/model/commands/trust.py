"""Commands that manage tokens, gossip keys and the cluster's CA."""

import msgspec

from cube.model.commands.cluster import RemoveNode
from cube.model.ids import NodeId
from cube.model.security.rotation import ResealedValue, RotationPhase
from cube.model.security.trust import GossipKey, RevokeTokens, TokenRecord, TokenRole


class InitTrust(msgspec.Struct, frozen=True, tag="init_trust"):
    """A command that sets the cluster's CA, first gossip key and first token.

    It is rejected if a CA exists.
    """

    ca_certificate_pem: str
    ca_key_sealed: bytes
    join_token_hash: bytes
    gossip_key: GossipKey
    operator: TokenRecord | None = None


class CreateJoinToken(msgspec.Struct, frozen=True, tag="join_token_create"):
    """A command to create a join token. The log holds only the hash of its secret.

    `lifetime_ms` and `uses` are unlimited if None. `ends_others` revokes all older join tokens.
    """

    hash: bytes
    lifetime_ms: int | None = None
    uses: int | None = None
    description: str = ""
    ends_others: bool = False


class UseJoinToken(msgspec.Struct, frozen=True, tag="join_token_use"):
    """A record that a node used a join token to get a certificate.

    Repeated use of the token by the same node counts only once.
    """

    hash: bytes
    node_id: NodeId


class RemoveJoinToken(msgspec.Struct, frozen=True, tag="join_token_remove"):
    id: str


class CreateToken(msgspec.Struct, frozen=True, tag="token_create"):
    """A command to create an API token, which never expires if `lifetime_ms` is None.

    `hash` and `key` (see TokenRecord) are derived from the secret, which never enters the log.
    """

    id: str
    hash: bytes
    role: TokenRole
    lifetime_ms: int | None = None
    description: str = ""
    key: bytes = b""
    app: str = ""


class NoteTokenUse(msgspec.Struct, frozen=True, tag="token_use"):
    """A node's report that it has just served requests with these API tokens."""

    ids: tuple[str, ...]


class RemoveToken(msgspec.Struct, frozen=True, tag="token_remove"):
    id: str


class InstallGossipKey(msgspec.Struct, frozen=True, tag="key_install"):
    """The first step of a gossip key rotation.

    Nodes start accepting packets encrypted with the new key, but do not yet encrypt with it.
    """

    key: GossipKey


class UseGossipKey(msgspec.Struct, frozen=True, tag="key_use"):
    """The second step of a gossip key rotation. All nodes start encrypting with the new key.

    The command is proposed once every live node has the key.
    """

    id: str


class RemoveGossipKey(msgspec.Struct, frozen=True, tag="key_remove"):
    """The last step of a gossip key rotation, after which packets with the old key are rejected.

    The active key cannot be removed.
    """

    id: str


class BeginCaRotation(msgspec.Struct, frozen=True, tag="ca_begin"):
    """A command to start rotating to a new CA and a new cluster key.

    `ca_key_sealed` is encrypted with the new cluster key. Once the rotation has started, new nodes
    cannot join with the old CA or an earlier join token. `replaces` is the key id of an unfinished
    rotation whose new key was lost. If `replaces` is empty, the command is valid only when no
    rotation is in progress, unless `compromised` is set. In that case it only records the theft.
    """

    ca_certificate_pem: str
    ca_key_sealed: bytes
    cluster_key_id: str
    reason: str = ""
    replaces: str = ""
    compromised: bool = False  # True if the old key was stolen; see CaRotation


class LockOut(msgspec.Struct, frozen=True, kw_only=True, tag="lock_out"):
    """A command that ends a thief's access in one entry. The leader then completes the rotation.

    `keep` lists the API tokens that stay valid. `caller` is the token that sent the command, and
    `successor` replaces it unless it is kept.
    """

    removal: RemoveNode | None
    rotation: BeginCaRotation
    keep: tuple[str, ...]
    caller: str
    successor: CreateToken | None

    def steps(self) -> list[RemoveNode | BeginCaRotation | RevokeTokens | CreateToken]:
        """Return the commands that this one consists of. Only the last revokes the caller's token."""
        first = [self.rotation] if self.removal is None else [self.removal, self.rotation]
        # The thief may have filled the table of tokens, so make room before creating one.
        others = RevokeTokens((*self.keep, self.caller))
        if self.successor is None:
            return [*first, others]
        return [*first, others, self.successor, RevokeTokens((*self.keep, self.successor.id))]


class ResealSecrets(msgspec.Struct, frozen=True, tag="ca_reseal"):
    """The leader's command to re-encrypt secrets.

    It does not create new versions or affect any tasks.
    """

    cluster_key_id: str
    values: tuple[ResealedValue, ...]

    def __repr__(self) -> str:
        return f"ResealSecrets({len(self.values)} values)"


class EndRotationPhase(msgspec.Struct, frozen=True, tag="ca_phase"):
    """The leader's command to end a phase of a CA rotation.

    The command is valid only if every node has completed the phase. Ending the last phase
    invalidates the old CA and the old cluster key.
    """

    cluster_key_id: str
    phase: RotationPhase
