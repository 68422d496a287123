"""How a host becomes a node of a cluster: one that is there, or one that it makes itself."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence

from cube.model.errors import OutcomeUnknown, Unavailable
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest
from cube.ports.remote import Redirected, RemoteNodes
from cube.trust.joining.bootstrap import Create, JoinThrough, Vouch, Wait, bootstrap_step
from cube.trust.joining.record import NodeRecord, Records

LOOK_S = 0.3  # between looks at the others while waiting for bootstrap_expect
RETRY_S = 0.5  # first pause between attempts to join; doubles up to
RETRY_MAX_S = 5.0
TWIN_S = 2.0  # for an answer from where this node was before: mostly nobody is there
FIND_S = 1.0  # between looks for members that may be elsewhere
REDIRECTS_MAX = 5  # from node to node towards the leader, in one attempt

_log = logging.getLogger(__name__)


async def find_others(
    addresses: Sequence[str],
    ask: Callable[[str], Awaitable[BootstrapView]],
    meet: Callable[[Sequence[str]], None],
) -> None:
    """For ever, for a member that hears none of the others: they may all be elsewhere than it knows.
    Those at these addresses are asked where they gossip, and gossip tells the rest."""
    while True:
        for address in addresses:
            with contextlib.suppress(Unavailable, OutcomeUnknown, Redirected):
                found = (await ask(address)).gossip_address
                if found:
                    meet((found,))
        await asyncio.sleep(FIND_S)


class Joiner:
    """Drives a fresh node to membership. `on_obstacle` gets the sentence to show meanwhile."""

    def __init__(
        self,
        records: Records,
        remote: RemoteNodes,
        request: JoinRequest,
        on_obstacle: Callable[[str], None],
        look: Callable[[str], Awaitable[BootstrapView]] | None = None,
    ) -> None:
        """`look` asks a node of the bootstrap list what it says of itself; by default `remote`."""
        self._look = look or remote.bootstrap
        self._records = records
        self._remote = remote
        self._request = request
        self._on_obstacle = on_obstacle
        self._last_why = ""

    def _obstacle(self, why: str) -> None:
        if why != self._last_why:
            _log.info("forming why=%s", why)
            self._last_why = why
        self._on_obstacle(why)

    def bootstrap_view(self, expect: int) -> BootstrapView:
        """What this node says of itself."""
        record = self._records.now
        return BootstrapView(
            node_id=record.node_id,
            cluster_id=record.cluster_id,
            expect=expect,
            vouches_for=record.vouches_for,
        )

    def create(self, cluster_id: str, name: str, *, insecure: bool = False) -> NodeRecord:
        """This node is the first of a new cluster."""
        _log.info("cluster_created cluster=%s name=%s", cluster_id, name)
        return self._records.update(
            cluster_id=cluster_id, cluster_name=name, created=True, insecure=insecure
        )

    async def bootstrap(self, expect: int, addresses: Sequence[str]) -> JoinThrough | None:
        """None: this node is to create the cluster. Else through whom to join it."""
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
                    self._obstacle(why)
            await asyncio.sleep(LOOK_S)

    async def has_twin(self, address: str) -> bool:
        """Another agent with this node's identity answers there; this very one may, too."""
        try:
            async with asyncio.timeout(TWIN_S):
                view = await self._remote.bootstrap(address)
        except (Unavailable, OutcomeUnknown, Redirected, TimeoutError):
            return False
        is_here = view.gossip_address == self._request.gossip_address
        return view.node_id == self._request.node_id and not is_here

    async def _view(self, address: str) -> BootstrapView | None:
        try:
            return await self._look(address)
        except (Unavailable, OutcomeUnknown, Redirected):
            return None

    async def join(self, addresses: Sequence[str], *, insecure: bool = False) -> NodeRecord:
        """This node has what it needs to follow the cluster; asks for ever, never makes one itself."""
        pause_s = RETRY_S
        if not addresses:
            self._obstacle("joining: the join list contains no other node")
        while True:
            for address in addresses:
                granted = await self._ask(address)
                if granted is not None:
                    leader, grant = granted
                    _log.info("join_granted cluster=%s by=%s", grant.cluster_id, leader)
                    return self._records.update(
                        cluster_id=grant.cluster_id,
                        cluster_name=grant.cluster_name,
                        voters=grant.voters,
                        gossip_seeds=grant.gossip_seeds,
                        lineage=grant.lineage,
                        raft_name=grant.raft_name,
                        insecure=insecure,
                        peers=(leader, *(a for a in addresses if a != leader)),
                    )
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, RETRY_MAX_S)

    async def _ask(self, address: str) -> tuple[str, JoinGrant] | None:
        """Who granted it, and what."""
        for _ in range(REDIRECTS_MAX):
            try:
                grant = await self._remote.join(address, self._request)
            except Redirected as redirect:
                address = redirect.leader
            except (Unavailable, OutcomeUnknown) as error:
                self._obstacle(f"joining: {error}")
                return None
            else:
                if grant.cluster_id:
                    return address, grant
                self._obstacle(f"joining: {address} is still creating its cluster")
                return None
        self._obstacle(f"joining: sent from node to node {REDIRECTS_MAX} times, without a leader")
        return None
