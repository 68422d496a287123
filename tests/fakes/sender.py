"""A fake of cube.ports.notify.Sender."""

from cube.model.notifications import SendFailure
from cube.ports.notify import Message


class FakeSender:
    """Keeps what was sent. A target or URL that is in `failures` fails in the given way."""

    def __init__(self) -> None:
        self.failures: dict[str, SendFailure] = {}
        self.attempts: list[str] = []
        self.sent: list[tuple[str, Message]] = []

    async def check(self, url: str) -> SendFailure | None:
        return self.failures.get(url)

    async def send(self, target: str, message: Message) -> SendFailure | None:
        if target not in self.failures:
            self.sent.append((target, message))
        return await self.ping(target)

    async def ping(self, target: str) -> SendFailure | None:
        self.attempts.append(target)
        return self.failures.get(target)
