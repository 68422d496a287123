"""The interface through which messages leave the cluster."""

from typing import Protocol

import msgspec

from cube.model.notifications import SendFailure


class Message(msgspec.Struct, frozen=True):
    """A plain-text message. `level` is info, failure or success; some services show it as a colour."""

    title: str
    body: str
    level: str = "info"


class Sender(Protocol):
    """Delivery to notification targets. Each method returns None on success."""

    async def check(self, url: str) -> SendFailure | None:
        """Check that messages may be sent to the URL, without sending any."""
        ...

    async def send(self, target: str, message: Message) -> SendFailure | None:
        """Send a message to the target with this name."""
        ...

    async def ping(self, target: str) -> SendFailure | None:
        """Request the URL of the heartbeat target with this name."""
        ...
