"""Helpers for unit/network/test_names.py, which other tests use too."""

import dns.edns
import dns.flags
import dns.message
import dns.rdatatype
import dns.rrset
from dns.rcode import Rcode

from cube.model.job import PortSpec
from cube.network.core.names import Forward, NameTable, answer
from tests.fakes.mesh_cluster import SQL, MeshCluster, address, container
from tests.support.builders import group, job

HOST, OUTSIDE_HOST = "10.212.1.1", "192.0.2.7"


class Names:
    """One node's resolver in a cluster with three jobs.

    Job "shop" has three groups: db, web and api. The db group has two tasks and the alias Store,
    and the api group runs processes. Job "blog" has the groups db and web. Job "spy" shares no
    network with "shop".
    """

    def __init__(self) -> None:
        cluster = self.cluster = MeshCluster("n1", "n2")
        shop = {
            "db": container(count=2, ports={"sql": SQL}, aliases=("Store", "my_db")),
            "web": container(),
            "api": group(ports={"http": PortSpec()}),
        }
        cluster.submit(job("shop", shop))
        cluster.submit(
            job("blog", {"db": container(), "web": container(networks=("blog", "shop"))})
        )
        cluster.submit(job("spy", {"g": container()}))
        self.db = [
            address(task, at + 1) for at, task in enumerate(cluster.run("shop", "db", "n1", "n2"))
        ]
        self.web, self.blog, self.spy = [
            address(cluster.run(name, group_, "n1")[0], 1)
            for name, group_ in (("shop", "web"), ("blog", "web"), ("spy", "g"))
        ]
        self.api = cluster.run("shop", "api", "n2")[0]
        self.refresh()

    def refresh(self) -> None:
        self.table = NameTable(self.cluster.plan("n1"))

    def vip(self, job_: str, group_: str) -> str:
        return self.cluster.service("n1", job_, group_).address

    def reply(
        self, query: dns.message.Message, client: str, *, is_tcp: bool = False
    ) -> dns.message.Message:
        reply = answer(query.to_wire(), client, self.table, is_tcp=is_tcp)
        assert isinstance(reply, bytes), reply
        read = dns.message.from_wire(reply)
        assert query.is_response(read)
        return read

    def ask(self, asker: str, name: str, kind: str = "A") -> list[str] | str:
        """Resolve a name and return the sorted records.

        Return the name of the error code if the query fails, or "upstream" if the query is
        forwarded.
        """
        query = dns.message.make_query(name, kind)
        if answer(query.to_wire(), asker, self.table) is Forward.UPSTREAM:
            return "upstream"
        reply = self.reply(query, asker)
        if reply.rcode() != Rcode.NOERROR:
            assert not reply.answer
            return Rcode(reply.rcode()).name
        for rrset in reply.answer:
            assert (rrset.ttl, str(rrset.name)) == (5, name.removesuffix(".") + ".")
        return sorted(str(record) for rrset in reply.answer for record in rrset)
