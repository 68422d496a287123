"""Obtain a node's first certificate, by creating the cluster's CA or by presenting a join token."""

import asyncio
from codecs import BOM_UTF8
from collections.abc import Callable, Sequence
from functools import partial

from cube.agent.addresses import cluster_ports
from cube.agent.base import Base
from cube.agent.runtime.fatal_errors import EXIT_FAILED, EXIT_USAGE, Ended
from cube.host import entropy
from cube.model.errors import BadConfig, ConfigError, Unavailable
from cube.model.ids import ClusterId
from cube.model.parsing.addresses import with_host
from cube.model.security.trust import (
    SHARED_SECRET_CHARS_MAX,
    SHARED_SECRET_CHARS_MIN,
    JoinToken,
    parse_join_token,
    shared_envelope_key,
    shared_join_secret,
)
from cube.ports.cluster import BootstrapView
from cube.ports.trust import RefusalCode
from cube.trust.adapters import port_tests
from cube.trust.adapters.envelope import seal_envelope
from cube.trust.adapters.http_join import HttpJoin
from cube.trust.adapters.tls import CERTIFICATE
from cube.trust.joining.bootstrap import make_trust
from cube.trust.joining.call_back import CallBack, Unreachable
from cube.trust.joining.certificates import Enrolment

RETRY_S = 1.0
JOIN_TOKEN_BYTES_MAX = 1_024  # size limit for the token file; a token is 104 characters long
NONCE_BYTES = 16  # a nonce prevents an old response from being replayed


class FirstCertificate:
    """The procedure by which a node obtains its first certificate.

    Hosts that share a secret file (`bootstrap_expect`) trust each other without a join token,
    until the cluster is an hour old.
    """

    def __init__(self, base: Base) -> None:
        """Read the shared secret file, if any. Raise BadConfig if it is unusable."""
        self._base = base
        self._config = base.config
        self._shared_secret = _read_shared_secret(base.config.cluster.secret_file)
        self.answers = port_tests.Answers(entropy.secret(NONCE_BYTES))

    def make_trust(self, cluster_id: ClusterId) -> JoinToken:
        """Create a new cluster's CA and keys in the data directory, and return the join token."""
        new_trust = make_trust(
            cluster_id=cluster_id,
            node_id=self._base.node_id,
            names=self._base.trust.names,
            keys=self._base.keyring.create(entropy.secret),
            disk=self._base.disk,
            authority=self._base.trust.certificates,
            seal_envelope=seal_envelope,
            random_bytes=entropy.secret,
            now_ms=self._base.time.now_ms(),
            has_tokens=not self._config.insecure,
            join_secret=None
            if self._shared_secret is None
            else shared_join_secret(self._shared_secret),
        )
        return new_trust.join_token

    async def enrol(self, addresses: Sequence[str], fingerprint: str) -> None:
        """Obtain a certificate from the cluster at `addresses`.

        `fingerprint` identifies the cluster's CA, if it was learned through the shared secret.
        Raise Unavailable if the cluster permanently rejects this node or cannot reach it, and
        AddressLearned if it reaches the node at another address.
        """
        if self._base.trust.has_certificate and not self._can_enrol:
            return  # an earlier attempt already obtained a certificate
        token = await self._join_token(addresses, fingerprint)
        enrolment = Enrolment(
            disk=self._base.disk,
            keyring=self._base.keyring,
            remote=HttpJoin(is_insecure=self._config.insecure),
            certificates=self._base.trust.certificates,
            on_obstacle=self._base.readiness.not_ready,
            check=self._make_call_back().check,
        )
        if enrolment.is_done(token):
            return
        base = self._base
        bind = self._config.bind
        try:
            with self.answers.listening(bind.address, bind.raft, bind.gossip):
                refusal = await enrolment.run(addresses, token, base.node_id, base.trust.names)
        except Unreachable as error:
            # A service must not use the token later, by surprise. Hosts that start together run
            # unattended, and try again, because their firewalls may not be set up yet.
            code = EXIT_FAILED if self._config.cluster.bootstrap_expect else EXIT_USAGE
            raise Ended(str(error), error.why, error.hint, code) from None
        if refusal is None:
            return
        why = refusal.message
        if refusal.code is RefusalCode.WRONG_SECRET and self._is_shared(token):
            why = (
                "[cluster] secret_file admits nodes only during the cluster's first hour; run "
                "`cube cluster join-token` on a node of the cluster, and start this agent with "
                "CUBE_JOIN_TOKEN"
            )
        raise Unavailable(f"the cluster refused to admit this node: {why}")

    def _make_call_back(self) -> CallBack:
        return CallBack(
            me=self._base.me,
            nonce=self.answers.nonce,
            may_learn="advertise" not in self._config.given_addresses,
            ports=cluster_ports(self._config),
            remote=HttpJoin(),
            accepts=port_tests.accepts,
        )

    def _is_shared(self, token: JoinToken | None) -> bool:
        """Return True if the token was derived from the shared secret."""
        shared = self._shared_secret
        return bool(token and shared and token.secret == shared_join_secret(shared))

    @property
    def _can_enrol(self) -> bool:
        auth = self._config.auth
        return self._config.insecure or bool(
            auth.join_token or auth.join_token_file or self._shared_secret
        )

    def move(self) -> None:
        """Delete the certificate after an address change, provided that a new one can be obtained."""
        if self._can_enrol:
            self._base.disk.delete(CERTIFICATE)

    async def _join_token(self, addresses: Sequence[str], fingerprint: str) -> JoinToken | None:
        if self._config.insecure:
            return None
        auth = self._config.auth
        text = auth.join_token or _read_join_token(auth.join_token_file)
        # A rebuilt host still has its bootstrap_expect, but needs a token after the first hour.
        if text and fingerprint in ("", (given := parse_join_token(text)).fingerprint):
            return given
        if self._shared_secret is None:
            raise BadConfig(
                [
                    ConfigError(
                        "CUBE_JOIN_TOKEN",
                        "a join token is required to join a cluster",
                        "run `cube cluster join-token` on a node of the cluster; sudo drops "
                        "environment variables, so use --token-file - to be prompted for the token",
                    )
                ]
            )
        if not fingerprint:
            fingerprint = await self._fetch_fingerprint(addresses)
        return JoinToken(fingerprint, shared_join_secret(self._shared_secret))

    async def _fetch_fingerprint(self, addresses: Sequence[str]) -> str:
        while True:
            for address in addresses:
                try:
                    return (await self.fetch_view(address)).ca_fingerprint
                except Unavailable as error:
                    self._base.readiness.not_ready(f"joining: {error}")
            await asyncio.sleep(RETRY_S)

    async def fetch_view(self, address: str) -> BootstrapView:
        """Fetch the bootstrap status of a peer that has the same shared secret.

        If the peer has a cluster, the status includes the CA's fingerprint. Raise Unavailable on
        failure.
        """
        assert self._shared_secret is not None, "bootstrap_expect goes with a secret file"
        nonce = entropy.secret(NONCE_BYTES).hex()
        # Behind NAT, a host may be unable to reach its own advertised address.
        is_own = address == self._base.me.http_address
        at = with_host(address, self._base.local_address) if is_own else address
        view = await HttpJoin().bootstrap(at, self._shared_secret, nonce)
        if view.cluster_id is not None and not view.ca_fingerprint:
            raise Unavailable(f"{address} is still creating its cluster")
        return view

    @property
    def seal_shared(self) -> Callable[[str, bytes], bytes] | None:
        if self._shared_secret is None:
            return None
        return partial(seal_envelope, shared_envelope_key(self._shared_secret))


def _read_join_token(path: str) -> str:
    """Read the join token from `path`, or return "" if no path is given.

    Raise BadConfig if the file is unreadable or the token is malformed.
    """
    if not path:
        return ""
    try:
        with open(path, "rb") as file:
            data = file.read(JOIN_TOKEN_BYTES_MAX).removeprefix(BOM_UTF8)
        text = data.decode("ascii", "replace").strip()
        parse_join_token(text)
    except OSError as error:
        problem = f"cannot read {path}: {error.strerror or error}"
    except ValueError as error:
        problem = f"{path}: {error}"
    else:
        return text
    raise BadConfig([ConfigError("auth.join_token_file", problem)])


def _read_shared_secret(path: str) -> bytes | None:
    if not path:
        return None
    try:
        with open(path, "rb") as file:
            data = file.read(SHARED_SECRET_CHARS_MAX + 1).strip()
    except OSError as error:
        problem = f"cannot read {path}: {error.strerror or error}"
        raise BadConfig([ConfigError("cluster.secret_file", problem)]) from error
    if not SHARED_SECRET_CHARS_MIN <= len(data) <= SHARED_SECRET_CHARS_MAX:
        problem = (
            f"{path} has {len(data)} characters; a secret must have {SHARED_SECRET_CHARS_MIN} to "
            f"{SHARED_SECRET_CHARS_MAX}"
        )
        hint = "create a secret with `cube cluster new-secret`, and copy it to all hosts"
        raise BadConfig([ConfigError("cluster.secret_file", problem, hint)])
    return data
