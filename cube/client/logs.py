"""An iterator over lines of task output that resumes after a lost connection."""

import time
from collections.abc import Iterator

import msgspec

from cube.client.errors import ApiProblem, BadAnswer, ClientError
from cube.client.streams import LINE_BYTES_MAX, RECONNECT_DELAY_S, RECONNECTS_MAX, read_output
from cube.client.transport import Request, Transport
from cube.model.views.tasks import LogLine

POSITIONS_MAX = 10_000  # maximum number of tasks whose stream position is remembered
_LINES = msgspec.json.Decoder(LogLine)


class Positions:
    """The read position of each task in a log stream.

    A position consists of the latest timestamp and the number of lines with that timestamp. Output
    from different nodes arrives independently, so resuming from one shared position would lose
    lines.
    """

    def __init__(self) -> None:
        self._latest: dict[str, tuple[str, int]] = {}
        # lines that were already delivered and must be skipped after resuming
        self._repeated: dict[str, tuple[str, int]] = {}

    def resume(self) -> str:
        """Return the time to resume from, or "" if it is unknown."""
        self._repeated = dict(self._latest)
        return min((at for at, _ in self._latest.values()), default="")

    def is_new(self, line: LogLine) -> bool:
        """Return True and advance the read position if this log line has not been delivered yet."""
        task = line.task_id
        at = line.at or ""
        if not task:
            return True
        if task in self._repeated:
            until, count = self._repeated[task]
            if at < until or (at == until and count):
                self._repeated[task] = until, count - (at == until)
                return False
            del self._repeated[task]
        latest, count = self._latest.get(task, ("", 0))
        if at >= latest:
            self._latest[task] = at, count + 1 if at == latest else 1
        if len(self._latest) > POSITIONS_MAX:
            del self._latest[min(self._latest, key=self._latest.__getitem__)]
        return True


def read_log_lines(transport: Transport, request: Request, follow: bool) -> Iterator[list[LogLine]]:
    """Yield batches of log lines.

    When following, resume through any agent if the connection is lost. May raise ApiProblem,
    NoAgent, StreamBroken or BadAnswer.
    """
    positions = Positions()
    failures = 0
    has_begun = False
    while True:
        try:
            # Pass follow=False to keep the idle timeout even when following logs, because the
            # server then sends heartbeats.
            for lines in _decode(read_output(transport, request, follow=False)):
                failures = 0
                has_begun = True
                yield [line for line in lines if not follow or positions.is_new(line)]
            return
        except ClientError as error:
            if isinstance(error, ApiProblem) and error.code == "not_found" and has_begun:
                return  # the job or task was removed in the meantime
            failures += 1
            if not follow or failures >= RECONNECTS_MAX or is_refusal(error):
                raise
        time.sleep(RECONNECT_DELAY_S)
        if since := positions.resume():
            query = {k: v for k, v in request.query.items() if k not in ("tail", "task_tail")}
            request = msgspec.structs.replace(request, query=query | {"since": since})


def is_refusal(error: ClientError) -> bool:
    """Return True if the request itself was rejected, in which case retrying cannot help."""
    return isinstance(error, ApiProblem) and error.status in (400, 401, 403, 404)


def _decode(pieces: Iterator[bytes]) -> Iterator[list[LogLine]]:
    rest = b""
    for piece in pieces:
        complete, _, rest = (rest + piece).rpartition(b"\n")
        if len(rest) > LINE_BYTES_MAX:
            raise BadAnswer("the agent sent a line that is too long")
        try:
            yield _LINES.decode_lines(complete)
        except msgspec.MsgspecError as error:
            raise BadAnswer(f"the agent sent an invalid line: {error}") from None
