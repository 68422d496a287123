"""Failed attempts for tests, and the fakes that hold them."""

from collections.abc import Sequence
from typing import Any

from cube.model.diagnostics.failures import Failure
from cube.model.errors import Unavailable
from cube.model.ids import JobId
from cube.model.launch import LogChunk


def failure(**changes: Any) -> Failure:
    """Return a failure of shop.web.0, with the given fields changed."""
    fields: dict[str, Any] = {"task_id": "00000000000000aa", "attempt": 1, "job_id": "shop"}
    fields |= {"job": "shop", "group": "web", "slot": 0, "version": 1, "at_ms": 1}
    fields |= {"reason": "exited", "message": "exited with code 3", "exit_code": 3}
    return Failure(**fields | changes)


class FakeFailures:
    """A fake of both interfaces in cube.ports.failures. `kept` maps each failure to its output."""

    def __init__(self) -> None:
        self.kept: dict[Failure, list[LogChunk]] = {}
        self.is_full = False

    async def load(self) -> list[Failure]:
        return list(self.kept)

    async def save(self, failure: Failure, output: Sequence[LogChunk]) -> None:
        if self.is_full:
            raise Unavailable("no space left on device")
        self.kept[failure] = list(output)

    async def delete(self, failures: Sequence[Failure]) -> None:
        for one in failures:
            del self.kept[one]

    def free_bytes(self) -> int | None:
        return None

    async def of_job(self, job_id: JobId) -> list[Failure]:
        return [one for one in self.kept if one.job_id == job_id]

    async def output(self, failure: Failure, **_filters: object) -> list[LogChunk]:
        return self.kept[failure]
