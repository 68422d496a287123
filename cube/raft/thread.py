"""The thread that runs a RaftNode and publishes its status to other threads."""

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable

from cube.model.errors import TooOld
from cube.ports.log import LogPosition, LogStatus, Progress, RaftRole
from cube.raft.feeding import LogFeed, View
from cube.raft.library import monotonic
from cube.raft.node import RaftNode
from cube.raft.replication import EntriesLost

logger = logging.getLogger(__name__)

# Interval between updates of the other members' replication progress.
PROGRESS_INTERVAL_S = 0.1

# A callback to run on the caller's event loop, with its arguments (result and reason).
Outcome = tuple[Callable[[object, int], None], object, int]


class RaftThread:
    """The thread that owns a RaftNode.

    Any thread may read `status`, `position`, `progress` and `turns`.
    """

    def __init__(
        self,
        open_node: Callable[[], RaftNode],
        feed: LogFeed,
        *,
        on_status: Callable[[LogStatus], None],
        on_end: Callable[[], None],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        """Set up the thread without starting it.

        `on_status` and `on_end` are called on the event loop that calls start(); `on_fatal` is
        called on the Raft thread.
        """
        self._open_node = open_node
        self._feed = feed
        self._on_status = on_status
        self._on_end = on_end
        self._on_fatal = on_fatal
        self.node: RaftNode | None = None
        self.turns = 0
        self.position = LogPosition(0, 0)
        self.progress: tuple[Progress, ...] = ()
        self.status = LogStatus(
            role=RaftRole.LEARNER,
            term=0,
            leader=None,
            commit_index=0,
            applied_index=0,
            voters=(),
            quorum=False,
            ready=False,
        )
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_stopping = False
        self._is_dead = False
        self._calls: deque[Callable[[RaftNode], None]] = deque()
        self._outcomes: list[Outcome] = []
        self._watched: tuple[object, ...] = ()
        # log state last published to LogFeed, which serves entries to other members
        self._last_feed_state: tuple[object, ...] = ()
        self._progress_next = 0.0

    # -- called on the caller's event loop ---------------------------------------------------------

    @property
    def is_running(self) -> bool:
        return self.node is not None and not self._is_stopping and not self._is_dead

    async def start(self) -> None:
        """Open the node and start listening. Errors from RaftNode propagate to the caller."""
        assert self._thread is None, "a log is started once"
        self._loop = asyncio.get_running_loop()
        started: asyncio.Future[None] = self._loop.create_future()
        self._thread = threading.Thread(
            target=self._run, args=(started,), name="cube-raft", daemon=True
        )
        self._thread.start()
        await started

    def call(self, function: Callable[[RaftNode], None]) -> None:
        """Run `function` on the Raft thread before its next loop iteration."""
        self._calls.append(function)
        if self.node is not None:
            self.node.member.wake()

    async def stop(self) -> None:
        """Stop the thread and wait until its files and sockets are closed. Safe to call twice."""
        self._is_stopping = True
        if self.node is not None:
            self.node.member.wake()
        if self._thread is not None:
            await asyncio.to_thread(self._thread.join)
        node, self.node = self.node, None
        if node is not None:
            node.member.close_waker()  # last, because the wake() call above uses it

    # -- called on the Raft thread -----------------------------------------------------------------

    def settle(self, outcome: Outcome) -> None:
        """Queue an outcome for delivery.

        All outcomes from one iteration are delivered in a single event loop callback.
        """
        self._outcomes.append(outcome)

    def _run(self, started: asyncio.Future[None]) -> None:
        try:
            node = self._open_node()
            try:
                node.listen()
            except BaseException:
                node.close()
                node.member.close_waker()
                raise
        except BaseException as error:  # noqa: BLE001 - start() re-raises it in the caller
            self._is_dead = True
            self._post(_resolve_future, started, error)
            return
        self.node = node
        node.member.before_poll(lambda: self._publish(node))
        self._publish(node)
        self._post(_resolve_future, started, None)
        try:
            while not self._is_stopping:
                while self._calls:
                    self._calls.popleft()(node)
                node.turn()
        # catch everything on purpose, because any bug must terminate the process
        except Exception as error:
            is_bug = not isinstance(error, (TooOld, EntriesLost))
            logger.critical("raft_died error=%r", error, exc_info=is_bug)
            self._is_dead = True
            self._on_fatal(error)
        self._is_dead = True
        try:
            node.close()
        finally:
            self._publish_outcomes()
            self._post(self._on_end)

    def _publish(self, node: RaftNode) -> None:
        """Publish the status and then the outcomes.

        This order ensures that a caller who gets a result sees a status at least as recent.
        """
        self.turns += 1
        status = self.status = node.status()
        self.position = node.learner.position()
        self._publish_view(node.view(status))
        now = monotonic()
        if status.role is not RaftRole.LEADER:
            self.progress = ()
            self._progress_next = now
        elif now >= self._progress_next:
            self.progress = node.membership.progress()
            self._progress_next = now + PROGRESS_INTERVAL_S
        self._publish_outcomes()
        watched = (
            status.role,
            status.term,
            status.leader,
            status.voters,
            status.quorum,
            status.ready,
            status.fault,
        )
        if watched != self._watched:
            if self._watched[:3] != watched[:3]:
                logger.info("raft_%s term=%d leader=%s", status.role, status.term, status.leader)
            self._watched = watched
            self._post(self._on_status, status)

    def _publish_view(self, view: View) -> None:
        """Publish the current view of the log to LogFeed, and wake the fetches that wait for entries."""
        self._feed.view = view
        if self._feed.is_awaited:
            feed_state = (view.commit_index, view.office, view.fault)
            if feed_state != self._last_feed_state:
                self._last_feed_state = feed_state
                self._post(self._feed.on_view_changed)

    def _publish_outcomes(self) -> None:
        if self._outcomes:
            outcomes, self._outcomes = self._outcomes, []
            self._post(_deliver_outcomes, outcomes)

    def _post(self, function: Callable[..., None], *arguments: object) -> None:
        """Schedule `function` on the caller's event loop, unless the loop is closed.

        This method never raises an exception.
        """
        assert self._loop is not None
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            logger.debug("raft_loop_closed")


def _deliver_outcomes(outcomes: list[Outcome]) -> None:
    for finish, result, reason in outcomes:
        finish(result, reason)


def _resolve_future(future: asyncio.Future[None], error: BaseException | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)
