"""Tests that a job's services reach each other by name on a shared Docker Engine."""

from pathlib import Path

import docker
import pytest

from tests.e2e.harness import Json, TestCluster, task_identity, wait_for, wait_for_response
from tests.support.ports import free_port
from tests.support.projects.docker_walkthroughs import is_running
from tests.support.projects.names_on_one_engine import form_cluster

pytestmark = [pytest.mark.e2e, pytest.mark.docker]

NAMES = Path(__file__).parents[1] / "names.yaml"

# A template for two jobs. Each job's db service responds to HTTP requests with the job's name.
JOB = """
name = "{job}"
type = "service"
[groups.db]
image = "busybox"
command = ["sh", "-c", "mkdir /tmp/w; echo {job} > /tmp/w/index.html; httpd -f -p 80 -h /tmp/w"]
[groups.web]
image = "busybox"
command = ["httpd", "-f", "-p", "80", "-h", "/etc"]
"""


def task_of(cluster: TestCluster, job: str, group: str) -> Json:
    return next(task for task in cluster.serving(job, 2) if task["group"] == group)


def fetch_from_task(cluster: TestCluster, task: str, name: str) -> str:
    done = cluster.cube("exec", task, "--", "wget", "-q", "-O", "-", f"http://{name}/", code=None)
    return done.stdout.strip()


@pytest.mark.parametrize("nodes", [1, 3])
def test_compose_services_reach_each_other_by_name(
    docker_cluster: TestCluster, engine: docker.APIClient, nodes: int
) -> None:
    cluster = docker_cluster
    form_cluster(cluster, nodes)
    cluster.run(str(NAMES))
    web, db = task_of(cluster, "names", "web"), task_of(cluster, "names", "db")
    assert web["health"] == "healthy"

    # The restarted db is reachable by name, and web is not restarted.
    engine.kill(db["handle"])

    def replaced() -> bool:
        found = [task for task in cluster.tasks("names") if task["group"] == "db"]
        return any(task["state"] == "running" and task["attempt"] > db["attempt"] for task in found)

    wait_for("db runs again", replaced)
    probe = ("exec", "names.web.0", "--", "sh", "-c", "nc -w 2 db 8080 </dev/null")
    wait_for("web finds it", lambda: cluster.cube(*probe, code=None).returncode == 0)
    assert task_identity(task_of(cluster, "names", "web")) == task_identity(web)

    # After the agents crash and restart, containers and names are unchanged.
    for node in cluster.nodes:
        node.kill()
    assert is_running(engine, web["handle"])
    for node in cluster.nodes:
        cluster.start(node)
    for node in cluster.nodes:
        wait_for(f"{node.name} is ready again", node.is_ready)
    wait_for("web still finds db", lambda: cluster.cube(*probe, code=None).returncode == 0)
    assert task_identity(task_of(cluster, "names", "web")) == task_identity(web)

    label = f"cube.cluster={cluster.running()[0].get('/v1/status')['cluster_id']}"
    assert len(engine.networks(filters={"label": label})) == 1
    cluster.stop()
    assert engine.networks(filters={"label": label}) == []


@pytest.mark.variation
def test_same_service_name_resolves_separately_in_each_job(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster = docker_cluster
    form_cluster(cluster, 1)
    for job in ("shop", "blog"):
        file = tmp_path / f"{job}.toml"
        file.write_text(JOB.format(job=job))
        cluster.run(str(file))
    for job, other in (("shop", "blog"), ("blog", "shop")):
        for name in ("db", f"db.{job}", f"db.{job}.cube"):
            wait_for(
                f"{name} of {job}",
                lambda j=job, n=name: fetch_from_task(cluster, f"{j}.web.0", n) == j,  # type: ignore[misc]
            )
        assert fetch_from_task(cluster, f"{job}.web.0", f"db.{other}.cube") == ""


PUBLISHING = """
name = "pub"
type = "service"
[groups.web]
image = "busybox"
count = 2
env.N = "{number}"
command = ["httpd", "-f", "-p", "80", "-h", "/etc"]
update.min_healthy = "0s"
[groups.web.ports.http]
target = 80
publish = {port}
"""


def test_only_one_replica_binds_published_port_when_nodes_share_a_docker_engine(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster, file, port = docker_cluster, tmp_path / "pub.toml", free_port()
    form_cluster(cluster, 3)
    for number in range(2):
        file.write_text(PUBLISHING.format(number=number, port=port))
        done = cluster.cube("run", str(file))
        assert (f"port {port} reaches only one of the 2 tasks" in done.stderr) == (number == 0)
        hosts = [task["ports"]["http"]["host"] for task in cluster.serving("pub", 2)]
        assert hosts.count(port) == 1
        assert wait_for_response(f"http://127.0.0.1:{port}/hostname")


ADDRESSES = """
name = "asks"
type = "service"
[groups.web]
image = "busybox"
env = {{ DB = {{ service = "shop.db.80" }} }}
networks = ["{network}"]
command = ["sleep", "1000"]
[groups.tool]
driver = "process"
env = {{ DB = {{ service = "shop.db.80" }} }}
command = ["sleep", "1000"]
"""


@pytest.mark.variation
def test_env_variable_receives_address_of_another_job_and_task_waits_until_that_job_exists(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster, file = docker_cluster, tmp_path / "asks.toml"
    form_cluster(cluster, 1)
    file.write_text(ADDRESSES.format(network="shop"))
    done = cluster.cube("run", "--detach", str(file))
    assert "groups.web.env.DB: there is no job shop yet; the tasks wait" in done.stderr
    assert "waiting for shop.db.80: there is no job shop" in cluster.cube("why", "asks").stdout
    shop = tmp_path / "shop.toml"
    shop.write_text(JOB.format(job="shop"))
    cluster.run(str(shop))

    def reaches_db() -> bool:
        ask = ("sh", "-c", "wget -q -O - http://$DB/")
        return cluster.cube("exec", "asks.web.0", "--", *ask, code=None).stdout == "shop\n"

    wait_for("web is led to db", reaches_db)

    def explains_missing_port() -> bool:
        return "shop.db has no host port" in cluster.cube("why", "asks").stdout

    wait_for("tool is told why it has no address", explains_missing_port)
