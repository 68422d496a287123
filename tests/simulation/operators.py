"""A simulated operator who cordons, drains, adds and removes hosts."""

import asyncio

from cube.model.lifecycle import NodeStatus
from tests.simulation.users import User

# Minimum and maximum number of hosts. At least three hosts are needed to run three tasks that use
# the same port.
HOSTS = (3, 8)
POLL_INTERVAL_S = 2.0
DRAIN_POLLS_MAX = 50  # after this many polls, a draining host is removed even if it still has tasks


class Operator(User):
    async def act(self) -> None:
        work = self.rng.choice((self.cordon, self.drain, self.drain, self.add, self.remove))
        await work()

    def _nodes(self) -> list[str]:
        """Return the names of the existing hosts that are registered as nodes."""
        cluster = self.cluster
        return sorted(cluster.hosts.keys() & cluster.watch.state.node_names.keys())

    async def cordon(self) -> None:
        self.cluster.counts["node: cordon"] += 1
        name = self.rng.choice(self._nodes())
        await self._cordon(name, is_open=False)
        await asyncio.sleep(self.rng.uniform(5, 120))
        await self._cordon(name, is_open=True)

    async def drain(self) -> None:
        """Drain a node, then cancel the drain either partway through or long after it finishes."""
        self.cluster.counts["node: drain"] += 1
        name = self.rng.choice(self._nodes())
        await self._drain(name, {"deadline": self.rng.choice(("10s", "10m"))})
        await asyncio.sleep(self.rng.uniform(0.1, 120))
        await self._drain(name, None)

    async def add(self) -> None:
        """Add a host to the cluster.

        The host is promoted to voter automatically if the cluster needs another voter.
        """
        if len(self.cluster.hosts) < HOSTS[1]:
            self.cluster.counts["node: add"] += 1
            self.cluster.start(self.cluster.add_host())

    async def remove(self) -> None:
        """Remove a host permanently.

        The host is either drained first, lost without warning, or removed while its agent is down.
        """
        cluster, names = self.cluster, self._removable_hosts()
        if not names:
            return
        name = self.rng.choice(names)
        how = self.rng.choice(("drained", "lost", "unaware"))
        # In this case the host's tasks keep running, so choose the host with the most singleton
        # tasks, for which this is most dangerous.
        if how == "unaware":
            name = max(names, key=self._singletons)
        cluster.counts[f"node: remove, {how}"] += 1
        cluster.leaving.add(name)
        if how == "drained":
            await self._drain(name, {"deadline": "1m"})
            await self._until_empty(name)
        if how == "unaware":
            cluster.kill(name)
        else:
            cluster.take_away(name)
        while True:
            if await self.ask("DELETE", f"/v1/nodes/{name}"):
                break
            # retry, because the node has not been marked down yet
            await asyncio.sleep(POLL_INTERVAL_S)
        if how == "unaware":
            cluster.start(name)  # the agent exits once it learns of its removal; see Cluster

    def _removable_hosts(self) -> list[str]:
        """Return the hosts that can be removed while leaving a majority of voters ready.

        Hosts may disagree about who the voters are, so the condition is checked against every
        host's list of voters.
        """
        cluster, state = self.cluster, self.cluster.watch.state
        if len(cluster.hosts) <= HOSTS[0]:
            return []
        views = {host.raft.newest_voters for host in cluster.hosts.values()} - {()}
        ready = {
            f"{node.name}:7701" for node in state.nodes.values() if node.status is NodeStatus.READY
        }
        return [
            name
            for name in self._nodes()
            if name in cluster.agents.keys() - cluster.busy - cluster.leaving
            and all(2 * len(ready & {*view} - {f"{name}:7701"}) > len(view) for view in views)
        ]

    def _singletons(self, name: str) -> int:
        running = self.cluster.hosts[name].running().values()
        return sum(attempt.launch.lease is not None for attempt in running)

    async def _until_empty(self, name: str) -> None:
        for _ in range(DRAIN_POLLS_MAX):
            if not self.cluster.hosts[name].running():
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _cordon(self, name: str, *, is_open: bool) -> None:
        await self.ask("PUT", f"/v1/nodes/{name}/eligibility", {"eligible": is_open})

    async def _drain(self, name: str, how: object) -> None:
        await self.ask("PUT", f"/v1/nodes/{name}/drain", how)

    async def reopen(self) -> None:
        """Uncordon every node and cancel all drains."""
        for name in self._nodes():
            await self._cordon(name, is_open=True)
            await self._drain(name, None)
