"""A node's certificate: it gets one for a join token (Enrolment), from any node (EnrolDesk), and renews it.

The joiner learns which CA the cluster has, compares it with its token, and only then sends the
token's secret, to a peer that shows a certificate of that very CA.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import re
from collections.abc import Callable, Sequence

from cube.model.cluster import ClusterState
from cube.model.diagnostics.log_throttle import LogThrottle
from cube.model.errors import BadPacket, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.paths import CA_FILE, NODE_CERTIFICATE_FILE, NODE_KEY_FILE
from cube.model.security.trust import (
    CertificateIdentity,
    JoinToken,
    NodeCertificate,
    NodeRole,
    secret_hash,
)
from cube.ports.clock import Clock
from cube.ports.disk import Disk
from cube.ports.trust import (
    Certificates,
    EnrolGrant,
    EnrolRefusal,
    EnrolRequest,
    JoinRemote,
    RefusalCode,
)
from cube.trust.admission import Admission
from cube.trust.joining.keyring import Keyring, OpenEnvelope, open_sealed

CA, CERTIFICATE, KEY = CA_FILE, NODE_CERTIFICATE_FILE, NODE_KEY_FILE  # in the data directory, 0600
CA_KEY_PURPOSE = "ca-key"  # of an envelope in the log
NAMES_MAX = 8  # a host's names and addresses
RETRY_S = 0.5  # first pause between attempts; doubles up to
RETRY_MAX_S = 5.0
RENEW_LOOK_S = 10.0  # a clock may be set back, and the node is not reached until it is renewed
RENEW_RETRY_S = 60.0  # after a failure: there are 45 days
_NODE_ID = re.compile(r"[A-Za-z0-9-]{1,50}")  # what fits the envelope of gossip

_log = logging.getLogger(__name__)


class EnrolDesk:
    """Any node can sign: the CA's key is in the state, sealed with the key that all nodes have."""

    def __init__(
        self,
        state: Callable[[], ClusterState],
        keyring: Keyring,
        certificates: Certificates,
        open_envelope: OpenEnvelope,
        clock: Clock,
        admission: Admission | None,
    ) -> None:
        """`admission` None: whoever reaches this desk may join (--insecure)."""
        self._admission = admission
        self._state = state
        self._keyring = keyring
        self._certificates = certificates
        self._open_envelope = open_envelope
        self._clock = clock
        self._refused = LogThrottle()

    def ca(self) -> str:
        """For anyone who asks. Raises Unavailable while there is none."""
        pem, _ = self._state().trust.signing_ca
        if not pem:
            raise Unavailable("this cluster has no CA yet")
        return pem

    async def enrol(self, host: str, request: EnrolRequest) -> EnrolGrant | EnrolRefusal:
        """A certificate for a new node that knows the secret. `host` is where it asks from."""
        refusal = await self._refusal(host, request)
        if (
            refusal is None and self._admission is not None
        ):  # counted last: only who gets it uses it
            refusal = await self._admission.count(secret_hash(request.secret), request.node_id)
        if refusal is None:
            answer = self._sign(request.node_id, request.request_pem, request.names)
            if isinstance(answer, str):
                _log.info("node_enrolled node=%s host=%s", request.node_id, host)
                return EnrolGrant(certificate_pem=answer, keys=self._keyring.known)
            refusal = answer
        count = self._refused.note(self._clock.monotonic_ms())  # anybody may ask, and often
        if count:
            # The id may be anything as long as the secret is not right: quoted, and cut.
            _log.warning(
                "node_refused count=%d node=%.60r host=%s reason=%s",
                count, request.node_id, host, refusal.code,
            )  # fmt: skip
        return refusal

    async def _refusal(self, host: str, request: EnrolRequest) -> EnrolRefusal | None:
        if not self._state().trust.ca_key_sealed or self._keyring.now is None:
            return EnrolRefusal(RefusalCode.NOT_READY, "this node cannot sign certificates yet")
        if not self._state().trust.lets_nodes_in:
            return EnrolRefusal(RefusalCode.NOT_READY, "the cluster's CA is being replaced")
        if self._admission is not None:
            refusal = await self._admission.check(host, request.secret, request.node_id)
            if refusal is not None:
                return refusal
        state = self._state()
        if not _NODE_ID.fullmatch(request.node_id) or len(request.names) > NAMES_MAX:
            return EnrolRefusal(RefusalCode.INVALID, "no id of a node, or too many names")
        if state.trust.is_removed(request.node_id):
            return EnrolRefusal(
                RefusalCode.REMOVED,
                "this node was removed from the cluster; to join again, it needs an empty data directory",
            )
        if request.node_id in state.nodes:
            # It has a certificate, or had one: a token must not make anybody another node.
            return EnrolRefusal(
                RefusalCode.TAKEN,
                "a node with this id is already registered",
            )
        return None

    def renew(
        self, node: CertificateIdentity, request_pem: str, names: Sequence[str]
    ) -> str | EnrolRefusal:
        """A new certificate for a node that has shown its present one."""
        if self._state().trust.is_removed(node.node_id):
            return EnrolRefusal(RefusalCode.REMOVED, "this node was removed from the cluster")
        if len(names) > NAMES_MAX:
            return EnrolRefusal(RefusalCode.INVALID, "too many names")
        return self._sign(node.node_id, request_pem, names)

    def _sign(self, node_id: NodeId, request_pem: str, names: Sequence[str]) -> str | EnrolRefusal:
        state = self._state()
        try:
            keys, (ca_pem, ca_key_sealed) = self._keyring.known, state.trust.signing_ca
            ca_key = open_sealed(keys, self._open_envelope, CA_KEY_PURPOSE, ca_key_sealed)
        except (BadPacket, Unavailable) as error:
            return EnrolRefusal(RefusalCode.NOT_READY, f"this node cannot sign: {error}")
        identity = CertificateIdentity(state.cluster_id, NodeRole.NODE, node_id)
        try:
            return self._certificates.issue(
                ca_pem,
                ca_key.decode(),
                request_pem,
                identity,
                names,
                self._clock.now_ms(),
            )
        except BadPacket as error:
            return EnrolRefusal(RefusalCode.INVALID, str(error))


class Enrolment:
    """A node without a certificate gets one. `on_obstacle` gets the sentence to show meanwhile."""

    def __init__(
        self,
        disk: Disk,
        keyring: Keyring,
        remote: JoinRemote,
        certificates: Certificates,
        on_obstacle: Callable[[str], None],
    ) -> None:
        self._disk = disk
        self._keyring = keyring
        self._remote = remote
        self._certificates = certificates
        self._on_obstacle = on_obstacle

    def is_done(self, token: JoinToken | None) -> bool:
        """There is a certificate (it is the last thing that is kept: where it is, all is), by the
        CA that the token names."""
        ca_pem = self._disk.read(CA)
        if ca_pem is None or self._disk.read(CERTIFICATE) is None:
            return False
        return token is None or self._is_of(ca_pem.decode("ascii", "replace"), token)

    def _is_of(self, ca_pem: str, token: JoinToken) -> bool:
        return hmac.compare_digest(self._certificates.fingerprint(ca_pem), token.fingerprint)

    async def run(
        self,
        addresses: Sequence[str],
        token: JoinToken | None,
        node_id: NodeId,
        names: Sequence[str],
    ) -> EnrolRefusal | None:
        """None: key, CA, keys and certificate are in the data directory. A refusal: asking again
        would not help. Asks for ever otherwise. Without a token whoever answers is believed."""
        pause_s = RETRY_S
        while True:
            for address in addresses:
                answer = await self._ask(address, token, node_id, tuple(names))
                if isinstance(answer, EnrolRefusal) and answer.is_final:
                    return answer
                if answer is None:
                    return None
                self._on_obstacle(f"joining: {answer.message}")
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, RETRY_MAX_S)

    async def _ask(
        self, address: str, token: JoinToken | None, node_id: NodeId, names: tuple[str, ...]
    ) -> EnrolRefusal | None:
        """None: all is kept."""
        try:
            ca_pem = await self._remote.ca(address)
            if token is not None and not self._is_of(ca_pem, token):
                # Maybe only this address is wrong, or somebody sits in between: ask the next.
                return _later(
                    f"{address} does not belong to the join token's cluster; the token was not sent"
                )
            key_pem = self._key()
            request = EnrolRequest(
                node_id=node_id,
                secret=token.secret if token is not None else b"",
                request_pem=self._certificates.make_request(key_pem),
                names=names,
            )
            answer = await self._remote.enrol(address, ca_pem, request)
            if isinstance(answer, EnrolRefusal):
                return answer
            self._certificates.verify_issued(answer.certificate_pem, ca_pem, key_pem)
            if self._certificates.node_of(answer.certificate_pem).node_id != node_id:
                return _later(f"{address} issued a certificate for another node")
        except BadPacket as error:
            return _later(f"{address} sent an invalid certificate: {error}")
        except Unavailable as error:
            return _later(str(error))
        self._keyring.take(answer.keys)
        self._disk.replace(CA, ca_pem.encode())
        self._disk.replace(CERTIFICATE, answer.certificate_pem.encode())
        return None

    def _key(self) -> str:
        """The node's, kept before anybody signs for it."""
        kept = self._disk.read(KEY)
        if kept is not None:
            return kept.decode("ascii", "replace")
        made = self._certificates.make_key()
        self._disk.replace(KEY, made.encode())
        return made


def _later(message: str) -> EnrolRefusal:
    return EnrolRefusal(RefusalCode.NOT_READY, message)


class Renewal:
    """`renew` asks the cluster for a new certificate and puts it in use (files, TLS contexts). `fits`: the
    present one names the node's hosts."""

    def __init__(
        self,
        clock: Clock,
        present: Callable[[], NodeCertificate],
        renew: Callable[[], None],
        fits: Callable[[], bool] = lambda: True,
        is_sure: Callable[[], bool] = lambda: True,
    ) -> None:
        """`is_sure`: ClusterClock's."""
        self._clock = clock
        self._present = present
        self._renew = renew
        self._fits = fits
        self._is_sure = is_sure

    async def run(self) -> None:
        """For ever."""
        while True:
            sleep_s = await self._look()
            await asyncio.sleep(sleep_s)

    async def _look(self) -> float:
        """Renewed if it was time. How long to sleep until the next look."""
        now_ms, retry_s = self._clock.now_ms(), RENEW_RETRY_S
        try:
            certificate = self._present()
            is_due = now_ms >= certificate.renew_at_ms() or self._is_of_the_future(
                certificate, now_ms
            )
            if now_ms >= certificate.not_after_ms:
                # The node is cut off; what it needs to sign may just be being loaded.
                retry_s = RENEW_LOOK_S
            if not is_due and self._fits():
                return min(RENEW_LOOK_S, (certificate.renew_at_ms() - now_ms) / 1000 + 1)
            self._renew()
        except (Unavailable, OutcomeUnknown, BadPacket) as error:
            _log.warning("certificate_not_renewed cause=%s", error)
            return retry_s
        _log.info("certificate_renewed not_after_ms=%d", self._present().not_after_ms)
        return RENEW_RETRY_S  # should it be of another clock and be old again, not in a circle

    def _is_of_the_future(self, certificate: NodeCertificate, now_ms: int) -> bool:
        """Where it is this node's clock that is behind, a new one would have expired for everybody else.
        One that others accept lets the node ask them what time it is."""
        is_accepted = certificate.not_before_ms <= now_ms
        return certificate.is_of_the_future(now_ms) and (self._is_sure() or not is_accepted)
