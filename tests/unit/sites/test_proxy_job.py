"""The job that serves sites: made once, and then a job like others."""

from __future__ import annotations

import msgspec

from cube.model import commands as c
from cube.model.cluster import port_key
from cube.model.ids import JobId
from cube.model.job import PortSpec, Protocol
from cube.model.network.addressing import Mesh, MeshKind
from cube.model.network.ingress import INGRESS_JOB, IngressSettings, ingress_job
from cube.model.outcome import Rejected
from cube.sites.core.proxy_job import ACTOR, IDLE_MS, explain_sites, next_step, warnings
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import job

SITE = container(ingress=("shop.org",), ports={"http": PortSpec(target=80)})
PORT_80 = container(ports={"http": PortSpec(target=80, publish=80)})


class Leading(MeshCluster):
    """With a leader that looks after the proxies."""

    def step(self, idle_ms: int = 0) -> str:
        """What it did: the command's name and how it went."""
        body = next_step(self.state, idle_ms, JobId(f"new-{self.state.index}"))
        if body is None:
            return ""
        outcome = self.do(body, actor=ACTOR)
        return "refused" if isinstance(outcome, Rejected) else type(body).__name__

    def why(self, name: str = "shop") -> list[str]:
        return [one.summary for one in explain_sites(self.state, name)]

    def version(self) -> int:
        found = self.state.job_named(INGRESS_JOB)
        assert found is not None
        return found.version

    def change(self, **changes: object) -> None:
        """A user does."""
        found = self.state.job_named(INGRESS_JOB)
        assert found is not None
        self.submit(msgspec.structs.replace(found.spec, **changes))


def test_it_comes_with_the_first_site_and_goes_some_time_after_the_last() -> None:
    cluster = Leading("a")
    assert cluster.step(IDLE_MS) == ""
    cluster.submit(job("shop", {"web": SITE}))
    assert (cluster.step(), cluster.step()) == ("SubmitJob", "")
    cluster.do(c.DeleteJob("shop"))
    assert (cluster.step(IDLE_MS - 1), cluster.step(IDLE_MS)) == ("", "DeleteJob")


def test_what_a_user_has_changed_stays_as_it_is() -> None:
    cluster = Leading("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.step()
    cluster.change(priority=10)
    cluster.do(c.ChangeSettings(ingress=IngressSettings("other")))
    assert cluster.step() == ""
    cluster.do(c.DeleteJob("shop"))
    assert cluster.step(IDLE_MS) == ""


def test_it_follows_the_image_of_the_settings_also_after_a_restart_by_hand() -> None:
    cluster = Leading("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.step()
    cluster.do(c.RestartJob(INGRESS_JOB))
    cluster.do(c.ChangeSettings(ingress=IngressSettings("other")))
    assert (cluster.step(), cluster.step(), cluster.version()) == ("SubmitJob", "", 3)


def test_one_that_an_earlier_release_made_is_not_replaced() -> None:
    """Its image had the short name. All proxies would go with the first leader of this release."""
    cluster = Leading("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.do(c.SubmitJob(ingress_job("caddy:2"), JobId("old")), actor=ACTOR)
    assert cluster.step() == ""
    cluster.do(c.ChangeSettings(ingress=IngressSettings("caddy:3")))
    assert cluster.step() == "SubmitJob"


def test_one_that_is_stopped_stays_so_and_one_that_is_deleted_comes_back() -> None:
    cluster = Leading("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.step()
    cluster.do(c.StopJob(INGRESS_JOB))
    assert cluster.step() == ""
    assert cluster.why() == ["shop.org: job cube-ingress is stopped"]
    cluster.do(c.DeleteJob(INGRESS_JOB))
    assert cluster.step() == "SubmitJob"


def test_a_job_that_has_the_port_is_named() -> None:
    cluster = Leading("a")
    cluster.submit(job("mine", {"web": PORT_80}))
    cluster.submit(job("shop", {"web": SITE}))
    assert cluster.step() == "refused"
    assert cluster.why() == ["shop.org: port 80 of every node is job mine's"]
    cluster.do(c.DeleteJob("mine"))
    assert cluster.step() == "SubmitJob"


def test_proxies_that_do_not_run_and_hosts_that_use_the_port_are_named() -> None:
    cluster = Leading(
        "a",
        mesh_facts(
            "b", mesh=Mesh(MeshKind.KERNEL, "key", 7703, 1420, "", (port_key(80, Protocol.TCP),))
        ),
    )
    cluster.submit(job("shop", {"web": SITE}))
    cluster.step()
    [task, _] = cluster.run(INGRESS_JOB, "proxy", "a", "b", state="scheduled")
    cluster.report(task.id, "preparing", message="there is no image caddy:2")
    [one] = explain_sites(cluster.state, "shop")
    assert one.summary == "shop.org: no task of cube-ingress serves"
    assert [reason.message for reason in one.reasons] == ["there is no image caddy:2"]
    cluster.report(task.id, "running", health="healthy")
    [one] = explain_sites(cluster.state, "shop")
    assert [reason.message for reason in one.reasons] == ["on b another program has port 80"]
    assert cluster.why(INGRESS_JOB) == []


def test_on_loopback_without_a_network_sites_are_not_served_and_it_is_said() -> None:
    spec = job("shop", {"web": SITE})
    lonely = mesh_facts("a", mesh=Mesh(MeshKind.ENGINE), advertise="127.0.0.1")
    assert warnings(MeshCluster("a").state, spec) == []
    [said] = warnings(MeshCluster(lonely).state, spec)
    assert said.startswith("groups.web.ingress: not served: the nodes have loopback addresses")
    cluster = Leading(lonely)
    cluster.submit(spec)
    assert cluster.step() == ""
    assert [f"groups.web.ingress: {one.removeprefix('shop.org: ')}" for one in cluster.why()] == [
        said
    ]
