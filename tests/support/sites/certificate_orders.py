"""Helpers for unit/sites/test_certificate_orders.py, which other tests use too."""

import immutables
import msgspec

from cube.model.cluster import ClusterState
from cube.model.network.certificates import (
    LETS_ENCRYPT,
    CertificateSettings,
    CertificateStage,
    SiteCertificate,
)
from cube.model.storage.stored_values import Stored, StoredKind, StoredVersion

HOUR, DAY = 3_600_000, 86_400_000
SHOP, WWW = "shop.example.com", "www.example.com"


def state(
    *known: SiteCertificate,
    secrets: tuple[str, ...] = (),
    users: tuple[str, ...] = (),
    acme: str = LETS_ENCRYPT,
) -> ClusterState:
    base = ClusterState()
    settings = msgspec.structs.replace(base.settings, certificates=CertificateSettings(acme=acme))
    stored = {}
    for name in (*secrets, *users):
        version = StoredVersion(
            version=1, data=b"", fingerprint=b"", size_bytes=0, is_ordered=name in secrets
        )
        one = Stored(kind=StoredKind.SECRET, name=f"cert/{name}", versions=(version,))
        stored[one.ref.key] = one
    return msgspec.structs.replace(
        base,
        settings=settings,
        certificates=immutables.Map((one.name, one) for one in known),
        stored=immutables.Map(stored),
    )


def cert(name: str, stage: str, **changes: int | str) -> SiteCertificate:
    return SiteCertificate(name=name, stage=CertificateStage(stage), **changes)  # type: ignore[arg-type]
