"""A database with a streaming standby in each of the states that users are shown."""

import msgspec

from cube.model.ids import TaskId
from cube.model.outcome import Done
from cube.model.storage.streams import (
    Database,
    RecordStream,
    StartStandbyTask,
    StreamStep,
)
from tests.support.builders import Machine, World, job_spec, node_facts
from tests.support.failovers import PROTECTED
from tests.support.volume_operations import assign_standby

SERVER = Database(system_id="1", directory="/data", owner="70:70", port=5432, version=1)


def record(world: Machine, step: StreamStep, **fields: object) -> None:
    body = RecordStream(id=world.state.storage.standbys[-1].id, step=step)
    assert world.do(msgspec.structs.replace(body, **fields)) == Done()


def seed(world: Machine) -> None:
    record(world, StreamStep.PREPARED, database=SERVER)
    id_ = world.state.storage.standbys[-1].id
    assert (
        world.do(StartStandbyTask(id=id_, task_id=TaskId("f" * 12), previous=TaskId(""))) == Done()
    )
    record(world, StreamStep.REFILLING, number=1)
    record(world, StreamStep.SEEDING, number=35)


def sync(world: Machine) -> None:
    seed(world)
    join(world)


def join(world: Machine) -> None:
    world.now_ms += 1_000
    record(world, StreamStep.FILLED, number=1)
    record(world, StreamStep.IN_SYNC, number=world.state.storage.standbys[-1].round + 1)


def new_database() -> World:
    """Return a cluster whose database is on n2, with a new standby on n1."""
    world = World(*(node_facts(f"n{number}", number) for number in (1, 2, 3)))
    mounts = [{"type": "volume", "source": "data", "target": "/var/lib/postgresql/data"}]
    spec = job_spec("shop", db={"driver": "docker", "image": "db", "ports": {}, "mounts": mounts})
    world.running(msgspec.structs.replace(spec, volumes={"data": PROTECTED}), "n2")
    assign_standby(world, "n2", "n1")
    return world
