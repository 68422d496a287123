"""Tests for the ownership of published ports. A job owns its published ports on every node."""

from cube.model import commands as c
from cube.model.job import JobSpec, PortSpec, Protocol
from cube.model.lifecycle import TaskState
from cube.model.network.addressing import Mesh, MeshKind
from cube.model.outcome import Outcome, PlanApplied, Rejected, RejectReason
from cube.statemachine.snapshot import dump, load
from tests.support.builders import Machine, facts, group, job
from tests.support.invariants import violations

WEB = "groups.g.ports.http"


def publishing(name: str, port: int, *, udp: bool = False) -> JobSpec:
    protocol = Protocol.UDP if udp else Protocol.TCP
    return job(name, {"g": group(ports={"http": PortSpec(80, 0, protocol, port)})})


def rejection_message(outcome: Outcome) -> str:
    assert isinstance(outcome, Rejected), outcome
    assert outcome.reason is RejectReason.REFUSED  # The API reports this reason as HTTP status 409.
    return outcome.message


def holder(machine: Machine, key: int) -> list[str]:
    assert violations(machine.state) == []
    assert load(dump(machine.state)).published == machine.state.published
    return [machine.state.jobs[one].name for one in machine.state.published.get(key, ())]


def test_published_port_belongs_to_one_job_until_that_job_stops_publishing_it() -> None:
    machine = Machine()
    machine.submit(publishing("a", 80))
    assert rejection_message(machine.submit(publishing("b", 80))) == (
        f"{WEB}.publish: port 80/tcp is published by job a"
    )
    assert not isinstance(machine.submit(publishing("b", 80, udp=True)), Rejected)
    machine.submit(publishing("a", 81))
    assert not isinstance(machine.submit(publishing("b", 80)), Rejected)
    assert (holder(machine, 160), holder(machine, 162)) == (["b"], ["a"])


def test_stopped_job_keeps_its_published_port_but_deleted_job_frees_it() -> None:
    machine = Machine("n1")
    machine.submit(publishing("a", 80))
    machine.place("a", "g", (0, "n1", (20_000,)))
    machine.do(c.StopJob("a"))
    assert "by job a" in rejection_message(machine.submit(publishing("b", 80)))
    machine.do(c.DeleteJob("a"))
    assert machine.state.tasks  # the deleted job's task still exists
    assert not isinstance(machine.submit(publishing("b", 80)), Rejected)
    assert holder(machine, 160) == ["b"]


def test_rollback_is_rejected_if_another_job_now_publishes_the_port() -> None:
    machine = Machine()
    machine.submit(publishing("a", 80))
    machine.submit(publishing("a", 81))
    machine.submit(publishing("b", 80))
    assert "published by job b" in rejection_message(machine.do(c.RollBackJob("a", 1)))
    machine.do(c.DeleteJob("b"))
    assert not isinstance(machine.do(c.RollBackJob("a", 1)), Rejected)
    assert holder(machine, 160) == ["a"]


def test_publishing_a_port_used_by_an_agent_is_rejected() -> None:
    machine = Machine("n1")
    mesh = Mesh(MeshKind.KERNEL, "key", 7703)
    machine.do(c.RegisterNode(facts("n2", mesh=mesh)))
    for port in (7700, 7701, 7702):
        assert f"port {port}/tcp is used by the agent of node n1" in rejection_message(
            machine.submit(publishing("a", port))
        )
    assert "7703/udp is used by the agent of node n2" in rejection_message(
        machine.submit(publishing("a", 7703, udp=True))
    )


def test_published_port_cannot_also_be_the_host_port_of_another_job() -> None:
    machine = Machine("n1")
    machine.submit(job("a", {"g": group(ports={"http": PortSpec(80, 80)})}))
    assert rejection_message(machine.submit(publishing("b", 80))) == (
        f"{WEB}.publish: port 80/tcp is a host port of job a"
    )
    machine.submit(publishing("b", 81))
    spec = job("a", {"g": group(ports={"http": PortSpec(80, 81)})})
    assert (
        rejection_message(machine.submit(spec)) == f"{WEB}.host: port 81/tcp is published by job b"
    )
    # A job may publish a port that it already uses as a host port.
    assert not isinstance(machine.submit(publishing("a", 80)), Rejected)


def test_published_port_is_never_assigned_as_a_dynamic_port() -> None:
    """Ports such as 27017 and 25565 can be published although they are in the dynamic range."""
    machine = Machine("n1")
    machine.submit(publishing("a", 27_017))
    machine.submit(job("b", {"g": group(ports={"p": PortSpec()})}))
    placed = machine.place("b", "g", (0, "n1", (27_017,)))
    assert isinstance(placed, PlanApplied)
    assert [one.code for one in placed.refused] == ["port"]
    machine.place("b", "g", (0, "n1", (27_018,)))
    (task,) = machine.state.tasks.values()
    assert task.state is TaskState.SCHEDULED


def test_task_port_records_the_address_it_is_bound_to() -> None:
    machine = Machine("n1")
    machine.submit(job("a", {"g": group(ports={"p": PortSpec(80, 80, address="127.0.0.1")})}))
    machine.place("a", "g", (0, "n1", (80,)))
    (task,) = machine.state.tasks.values()
    assert [(port.host, port.address) for port in task.ports] == [(80, "127.0.0.1")]


def test_port_that_the_proxy_holds_is_refused_with_advice() -> None:
    machine = Machine()
    machine.submit(publishing("cube-ingress", 80))
    assert "serve a domain with `ingress`" in rejection_message(machine.submit(publishing("b", 80)))
