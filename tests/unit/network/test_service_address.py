"""Which address of a service a task is told, and who is told why there is none."""

from __future__ import annotations

import msgspec
import pytest

from cube.model import commands as c
from cube.model.cluster import ClusterState, Node
from cube.model.job import DriverName, GroupSpec, PortSpec
from cube.model.network.addressing import RANGES, Mesh, MeshKind, NetworkSettings, service_address
from cube.model.network.service_names import NoAddress
from cube.network.core.service_address import address_of, client_of, variables, warnings
from tests.fakes.mesh_cluster import MeshCluster, container, mesh_facts
from tests.support.builders import Machine, group, job

SQL = PortSpec(target=5432)
ENGINE = Mesh(MeshKind.ENGINE, reason="it is a test")


def shop(**changes: GroupSpec) -> dict[str, GroupSpec]:
    return {"db": container(ports={"sql": SQL}), "cron-jobs": container(), **changes}


def node_of(state: ClusterState) -> Node:
    return next(iter(state.nodes.values()))


def ask(machine: Machine, text: str, asker: GroupSpec, own_job: str = "shop") -> str:
    found = machine.state.service_named(text, own_job)
    assert not isinstance(found, NoAddress), found.text
    answer = address_of(machine.state, node_of(machine.state), client_of(asker, own_job, {}), found)
    return answer.text if isinstance(answer, NoAddress) else f"{answer[0]}:{answer[1]}"


def outside(*hosts: str) -> Machine:
    """Nodes of these hosts, which have networks of their engines alone."""
    machine = Machine()
    machine.do(c.ChangeSettings(network=NetworkSettings(enabled=True, range=RANGES[0])))
    for number, host in enumerate(hosts):
        machine.do(c.RegisterNode(mesh_facts(f"n{number}", mesh=ENGINE, advertise=host)))
    return machine


def test_in_the_network_everybody_is_told_the_services_own_address() -> None:
    machine = MeshCluster("a")
    machine.submit(job("shop", shop(api=container(networks=("front", "shop")))))
    number = machine.state.job_named("shop").addresses["db"]  # type: ignore[union-attr]
    expected = f"{service_address(RANGES[0], number)}:5432"
    for asker in (container(), group(), container(networks=("shop", "x"))):
        for text in ("db.sql", "db.5432", "shop.db.sql"):
            assert ask(machine, text, asker) == expected
    assert ask(machine, "shop.db.sql", group(), "other") == expected
    assert "in no network with shop.db" in ask(machine, "shop.db.sql", container(), "other")
    assert ask(machine, "cron-jobs.8080", container()).endswith(":8080")  # it lists no ports


def test_on_an_engines_own_network_containers_are_told_the_name_there() -> None:
    machine = outside("10.0.0.1")
    machine.submit(job("shop", shop(p=group(ports={"http": PortSpec(target=80)}))))
    assert ask(machine, "db.sql", container()) == "db.shop:5432"
    assert "not on a network of its engine" in ask(machine, "p.http", container())


def test_without_the_network_a_process_is_told_a_fixed_port_of_the_only_host() -> None:
    fixed = container(ports={"sql": PortSpec(target=5432, host=6000)})
    machine = outside("10.0.0.1", "10.0.0.1")
    machine.submit(job("shop", shop(fixed=fixed)))
    assert ask(machine, "fixed.sql", group()) == "10.0.0.1:6000"
    assert "has no port of the host: write host = NUMBER" in ask(machine, "db.sql", group())
    machine = outside("10.0.0.1", "10.0.0.2")
    machine.submit(job("shop", shop(fixed=fixed)))
    assert "(it is a test), and tasks of shop.fixed may be on other hosts" in ask(
        machine, "fixed.sql", group()
    )


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("nix.db.sql", "there is no job nix"),
        ("nix.sql", "job shop has no group nix"),
        ("db.http", "group db of job shop has no port http"),
        ("p.http", "port http of shop.p has no number that holds: give it a target"),
        ("p.80", "group p of job shop has no port 80"),
    ],
)
def test_a_service_that_is_not_there(text: str, problem: str) -> None:
    machine = MeshCluster("a")
    machine.submit(job("shop", shop(p=group(ports={"http": PortSpec()}))))
    assert machine.state.service_named(text, "shop") == NoAddress(problem)


def test_an_alias_names_its_group() -> None:
    machine = MeshCluster("a")
    machine.submit(job("shop", shop(db=container(aliases=("My_DB",)))))
    assert ask(machine, "my_db.5432", group()) == ask(machine, "db.5432", group())


def test_a_process_is_told_of_its_whole_job() -> None:
    machine = MeshCluster("a")
    machine.submit(job("shop", shop(p=group(ports={"http": PortSpec()}))))
    found = machine.state.job_named("shop")
    assert found is not None
    host = {name: service_address(RANGES[0], at) for name, at in found.addresses.items()}
    assert variables(machine.state, node_of(machine.state), found) == {
        "CUBE_SERVICE_DB_HOST": host["db"],
        "CUBE_SERVICE_DB_SQL": f"{host['db']}:5432",
        "CUBE_SERVICE_CRON_JOBS_HOST": host["cron-jobs"],
        "CUBE_SERVICE_P_HOST": host["p"],  # its port has no number that holds
    }


def test_who_submits_is_told_when_no_node_has_such_an_address() -> None:
    asking = msgspec.structs.replace(group(), env_services={"DB": "db.sql"})
    spec = job("shop", shop(web=asking))
    [told] = warnings(outside("10.0.0.1").state, spec)
    assert told.startswith(
        "groups.web.env.DB: no address of db.sql holds: n0 is not in the network"
    )
    assert warnings(MeshCluster("a").state, spec) == []
    assert asking.driver is not DriverName.DOCKER
