"""A manually driven state machine with a site, and a healthy proxy on every node."""

from cube.model.cluster import NodeFacts
from cube.model.job import PortSpec
from cube.model.lifecycle import Health
from cube.model.network.ingress import INGRESS_GROUP, INGRESS_JOB, ingress_job
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import job


class SiteCluster(MeshCluster):
    """A cluster in which group `web` of job `shop` has the sites, and a task on the first node.

    The default nodes are n1, n2 and n3, at 192.0.2.1, 192.0.2.2 and 192.0.2.3.
    """

    def __init__(self, *nodes: NodeFacts, sites: tuple[str, ...] = ("shop.example.com",)) -> None:
        nodes = nodes or tuple(mesh_facts(f"n{n}", advertise=f"192.0.2.{n}") for n in (1, 2, 3))
        super().__init__(*nodes)
        web = container(ingress=sites, ports={"http": PortSpec(target=80)})
        self.running(job("shop", {"web": web}))
        self.submit(ingress_job(self.state.settings.ingress.source))
        for node in nodes:
            number = self.state.nodes[node.id].number
            [proxy] = self.assign(INGRESS_JOB, INGRESS_GROUP, [number], node.name)
            self.report(proxy, "running", health=Health.HEALTHY)
