"""Helpers for unit/trust/test_node_tls.py, which other tests use too."""

import time
from pathlib import Path

from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import CertificateIdentity, NodeRole
from cube.trust.adapters import tls
from cube.trust.adapters.authority import issue, make_ca, make_key, make_request

CLUSTER = ClusterId("cluster-1")


def now_ms() -> int:
    return int(time.time() * 1000)


class Authority:
    def __init__(self, cluster: str = CLUSTER) -> None:
        self.cluster = ClusterId(cluster)
        self.key = make_key()
        self.pem = make_ca(self.cluster, self.key, now_ms())

    def node(
        self, directory: Path, name: str, *, at_ms: int | None = None, cluster: str = ""
    ) -> Path:
        """Write a node's key, certificate and CA into `directory` and return the directory."""
        directory.mkdir(exist_ok=True)
        key = make_key()
        identity = CertificateIdentity(
            ClusterId(cluster or self.cluster), NodeRole.NODE, NodeId(name)
        )
        certificate = issue(
            self.pem, self.key, make_request(key), identity, ["127.0.0.1"], at_ms or now_ms()
        )
        (directory / tls.CA).write_text(self.pem)
        (directory / tls.KEY).write_text(key)
        (directory / tls.CERTIFICATE).write_text(certificate)
        return directory
