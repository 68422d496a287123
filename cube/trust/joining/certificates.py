"""Obtain (Enrolment), issue (EnrolmentService) and renew node certificates.

A joining node fetches the cluster's CA and compares it with the fingerprint in its join token. Only
then does it send the token's secret, and only to a peer with a certificate from that CA.
"""

import asyncio
import hmac
import logging
import re
from collections.abc import Awaitable, Callable, Sequence

from cube.model.cluster import ClusterState
from cube.model.diagnostics.log_throttle import LogThrottle
from cube.model.errors import BadPacket, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.parsing.addresses import is_private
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

# file names in the data directory; the files have mode 0600
CA = CA_FILE
CERTIFICATE = NODE_CERTIFICATE_FILE
KEY = NODE_KEY_FILE
# label that states the purpose of the encrypted envelope in which the Raft log stores the CA's key
CA_KEY_PURPOSE = "ca-key"
NAMES_MAX = 8  # maximum number of names and addresses per host
RETRY_S = 0.5  # initial retry delay; doubles up to RETRY_MAX_S
RETRY_MAX_S = 5.0
# Check frequently, because if the clock is set back, the node is unreachable until its certificate
# is renewed.
RENEW_CHECK_INTERVAL_S = 10.0
RENEW_RETRY_S = 60.0  # delay after a failed renewal; renewal starts 45 days before expiry
# the node id must fit in the header of a gossip packet
_NODE_ID = re.compile(r"[A-Za-z0-9-]{1,50}")
_PRIVATE_HINT = (
    "if that host is behind NAT, start its agent with --advertise and its public address"
)

_log = logging.getLogger(__name__)


class EnrolmentService:
    """The service that issues certificates to joining nodes.

    Any node can sign certificates. The CA's key is stored in the state, encrypted with the cluster
    key, which all nodes have.
    """

    def __init__(
        self,
        *,
        state: Callable[[], ClusterState],
        keyring: Keyring,
        certificates: Certificates,
        open_envelope: OpenEnvelope,
        clock: Clock,
        admission: Admission | None,
    ) -> None:
        """Create the service. If `admission` is None, any host may join (--insecure)."""
        self._admission = admission
        self._state = state
        self._keyring = keyring
        self._certificates = certificates
        self._open_envelope = open_envelope
        self._clock = clock
        self._refused = LogThrottle()

    def ca(self) -> str:
        """Return the CA certificate, which is public. Raise Unavailable if there is no CA yet."""
        pem, _ = self._state().trust.signing_ca
        if not pem:
            raise Unavailable("this cluster has no CA yet")
        return pem

    async def enrol(self, host: str, request: EnrolRequest) -> EnrolGrant | EnrolRefusal:
        """Issue a certificate to a new node that presents a valid join secret.

        Return a rejection if the request is not accepted. `host` is the address that the request
        came from.
        """
        refusal = await self._refusal(host, request.secret, request.node_id)
        if refusal is None and len(request.names) > NAMES_MAX:
            refusal = EnrolRefusal(RefusalCode.INVALID, "too many names")
        if (
            refusal is None and self._admission is not None
        ):  # Count the use last, so that a rejected request does not use up the token.
            refusal = await self._admission.count(secret_hash(request.secret), request.node_id)
        if refusal is None:
            answer = self._sign(request.node_id, request.request_pem, request.names)
            if isinstance(answer, str):
                _log.info("node_enrolled node=%s host=%s", request.node_id, host)
                return EnrolGrant(certificate_pem=answer, keys=self._keyring.known)
            refusal = answer
        return self._logged(refusal, host, request.node_id)

    async def screen(self, host: str, secret: bytes, node_id: NodeId) -> EnrolRefusal | None:
        """Return the reason why enrol() would reject this node, without using up its token."""
        refusal = await self._refusal(host, secret, node_id)
        return None if refusal is None else self._logged(refusal, host, node_id)

    def _logged(self, refusal: EnrolRefusal, host: str, node_id: NodeId) -> EnrolRefusal:
        # Rate-limit the log messages, because unauthenticated clients can send many requests.
        count = self._refused.note(self._clock.monotonic_ms())
        if count:
            # The node id is untrusted input, so it is quoted and truncated.
            _log.warning(
                "node_refused count=%d node=%.60r host=%s reason=%s",
                count,
                node_id,
                host,
                refusal.code,
            )
        return refusal

    async def _refusal(self, host: str, secret: bytes, node_id: NodeId) -> EnrolRefusal | None:
        if not self._state().trust.ca_key_sealed or self._keyring.now is None:
            return EnrolRefusal(RefusalCode.NOT_READY, "this node cannot sign certificates yet")
        if not self._state().trust.admits_nodes:
            return EnrolRefusal(RefusalCode.NOT_READY, "the cluster's CA is being replaced")
        if self._admission is not None:
            refusal = await self._admission.check(host, secret, node_id)
            if refusal is not None:
                return refusal
        state = self._state()
        if not _NODE_ID.fullmatch(node_id):
            return EnrolRefusal(RefusalCode.INVALID, "invalid node id")
        if state.trust.is_removed(node_id):
            return EnrolRefusal(
                RefusalCode.REMOVED,
                "this node was removed from the cluster; to join again, it needs an empty data directory",
            )
        if node_id in state.nodes:
            # A certificate has already been issued for this node id. A join token must not let
            # anyone impersonate that node.
            return EnrolRefusal(
                RefusalCode.TAKEN,
                "a node with this id is already registered",
            )
        return None

    def renew(
        self, node: CertificateIdentity, request_pem: str, names: Sequence[str]
    ) -> str | EnrolRefusal:
        """Issue a new certificate to a node that has authenticated with its current certificate."""
        if self._state().trust.is_removed(node.node_id):
            return EnrolRefusal(RefusalCode.REMOVED, "this node was removed from the cluster")
        if len(names) > NAMES_MAX:
            return EnrolRefusal(RefusalCode.INVALID, "too many names")
        return self._sign(node.node_id, request_pem, names)

    def _sign(self, node_id: NodeId, request_pem: str, names: Sequence[str]) -> str | EnrolRefusal:
        state = self._state()
        try:
            keys = self._keyring.known
            (ca_pem, ca_key_sealed) = state.trust.signing_ca
            ca_key = open_sealed(keys, self._open_envelope, CA_KEY_PURPOSE, ca_key_sealed)
        except (BadPacket, Unavailable) as error:
            return EnrolRefusal(
                RefusalCode.NOT_READY, f"this node cannot sign certificates: {error}"
            )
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
    """The client that obtains a node's first certificate.

    `on_obstacle` receives status messages to show while the node waits. `check(address, ca_pem,
    secret)` is called before the token is used, and may reject the attempt (see CallBack.check).
    """

    def __init__(
        self,
        *,
        disk: Disk,
        keyring: Keyring,
        remote: JoinRemote,
        certificates: Certificates,
        on_obstacle: Callable[[str], None],
        check: Callable[[str, str, bytes], Awaitable[EnrolRefusal | None]] | None = None,
    ) -> None:
        self._check = check
        self._disk = disk
        self._keyring = keyring
        self._remote = remote
        self._certificates = certificates
        self._on_obstacle = on_obstacle

    def is_done(self, token: JoinToken | None) -> bool:
        """Return True if the node has a certificate from the CA identified by the join token.

        The certificate is saved last, so its presence means that the other files exist too.
        """
        ca_pem = self._disk.read(CA)
        if ca_pem is None or self._disk.read(CERTIFICATE) is None:
            return False
        return token is None or self._matches_token(ca_pem.decode("ascii", "replace"), token)

    def _matches_token(self, ca_pem: str, token: JoinToken) -> bool:
        return hmac.compare_digest(self._certificates.fingerprint(ca_pem), token.fingerprint)

    async def run(
        self,
        addresses: Sequence[str],
        token: JoinToken | None,
        node_id: NodeId,
        names: Sequence[str],
    ) -> EnrolRefusal | None:
        """Request a certificate, retrying until it is granted or permanently rejected.

        Return None once the node's key, the CA, the cluster's keys and the certificate are in the
        data directory. Otherwise return the rejection. Without a token, any server that responds is
        trusted.
        """
        pause_s = RETRY_S
        while True:
            for address in addresses:
                answer = await self._try_address(address, token, node_id, tuple(names))
                if isinstance(answer, EnrolRefusal) and answer.is_final:
                    return answer
                if answer is None:
                    return None
                self._on_obstacle(f"joining: {answer.message}")
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, RETRY_MAX_S)

    async def _try_address(
        self, address: str, token: JoinToken | None, node_id: NodeId, names: tuple[str, ...]
    ) -> EnrolRefusal | None:
        """Try to obtain a certificate from the node at the given address.

        Return None on success, in which case all files have been saved. Return a rejection on
        failure.
        """
        ca_pem = ""
        try:
            ca_pem = await self._remote.ca(address)
            if token is not None and not self._matches_token(ca_pem, token):
                # This address may be wrong or intercepted while the others are fine, so try the
                # next address.
                return _not_ready(
                    f"{address} does not belong to the join token's cluster; the token was not sent"
                )
            if (
                token
                and self._check
                and (refusal := await self._check(address, ca_pem, token.secret))
            ):
                return refusal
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
                return _not_ready(f"{address} issued a certificate for another node")
        except BadPacket as error:
            return _not_ready(f"{address} sent an invalid certificate: {error}")
        except Unavailable as error:
            if not ca_pem and is_private(address.rpartition(":")[0]):
                return _not_ready(f"{error}; {_PRIVATE_HINT}")
            return _not_ready(str(error))
        self._keyring.take(answer.keys)
        self._disk.replace(CA, ca_pem.encode())
        self._disk.replace(CERTIFICATE, answer.certificate_pem.encode())
        return None

    def _key(self) -> str:
        """Return the node's private key. If there is none yet, create and save it first."""
        saved_key = self._disk.read(KEY)
        if saved_key is not None:
            return saved_key.decode("ascii", "replace")
        new_key = self._certificates.make_key()
        self._disk.replace(KEY, new_key.encode())
        return new_key


def _not_ready(message: str) -> EnrolRefusal:
    return EnrolRefusal(RefusalCode.NOT_READY, message)


class Renewal:
    """A loop that renews the node's certificate when necessary.

    `renew` requests a new certificate and installs it in the files and TLS contexts. `fits` returns
    True if the current certificate covers the node's host names.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        present: Callable[[], NodeCertificate],
        renew: Callable[[], None],
        fits: Callable[[], bool] = lambda: True,
        is_synced: Callable[[], bool] = lambda: True,
    ) -> None:
        """Create the loop. `is_synced` returns True once the cluster clock can be trusted."""
        self._clock = clock
        self._present = present
        self._renew = renew
        self._fits = fits
        self._is_synced = is_synced

    async def run(self) -> None:
        """Check and renew the certificate until cancelled."""
        while True:
            sleep_s = await self._check()
            await asyncio.sleep(sleep_s)

    async def _check(self) -> float:
        """Renew the certificate if necessary, and return the number of seconds until the next check."""
        now_ms = self._clock.now_ms()
        retry_s = RENEW_RETRY_S
        try:
            certificate = self._present()
            is_due = now_ms >= certificate.renew_at_ms() or self._is_future_dated(
                certificate, now_ms
            )
            if now_ms >= certificate.not_after_ms:
                # The certificate has expired and the node is unreachable, so retry soon. The keys
                # needed for signing may still be loading.
                retry_s = RENEW_CHECK_INTERVAL_S
            if not is_due and self._fits():
                return min(RENEW_CHECK_INTERVAL_S, (certificate.renew_at_ms() - now_ms) / 1000 + 1)
            self._renew()
        except (Unavailable, OutcomeUnknown, BadPacket) as error:
            _log.warning("certificate_not_renewed cause=%s", error)
            return retry_s
        _log.info("certificate_renewed not_after_ms=%d", self._present().not_after_ms)
        # Avoid a busy loop if an incorrect clock makes the new certificate appear due for renewal
        # as well.
        return RENEW_RETRY_S

    def _is_future_dated(self, certificate: NodeCertificate, now_ms: int) -> bool:
        """Return True if the certificate should be renewed because it is dated in the future.

        If this node's own clock is behind, a new certificate would look expired to all other nodes.
        In that case the node keeps its current certificate, so that it can still ask the other
        nodes for the time.
        """
        is_accepted = certificate.not_before_ms <= now_ms
        return certificate.is_issued_in_future(now_ms) and (self._is_synced() or not is_accepted)
