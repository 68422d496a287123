"""Helpers for unit/api/security/test_api_ca.py, which other tests use too."""

from cube.model import commands as c
from cube.model.ids import ClusterId
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import seal_envelope
from cube.trust.joining.certificates import CA_KEY_PURPOSE
from cube.trust.joining.keyring import first_gossip_key
from tests.fakes.keys import NODE_KEYS
from tests.fakes.served import Served
from tests.support.api.auth import IDS, bearer

OPERATOR, VIEWER = bearer(IDS["operator"]), bearer(IDS["viewer"])


def init_ca(api: Served) -> None:
    ca = X509Certificates()
    key = ca.make_key()
    api.world.do(
        c.InitTrust(
            ca.make_ca(ClusterId("cluster-1"), key, api.clock.now_ms()),
            seal_envelope(NODE_KEYS.cluster_key, CA_KEY_PURPOSE, key.encode()),
            b"h" * 32,
            first_gossip_key(NODE_KEYS, seal_envelope),
        )
    )
