"""The protocol of port forwarding, and the rules that choose its task and port.

One WebSocket carries one TCP connection. Binary messages are data, and text messages are
TunnelControl values. The client closes the WebSocket, after it has received `done` or `problem`. A
WebSocket that ends in any other way means that the connection was reset.
"""

from collections.abc import Iterable

import msgspec

from cube.model.diagnostics.checks import target_of
from cube.model.job import DriverName, Protocol
from cube.model.lifecycle import TaskState
from cube.model.parsing.addresses import PORT_MAX
from cube.model.task import Task
from cube.model.units import whole_number

DATA_BYTES_MAX = 128 * 1024  # the largest binary message that Cube sends
# Response headers that name the task and the port that were chosen.
TASK_HEADER = "X-Cube-Task"
PORT_HEADER = "X-Cube-Port"


class TunnelControl(msgspec.Struct, frozen=True, omit_defaults=True):
    """A control message.

    `eof` means that the sender has no more data, but still receives. The node sends `done` once both
    directions have ended, or `problem` if the connection has failed.
    """

    eof: bool = False
    done: bool = False
    problem: dict[str, object] | None = None


def preferred_task(tasks: Iterable[Task]) -> Task | None:
    """Return the task of a group that gets new connections, or None if no task is running.

    The choice is stable, so that a client's connections reach the same task: pg_dump --jobs needs
    that. An unhealthy task is the last resort, because the user may want to debug it.
    """
    running = (task for task in tasks if task.live and task.state is TaskState.RUNNING)
    return min(running, key=lambda task: (not task.serving, task.slot, -task.fence), default=None)


def listening_port(task: Task, wanted: str) -> int | None:
    """Return the task's TCP port for a number or the name of a port, or None if there is none.

    A process listens on its host port, so the number that the job declares is translated.
    """
    number = whole_number(wanted, 5)
    if number is not None and not 0 < number <= PORT_MAX:
        return None
    for port in task.ports:
        is_declared = task.driver == DriverName.PROCESS and number == port.target
        if port.protocol is Protocol.TCP and (is_declared or wanted == port.name):
            return target_of(port, task.driver)
    return number
