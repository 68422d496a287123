"""Tests for updating and restarting tasks when their node registers with a new address."""

import msgspec
import pytest

from cube.model import commands as c
from cube.model.cluster import port_key
from cube.model.job import DriverName, GroupSpec, JobType, PortSpec
from cube.model.outcome import NodeRegistered, Rejected
from tests.support.builders import Machine, facts, group, job
from tests.support.invariants import violations

OLD, NEW = facts("n1").advertise, "10.9.9.9"


def moved(spec: GroupSpec, type_: JobType = JobType.SERVICE) -> Machine:
    """Return a state machine in which n1 changed its address while running a task on port 80."""
    machine = Machine("n1", "n2")
    machine.submit(job("web", {"g": spec}, type=type_))
    machine.place("web", "g", (0, "n1", (80,) if spec.ports else ()))
    (task,) = machine.state.tasks.values()
    machine.report(task.id, "running")
    machine.do(c.RegisterNode(facts("n1", advertise=NEW)))
    assert violations(machine.state) == []
    return machine


PORT = {"http": PortSpec(host=80)}


@pytest.mark.parametrize(
    ("changes", "type_", "is_restarted"),
    [
        ({"driver": DriverName.DOCKER, "ports": PORT}, JobType.SERVICE, True),
        ({"driver": DriverName.DOCKER, "ports": PORT}, JobType.BATCH, False),
        ({"driver": DriverName.DOCKER, "ports": {"http": PortSpec(host=80, address="127.0.0.1")}},
         JobType.SERVICE, False),
        ({"driver": DriverName.DOCKER}, JobType.SERVICE, False),
        ({"ports": PORT}, JobType.SERVICE, False),
    ],
)  # fmt: skip
def test_address_change_restarts_only_tasks_that_would_be_unreachable(
    changes: dict[str, object], type_: JobType, is_restarted: bool
) -> None:
    (task,) = moved(group(**changes), type_).state.tasks.values()
    assert task.address == NEW
    assert task.restart_after == (task.attempt if is_restarted else 0)


def test_port_reservations_move_to_the_nodes_new_address() -> None:
    machine = moved(group(driver=DriverName.DOCKER, ports=PORT))
    (task,) = machine.state.tasks.values()
    (port,) = task.ports
    held = {at: dict(ports) for at, ports in machine.state.ports.items()}
    assert held == {NEW: {port_key(port.host, port.protocol): task.id}}


def test_task_keeps_old_address_if_its_port_is_taken_at_the_new_one() -> None:
    machine = moved(group(count=2, driver=DriverName.DOCKER, ports=PORT))
    machine.place("web", "g", (1, "n2", (80,)))
    machine.do(c.RegisterNode(facts("n2", advertise=NEW)))
    assert violations(machine.state) == []
    assert sorted(task.address for task in machine.state.tasks.values()) == sorted(
        [NEW, facts("n2").advertise]
    )


def test_task_addresses_are_updated_when_two_nodes_swap_addresses() -> None:
    machine = Machine("n1", "n2")
    for name in ("n1", "n2"):
        machine.submit(job(name, {"g": group(ports=PORT)}))
        machine.place(name, "g", (0, name, (80,)))
    for name, other in (("n1", "n2"), ("n2", "n1")):
        machine.do(c.RegisterNode(facts(name, advertise=facts(other).advertise)))
        assert violations(machine.state) == []
    at = {task.job: task.address for task in machine.state.tasks.values()}
    assert at == {"n1": facts("n2").advertise, "n2": facts("n1").advertise}


def test_new_node_cannot_reuse_the_raft_name_of_a_node_that_moved() -> None:
    """If two nodes had the same Raft name, Raft would treat them as the same voter."""
    machine = Machine("n1", "n2")
    old_address = facts("n1").raft_address
    machine.do(c.RegisterNode(facts("n1", raft_address="there:1", raft_name=old_address)))
    late = facts("late", raft_address=old_address)
    assert isinstance(machine.do(c.RegisterNode(late)), Rejected)
    named = msgspec.structs.replace(late, raft_name=f"{old_address}#late")
    assert isinstance(machine.do(c.RegisterNode(named)), NodeRegistered)
    # n1 returns to its old address
    assert isinstance(machine.do(c.RegisterNode(facts("n1"))), NodeRegistered)
