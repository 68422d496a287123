"""Tests for the ingress proxy job, which is an ordinary job that Cube creates automatically."""

import msgspec
import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.cluster import port_key
from cube.model.deployment import DeploymentStatus, DeploymentStep
from cube.model.ids import JobId
from cube.model.job import CheckSpec, CheckType, PortSpec, Protocol
from cube.model.levels import LEVEL, LEVEL_0_7
from cube.model.network.addressing import Mesh, MeshKind
from cube.model.network.ingress import INGRESS_JOB, PROXY_IMAGE, IngressSettings, ingress_job
from cube.model.outcome import Rejected
from cube.model.proxy_trust import ACTOR
from cube.model.spelling import JOB_FILE
from cube.sites.core.proxy_job import IDLE_MS, RETRY_IMAGE_MS, explain_sites, next_step, warnings
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import job

SITE = container(ingress=("shop.org",), ports={"http": PortSpec(target=80)})
PORT_80 = container(ports={"http": PortSpec(target=80, publish=80)})


class ProxyManagingCluster(MeshCluster):
    """A cluster whose leader manages the proxy job."""

    def step(self, idle_ms: int = 0) -> str:
        """Run the proxy job manager once and return the name of the command that it issued.

        Return "refused" if the command was rejected, or "" if there was nothing to do.
        """
        body = next_step(self.state, idle_ms, JobId(f"new-{self.state.index}"))
        if body is None:
            return ""
        outcome = self.do(body, actor=ACTOR)
        return "refused" if isinstance(outcome, Rejected) else type(body).__name__

    def why(self, name: str = "shop") -> list[str]:
        return [explanation.summary for explanation in explain_sites(self.state, name)]

    def version(self) -> int:
        found = self.state.job_named(INGRESS_JOB)
        assert found is not None
        return found.version

    def change(self, **changes: object) -> None:
        """Change the proxy job's spec as a user would."""
        found = self.state.job_named(INGRESS_JOB)
        assert found is not None
        self.submit(msgspec.structs.replace(found.spec, **changes))


def test_proxy_job_is_created_for_the_first_site_and_deleted_a_while_after_the_last_site_is_removed() -> (
    None
):
    cluster = ProxyManagingCluster("a")
    assert cluster.step(IDLE_MS) == ""
    cluster.submit(job("shop", {"web": SITE}))
    assert (cluster.step(), cluster.step()) == ("SubmitJob", "")
    cluster.do(c.DeleteJob("shop"))
    assert (cluster.step(IDLE_MS - 1), cluster.step(IDLE_MS)) == ("", "DeleteJob")


def test_proxy_job_changed_by_a_user_is_left_alone() -> None:
    cluster = ProxyManagingCluster("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.step()
    cluster.change(priority=10)
    cluster.do(c.ChangeSettings(ingress=IngressSettings("other")))
    assert cluster.step() == ""
    cluster.do(c.DeleteJob("shop"))
    assert cluster.step(IDLE_MS) == ""


def test_changing_proxy_image_setting_updates_the_proxy_job_even_after_a_manual_restart() -> None:
    cluster = ProxyManagingCluster("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.step()
    cluster.do(c.RestartJob(INGRESS_JOB))
    cluster.do(c.ChangeSettings(ingress=IngressSettings("other")))
    assert (cluster.step(), cluster.step(), cluster.version()) == ("SubmitJob", "", 3)


def test_proxy_job_is_not_replaced_for_another_spelling_of_its_image() -> None:
    cluster = ProxyManagingCluster("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.do(c.SubmitJob(ingress_job(PROXY_IMAGE), JobId("old")), actor=ACTOR)
    assert cluster.step() == ""
    cluster.do(c.ChangeSettings(ingress=IngressSettings("caddy:3")))
    assert cluster.step() == "SubmitJob"


def with_old_proxy(image: str = "docker.io/library/caddy:2") -> ProxyManagingCluster:
    cluster = ProxyManagingCluster("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.do(c.SubmitJob(ingress_job(image), JobId("old")), actor=ACTOR)
    return cluster


def test_upgrade_replaces_the_floating_proxy_once_all_nodes_have_it() -> None:
    cluster = with_old_proxy()
    cluster.state = replace(cluster.state, level=LEVEL_0_7)
    assert cluster.step() == ""
    cluster.state = replace(cluster.state, level=LEVEL)
    assert (cluster.step(), cluster.step()) == ("SubmitJob", "")
    proxies = cluster.state.jobs[JobId("old")]
    assert proxies.spec.groups["proxy"].image == "docker.io/library/caddy:2.11.2"


def test_upgrade_keeps_the_image_that_the_team_has_chosen() -> None:
    cluster = with_old_proxy("team.example/caddy:2")
    cluster.do(c.ChangeSettings(ingress=IngressSettings("team.example/caddy:2")))
    assert cluster.step() == ""


def test_proxy_that_was_rolled_back_is_tried_again_only_hours_later() -> None:
    cluster = with_old_proxy()
    success = DeploymentStep("old", 1, DeploymentStatus.SUCCESSFUL)
    cluster.do(c.ApplyPlan(cluster.term, "seed", deployments=(success,)))
    assert cluster.step() == "SubmitJob"
    failure = DeploymentStep("old", 2, DeploymentStatus.FAILED, "no image", roll_back=True)
    cluster.do(c.ApplyPlan(cluster.term, "seed2", deployments=(failure,)))
    assert (cluster.version(), cluster.step()) == (3, "")
    cluster.state = replace(cluster.state, now_ms=cluster.state.now_ms + RETRY_IMAGE_MS)
    assert cluster.step() == "SubmitJob"


def test_proxy_job_gets_a_new_check_without_a_restart() -> None:
    cluster, new = ProxyManagingCluster("a"), ingress_job(PROXY_IMAGE)
    cluster.submit(job("shop", {"web": SITE}))
    group = replace(new.groups["proxy"], checks=(CheckSpec("listens", CheckType.TCP, port="http"),))
    cluster.do(c.SubmitJob(replace(new, groups={"proxy": group}), JobId("old")), actor=ACTOR)
    assert (cluster.step(), cluster.step()) == ("SubmitJob", "")
    proxies = cluster.state.jobs[JobId("old")]
    assert proxies.spec == new and proxies.same_container("proxy", 1, 2)


def test_stopped_proxy_job_stays_stopped_but_a_deleted_proxy_job_is_recreated() -> None:
    cluster = ProxyManagingCluster("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.step()
    cluster.do(c.StopJob(INGRESS_JOB))
    assert cluster.step() == ""
    assert cluster.why() == ["shop.org: job cube-ingress is stopped"]
    cluster.do(c.DeleteJob(INGRESS_JOB))
    assert cluster.step() == "SubmitJob"


def test_why_command_names_the_job_that_holds_the_proxy_port() -> None:
    cluster = ProxyManagingCluster("a")
    cluster.submit(job("shop", {"web": SITE}))
    cluster.submit(job("mine", {"web": PORT_80}))  # before the leader has created the proxy
    assert cluster.step() == "refused"
    assert cluster.why() == ["shop.org: port 80 is published on every node by job mine"]
    cluster.do(c.DeleteJob("mine"))
    assert cluster.step() == "SubmitJob"


def test_why_command_reports_proxies_that_are_not_running_and_hosts_where_the_port_is_in_use() -> (
    None
):
    cluster = ProxyManagingCluster(
        "a",
        mesh_facts(
            "b", mesh=Mesh(MeshKind.KERNEL, "key", 7703, 1420, "", (port_key(80, Protocol.TCP),))
        ),
    )
    cluster.submit(job("shop", {"web": SITE}))
    cluster.step()
    [task, _] = cluster.run(INGRESS_JOB, "proxy", "a", "b", state="scheduled")
    cluster.report(task.id, "preparing", message="there is no image caddy:2")
    [explanation] = explain_sites(cluster.state, "shop")
    assert explanation.summary == "shop.org: no task of cube-ingress is serving requests"
    assert [reason.message for reason in explanation.reasons] == ["there is no image caddy:2"]
    cluster.report(task.id, "running", health="healthy")
    [explanation] = explain_sites(cluster.state, "shop")
    assert [reason.message for reason in explanation.reasons] == [
        "on b, another program is using port 80"
    ]
    assert cluster.why(INGRESS_JOB) == []


def test_user_is_warned_that_sites_are_not_served_by_loopback_nodes_without_a_mesh() -> None:
    spec = job("shop", {"web": SITE})
    loopback_node = mesh_facts("a", mesh=Mesh(MeshKind.ENGINE), advertise="127.0.0.1")
    assert warnings(MeshCluster("a").state, spec, JOB_FILE) == []
    [warning] = warnings(MeshCluster(loopback_node).state, spec, JOB_FILE)
    assert warning.startswith("groups.web.ingress: not served: the nodes have loopback addresses")
    cluster = ProxyManagingCluster(loopback_node)
    cluster.submit(spec)
    assert cluster.step() == ""
    assert [
        f"groups.web.ingress: {explanation.removeprefix('shop.org: ')}"
        for explanation in cluster.why()
    ] == [warning]


@pytest.mark.parametrize(
    ("kind", "port", "why"),
    [
        (MeshKind.KERNEL, 80, ""),
        (MeshKind.KERNEL, 0, "exposes no TCP port"),
        (MeshKind.ENGINE, 80, "must specify its port number"),
    ],
)
def test_why_explains_a_site_that_cannot_use_the_port_of_its_image(
    kind: MeshKind, port: int, why: str
) -> None:
    facts = mesh_facts("a", mesh=Mesh(kind, "key", 7703, 1420), advertise="10.0.0.1")
    cluster = ProxyManagingCluster(facts)
    cluster.submit(job("shop", {"web": container(ingress=("a.org",), ingress_image_port=True)}))
    [task] = cluster.run("shop", "web", "a", state="scheduled")
    cluster.report(task, "running", image_port=port)
    found = [summary for summary in cluster.why() if INGRESS_JOB not in summary]
    assert [why in summary for summary in found] == [True] * bool(why)
