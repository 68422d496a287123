"""Helpers for unit/trust/test_enrolment.py, which other tests use too."""

import asyncio
from typing import Any

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.ids import ClusterId, NodeId
from cube.model.outcome import Done
from cube.model.security.trust import (
    JoinToken,
    NodeKeys,
    secret_hash,
)
from cube.ports.trust import EnrolGrant, EnrolRefusal, EnrolRequest, RefusalCode
from cube.trust.adapters.authority import X509Certificates, make_ca
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.admission import (
    Admission,
)
from cube.trust.joining.certificates import (
    CA_KEY_PURPOSE,
    EnrolmentService,
)
from cube.trust.joining.keyring import first_gossip_key
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.keys import keyring
from tests.support.builders import Machine

CERTIFICATES = X509Certificates()
KEYS = NodeKeys(cluster_key=b"c" * 32, gossip_keys=(b"g" * 32,))
SECRET, NEW_SECRET = b"s" * 16, b"n" * 16
NODE = NodeId("7d1b7a52-0000-4000-8000-000000000002")
NODE_KEY = CERTIFICATES.make_key()
NODE_REQUEST = CERTIFICATES.make_request(NODE_KEY)
HOST = "10.0.0.2"


class EnrolmentRig:
    """The enrolment service of one node.

    The cluster has nodes n1 and n2, a CA and its first join token.
    """

    def __init__(self) -> None:
        self.machine = Machine("n1", "n2")
        self.cluster = FakeCluster(self.machine)
        self.clock = FakeClock()
        ca_key = self.ca_key = CERTIFICATES.make_key()
        self.ca = make_ca(ClusterId("cluster-1"), ca_key, self.clock.now_ms())
        sealed = seal_envelope(KEYS.cluster_key, CA_KEY_PURPOSE, ca_key.encode())
        gossip_key = first_gossip_key(KEYS, seal_envelope)
        self.init = c.InitTrust(self.ca, sealed, secret_hash(SECRET), gossip_key)
        assert self.machine.do(self.init) == Done()
        self.keyring = keyring(KEYS)
        self.service = self.another(self.cluster, "id-n1")

    def another(self, cluster: FakeCluster, node_id: str) -> EnrolmentService:
        """Return the enrolment service of another node."""
        admission = Admission(cluster, f"node:{node_id}", self.clock)
        return EnrolmentService(
            state=cluster.state,
            keyring=self.keyring,
            certificates=CERTIFICATES,
            open_envelope=open_envelope,
            clock=self.clock,
            admission=admission,
        )

    def state(self) -> ClusterState:
        return self.machine.state

    def make_token(self, secret: bytes, **changes: Any) -> None:
        assert self.machine.do(c.CreateJoinToken(secret_hash(secret), **changes)) == Done()

    @property
    def token(self) -> JoinToken:
        return JoinToken(CERTIFICATES.fingerprint(self.ca), SECRET)

    def ask(self, host: str = HOST, **changes: Any) -> EnrolGrant | EnrolRefusal:
        values: dict[str, Any] = {"node_id": NODE, "secret": SECRET, "request_pem": NODE_REQUEST}
        return asyncio.run(self.service.enrol(host, EnrolRequest(**(values | changes))))

    def refusal(self, host: str = HOST, **changes: Any) -> RefusalCode:
        answer = self.ask(host, **changes)
        assert isinstance(answer, EnrolRefusal), answer
        return answer.code
