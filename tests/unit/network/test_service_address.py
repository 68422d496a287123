"""Tests for choosing the address that a task uses to reach a service.

If no address is available, the reason must be explained.
"""

import msgspec
import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState, Node
from cube.model.job import DriverName, GroupSpec, PortSpec
from cube.model.network.addressing import RANGES, Mesh, MeshKind, NetworkSettings, service_address
from cube.model.network.service_names import NoAddress
from cube.model.spelling import JOB_FILE
from cube.network.core.service_address import address_of, client_of, variables, warnings
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import Machine, group, job

SQL = PortSpec(target=5432)
ENGINE = Mesh(MeshKind.ENGINE, reason="it is a test")


def shop(**changes: GroupSpec) -> dict[str, GroupSpec]:
    return {"db": container(ports={"sql": SQL}), "cron-jobs": container(), **changes}


def node_of(state: ClusterState) -> Node:
    return next(iter(state.nodes.values()))


def resolve_service(machine: Machine, text: str, client: GroupSpec, own_job: str = "shop") -> str:
    found = machine.state.service_named(text, own_job)
    assert not isinstance(found, NoAddress), found.text
    answer = address_of(
        machine.state, node_of(machine.state), client_of(client, own_job, {}), found
    )
    return answer.text if isinstance(answer, NoAddress) else f"{answer[0]}:{answer[1]}"


def cluster_without_mesh(*hosts: str) -> Machine:
    """Return a cluster with one node per host, where nodes can use only their Docker Engine's networks."""
    machine = Machine()
    machine.do(c.ChangeSettings(network=NetworkSettings(enabled=True, range=RANGES[0])))
    for number, host in enumerate(hosts):
        machine.do(c.RegisterNode(mesh_facts(f"n{number}", mesh=ENGINE, advertise=host)))
    return machine


def test_containers_and_processes_on_the_mesh_get_the_service_address() -> None:
    machine = MeshCluster("a")
    machine.submit(job("shop", shop(api=container(networks=("front", "shop")))))
    number = machine.state.job_named("shop").addresses["db"]  # type: ignore[union-attr]
    expected = f"{service_address(RANGES[0], number)}:5432"
    for client in (container(), group(), container(networks=("shop", "x"))):
        for text in ("db.sql", "db.5432", "shop.db.sql"):
            assert resolve_service(machine, text, client) == expected
    assert resolve_service(machine, "shop.db.sql", group(), "other") == expected
    assert "shares no network with shop.db" in resolve_service(
        machine, "shop.db.sql", container(), "other"
    )
    # the group declares no ports
    assert resolve_service(machine, "cron-jobs.8080", container()).endswith(":8080")


def test_container_on_a_docker_network_gets_the_service_dns_name() -> None:
    machine = cluster_without_mesh("10.0.0.1")
    machine.submit(job("shop", shop(p=group(ports={"http": PortSpec(target=80)}))))
    assert resolve_service(machine, "db.sql", container()) == "db.shop:5432"
    assert "not on a Docker network" in resolve_service(machine, "p.http", container())


def test_service_resolves_to_its_host_port_without_a_mesh_only_in_a_single_host_cluster() -> None:
    fixed = container(ports={"sql": PortSpec(target=5432, host=6000)})
    machine = cluster_without_mesh("10.0.0.1", "10.0.0.1")
    machine.submit(job("shop", shop(fixed=fixed)))
    assert resolve_service(machine, "fixed.sql", group()) == "10.0.0.1:6000"
    assert "has no host port; give it a fixed one" in resolve_service(machine, "db.sql", group())
    machine = cluster_without_mesh("10.0.0.1", "10.0.0.2")
    machine.submit(job("shop", shop(fixed=fixed)))
    assert "(it is a test), and tasks of shop.fixed may be on other hosts" in resolve_service(
        machine, "fixed.sql", group()
    )


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("nix.db.sql", "there is no job nix"),
        ("nix.sql", "job shop has no group nix"),
        ("db.http", "group db of job shop has no port http"),
        ("p.http", "port http of shop.p has no target, so its number is not fixed"),
        ("p.80", "group p of job shop has no port 80"),
    ],
)
def test_reference_to_a_missing_job_or_group_or_port_produces_an_explanation(
    text: str, problem: str
) -> None:
    machine = MeshCluster("a")
    machine.submit(job("shop", shop(p=group(ports={"http": PortSpec()}))))
    assert machine.state.service_named(text, "shop") == NoAddress(problem)


def test_service_reference_accepts_a_group_alias() -> None:
    machine = MeshCluster("a")
    machine.submit(job("shop", shop(db=container(aliases=("My_DB",)))))
    assert resolve_service(machine, "my_db.5432", group()) == resolve_service(
        machine, "db.5432", group()
    )


def test_process_task_gets_service_environment_variables_for_every_group_of_its_job() -> None:
    machine = MeshCluster("a")
    machine.submit(job("shop", shop(p=group(ports={"http": PortSpec()}))))
    found = machine.state.job_named("shop")
    assert found is not None
    host = {name: service_address(RANGES[0], at) for name, at in found.addresses.items()}
    assert variables(machine.state, node_of(machine.state), found) == {
        "CUBE_SERVICE_DB_HOST": host["db"],
        "CUBE_SERVICE_DB_SQL": f"{host['db']}:5432",
        "CUBE_SERVICE_CRON_JOBS_HOST": host["cron-jobs"],
        "CUBE_SERVICE_P_HOST": host["p"],  # The port of group p has no fixed number.
    }


def test_job_submission_warns_when_no_node_can_provide_a_service_address() -> None:
    client_group = msgspec.structs.replace(group(), env_services={"DB": "db.sql"})
    spec = job("shop", shop(web=client_group))
    [warning] = warnings(cluster_without_mesh("10.0.0.1").state, spec, JOB_FILE)
    assert warning.startswith(
        "groups.web.env.DB: db.sql has no stable address: n0 is not in the network"
    )
    assert warnings(MeshCluster("a").state, spec, JOB_FILE) == []
    assert client_group.driver is not DriverName.DOCKER
