"""Helpers for unit/sites/test_site_loop.py, which other tests use too."""

from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.job import PortSpec
from cube.model.storage.stored_values import StoredKind
from cube.sites.adapters.site_certificates import X509SiteCertificates
from cube.sites.site_loop import SiteLoop
from tests.fakes.clock import FakeClock
from tests.fakes.keys import stored_values
from tests.fakes.mesh_cluster import MeshCluster, container
from tests.fakes.site_proxy import FakeSiteProxy
from tests.support.builders import job
from tests.support.waiting import until


class World:
    def __init__(self) -> None:
        self.cluster = MeshCluster("a")
        self.values = stored_values(lambda: self.cluster.state)
        self.proxy = FakeSiteProxy()
        self.loop = SiteLoop(
            node_id=NodeId("id-a"),
            states=self.cluster,
            proxy=self.proxy,
            certificates=X509SiteCertificates(),
            values=self.values,
            clock=FakeClock(),
        )

    def site(self, *hosts: str) -> None:
        group = container(ingress=hosts, ports={"http": PortSpec(target=80)})
        self.cluster.submit(job("shop", {"web": group}))

    def secret(self, host: str, pem: bytes) -> None:
        data, fingerprint = self.values.seal(f"cert/{host}", pem)
        self.cluster.do(
            c.StoreVersion(StoredKind.SECRET, f"cert/{host}", data, len(pem), fingerprint)
        )

    async def until_served(self, text: bytes) -> None:
        await until(lambda: text in self.proxy.serving)
