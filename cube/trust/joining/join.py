"""Join an existing cluster, or create a new one."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence

from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.levels import check_level
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest
from cube.ports.remote import Redirected, RemoteNodes
from cube.trust.joining.bootstrap import Create, JoinThrough, Vouch, Wait, bootstrap_step
from cube.trust.joining.record import DATA_FORMAT, NodeRecord, Records

# interval for polling the other nodes while waiting for bootstrap_expect
BOOTSTRAP_POLL_INTERVAL_S = 0.3
RETRY_S = 0.5  # initial delay between join attempts; doubles up to RETRY_MAX_S
RETRY_MAX_S = 5.0
# timeout for querying this node's previous address, which usually does not respond
TWIN_TIMEOUT_S = 2.0
SEARCH_INTERVAL_S = 1.0  # interval between searches for members that may have changed address
REDIRECTS_MAX = 5  # maximum number of redirects to the leader per join attempt

_log = logging.getLogger(__name__)


async def find_others(
    addresses: Sequence[str],
    ask: Callable[[str], Awaitable[BootstrapView]],
    add_seeds: Callable[[Sequence[str]], None],
) -> None:
    """Search for other members when this node cannot reach any of the members that it knows.

    The members may all have changed address. The nodes at `addresses` are asked for their gossip
    address, and gossip then finds the rest. Runs until cancelled.
    """
    while True:
        for address in addresses:
            with contextlib.suppress(Unavailable, OutcomeUnknown, Redirected):
                found = (await ask(address)).gossip_address
                if found:
                    add_seeds((found,))
        await asyncio.sleep(SEARCH_INTERVAL_S)


class Joiner:
    """The procedure that makes a new node a member of a cluster.

    `on_obstacle` receives status messages to show while the node waits.
    """

    def __init__(
        self,
        *,
        records: Records,
        remote: RemoteNodes,
        request: JoinRequest,
        on_obstacle: Callable[[str], None],
        fetch_view: Callable[[str], Awaitable[BootstrapView]] | None = None,
    ) -> None:
        """Create the joiner.

        `fetch_view` fetches the bootstrap status (cluster id and nomination) of a node in the join list.
        It defaults to `remote.bootstrap`.
        """
        self._fetch_view = fetch_view or remote.bootstrap
        self._records = records
        self._remote = remote
        self._request = request
        self._on_obstacle = on_obstacle
        self._last_obstacle = ""

    def _report_obstacle(self, why: str) -> None:
        if why != self._last_obstacle:
            _log.info("forming why=%s", why)
            self._last_obstacle = why
        self._on_obstacle(why)

    def bootstrap_view(self, expect: int) -> BootstrapView:
        """Return this node's bootstrap status, as reported to the other nodes."""
        record = self._records.now
        return BootstrapView(
            node_id=record.node_id,
            cluster_id=record.cluster_id,
            expect=expect,
            vouches_for=record.vouches_for,
        )

    def create(self, cluster_id: str, name: str, *, insecure: bool = False) -> NodeRecord:
        """Record this node as the first node of a new cluster."""
        _log.info("cluster_created cluster=%s name=%s", cluster_id, name)
        return self._records.update(
            cluster_id=cluster_id,
            cluster_name=name,
            created=True,
            insecure=insecure,
            data_format=DATA_FORMAT,
        )

    async def bootstrap(self, expect: int, addresses: Sequence[str]) -> JoinThrough | None:
        """Return the node through which to join, or None if this node should create the cluster."""
        while True:
            views = await asyncio.gather(*(self._view(address) for address in addresses))
            record = self._records.now
            step = bootstrap_step(
                record.node_id, expect, record.vouches_for, list(zip(addresses, views, strict=True))
            )
            match step:
                case Create():
                    return None
                case JoinThrough():
                    return step
                case Vouch(node_id=node_id):
                    self._records.update(vouches_for=node_id)
                    continue
                case Wait(why=why):
                    self._report_obstacle(why)
            await asyncio.sleep(BOOTSTRAP_POLL_INTERVAL_S)

    async def has_twin(self, address: str, *, is_elsewhere: bool = False) -> bool:
        """Return True if a different agent with this node's id responds at `address`.

        `is_elsewhere` is True if the address is known not to lead to this agent.
        """
        try:
            async with asyncio.timeout(TWIN_TIMEOUT_S):
                view = await self._remote.bootstrap(address)
        except Unavailable, OutcomeUnknown, Redirected, TimeoutError:
            return False
        is_here = not is_elsewhere and view.gossip_address == self._request.gossip_address
        return view.node_id == self._request.node_id and not is_here

    async def _view(self, address: str) -> BootstrapView | None:
        try:
            return await self._fetch_view(address)
        except Unavailable, OutcomeUnknown, Redirected:
            return None

    async def join(self, addresses: Sequence[str], *, insecure: bool = False) -> NodeRecord:
        """Send join requests until the cluster accepts one, then save and return the node's record.

        This never creates a cluster. Raise TooOld if this release does not support the cluster.
        """
        pause_s = RETRY_S
        if not addresses:
            self._report_obstacle("joining: the join list contains no other node")
        while True:
            for address in addresses:
                granted = await self._request_join(address)
                if granted is not None:
                    leader, grant = granted
                    check_level(grant.level)
                    _log.info("join_granted cluster=%s by=%s", grant.cluster_id, leader)
                    return self._records.update(
                        cluster_id=grant.cluster_id,
                        cluster_name=grant.cluster_name,
                        voters=grant.voters,
                        gossip_seeds=grant.gossip_seeds,
                        lineage=grant.lineage,
                        raft_name=grant.raft_name,
                        insecure=insecure,
                        data_format=DATA_FORMAT,
                        peers=(leader, *(a for a in addresses if a != leader)),
                    )
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, RETRY_MAX_S)

    async def _request_join(self, address: str) -> tuple[str, JoinGrant] | None:
        """Send a join request, following redirects. Return the leader and its grant, or None."""
        for _ in range(REDIRECTS_MAX):
            try:
                grant = await self._remote.join(address, self._request)
            except Redirected as redirect:
                address = redirect.leader
            except (Unavailable, OutcomeUnknown) as error:
                self._report_obstacle(f"joining: {error}")
                return None
            else:
                if grant.cluster_id:
                    return address, grant
                self._report_obstacle(f"joining: {address} is still creating its cluster")
                return None
        self._report_obstacle(f"joining: no leader found after {REDIRECTS_MAX} redirects")
        return None
