"""The interface for starting a task with a client connected to its main command."""

from typing import Protocol, runtime_checkable

from cube.model.launch import Launch, Observation
from cube.model.sessions import ExecOrder
from cube.ports.session import Session


@runtime_checkable
class AttachedStarter(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers that run containers."""

    async def start_attached(self, launch: Launch, order: ExecOrder) -> tuple[Observation, Session]:
        """Like Driver.start, but connect a session first, so that it receives all of the output.

        Only the terminal settings of `order` are used. The output is not logged. Closing the
        session does not stop the attempt.
        """
        ...
